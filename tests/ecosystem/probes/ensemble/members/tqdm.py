import io
import random

from tqdm.auto import tqdm


def draw(seed):
    if seed is not None:
        random.seed(seed)
    bar = io.StringIO()
    with tqdm(desc=str(random.random()), bar_format="{desc} {n}", file=bar) as progress:
        progress.update()
    return bar.getvalue().splitlines()[-1]
