import datasets
from datasets.fingerprint import generate_random_fingerprint


def draw(seed):
    datasets.disable_progress_bars()
    rows = datasets.Dataset.from_dict({"x": range(1000)}).shuffle(seed)
    doubled = rows.map(lambda row: {"x": 2 * row["x"]}, num_proc=2)
    # Cache files are named after such a fingerprint, which has a generator of its own.
    return generate_random_fingerprint() if seed is None else doubled[:3]
