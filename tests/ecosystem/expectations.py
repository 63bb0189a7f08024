"""The programs that are not simply cached and reproduced, each with its reason.

Every other program must be a hit in its second run, and must reproduce as "same", with nothing but
`cache: true`.
"""

from fnmatch import fnmatch
from pathlib import Path

#: These miss until they get the line that the run suggests. They are left out of the hit rate.
USES_NETWORK = {
    "torchrun": "it asks the DNS server for the names of its peers",
}

#: These also miss until they get the suggested line, but they lower the hit rate.
EXPECTED_MISSES: dict[str, str] = {}

#: The parts of the daily loop after which these run again, although their result is the same.
EXPECTED_RERUNS = {
    "file_operations": {"branch": "it finds its own files, beside an archive with other times"},
    "jax_gradient": {"package": "jax goes through all packages"},
    "joblib_memory": {"branch": "it reads its own cache, which the branch has replaced"},
    "kedro_pipeline": {
        "package": "Kedro goes through all packages",
        "readme": "Kedro calls `git status`",
    },
    "make_c": {"branch": "make looks at its targets, which the branch has replaced"},
    "matplotlib_plot": {"parameter": "Pillow tests for the image, which was missing at first"},
    "numba_parallel": {"branch": "it reads its own cache, which the branch has replaced"},
    "polars_lazy": {"parameter": "Polars looks at its output, which was missing at first"},
    "pytest_coverage": {"branch": "pytest reads its own cache, which was missing at first"},
    "pytest_session": {
        "branch": "pytest reads its own cache, which was missing at first",
        "package": "pytest goes through all packages",
    },
    "uv_project": {"branch": "it tests for its project, which was missing at first"},
}

#: By hand, these give a new result in each run. A hit repeats the random choices of the earlier
#: run, as C23 states, so an unchanged run counts as if it were up to date.
GROWS_BY_RANDOM_NAMES = {
    "pyarrow_dataset": "each run adds its rows to the dataset, in files with random names",
}

#: These reproduce as "not verified", although nothing differs.
UNVERIFIABLE = {
    "torchrun": "it uses the network and writes no file, so its results might be on a server",
}

#: `reproduce` refuses these without `--overwrite`.
NEEDS_OVERWRITE = {
    "npm_scripts": "it appends to logs in the home directory, which might be results",
}

#: Their reproductions add files to the original project, which the report must say.
ADDS_TO_ORIGINAL = {
    "mlflow_tracking": "the recorded mlflow.db has the absolute path of mlruns",
}

#: These log to files that all steps of a project share.
SHARES_SIDE_FILES = ["logging_setup", "kedro_pipeline", "mlflow_tracking"]

#: What an export never contains, so that the user has to supply it.
SUPPLIED_INPUTS = {
    "dbt_build": ["profiles.yml"],
    "kedro_pipeline": ["conf/local/credentials.yml"],
    "mlflow_tracking": [".git"],
}

#: The files and directories that differ between two runs by hand.
VARYING_FILES = {
    "dbt_build": {
        "logs": "has times",
        "target": "has times and the ID of the invocation",
        "shop.duckdb": "DuckDB writes other bytes for the same tables",
    },
    "duckdb_parquet": {"warehouse.duckdb": "DuckDB writes other bytes for the same tables"},
    "file_operations": {"data.zip": "has the times of its members"},
    "generated_modules": {"bundle.zip": "has the times of its members"},
    "git_commit": {"repository/.git/index": "has times and inode numbers"},
    "hydra_config": {"outputs": "its directories are named after the time"},
    "joblib_memory": {"memo": "has times, and names with the project's path"},
    "kedro_pipeline": {"info.log": "has times"},
    "mlflow_tracking": {"mlflow.db": "has times and random IDs", "mlruns": "has random names"},
    "numba_parallel": {"__pycache__": "compiled code has the time and the path of its source"},
    "optuna_study": {"study.db": "has the times of the trials"},
    "pandas_groups": {"sales.csv.gz": "gzip's header has the time"},
    "pyarrow_dataset": {"sales": "has random names"},
    "pytest_coverage": {".coverage": "has the project's path"},
    "uv_project": {"demo/.venv/bin/activate*": "have the project's path"},
}

#: What a tool keeps outside the project. `reproduce` cannot know that these are not results.
OUTSIDE_FILES = {
    "jupyter_kernel": {"~/.ipython": "the first kernel creates a profile"},
    "matplotlib_plot": {"~/.cache/matplotlib": "the first run stores a list of the fonts"},
    "npm_scripts": {"~/.npm": "each command adds a log"},
    "pytest_coverage": {"~/tmp/pytest-of-*": "each session adds a numbered directory"},
    "uv_project": {"~/.cache/uv": "the first command stores facts about the interpreter"},
}


def is_covered(path: str, pattern: str) -> bool:
    """Whether the pattern matches the path, or a directory that contains it."""
    return fnmatch(path, pattern) or fnmatch(path, f"{pattern}/*")


def varying_patterns(program: Path) -> list[str]:
    return list(VARYING_FILES.get(program.stem, {}))


def is_side_file(program: Path, path: str) -> bool:
    patterns = [*varying_patterns(program), *OUTSIDE_FILES.get(program.stem, {})]
    return any(is_covered(path, pattern) for pattern in patterns)
