"""The modules that a fork server may import for its steps, with all their submodules.

A fork must behave like a new interpreter that has imported them. No check can prove that of any
package, so add one only together with its ensemble in `tests/ecosystem/probes/ensemble`.
"""

PACKAGES = (
    "accelerate",
    "boto3",
    "catboost",
    "cv2",
    "dagmar",
    "datasets",
    "duckdb",
    "httpx",
    "hydra",
    "jax",
    "joblib",
    "lightgbm",
    "lightning",
    "matplotlib",
    "networkx",
    "numba",
    "numpy",
    "omegaconf",
    "openai",
    "optuna",
    "pandas",
    "peft",
    "PIL",
    "plotly",
    "pyarrow",
    "pydantic",
    "pytorch_lightning",
    "requests",
    "scipy",
    "seaborn",
    "sentence_transformers",
    "sklearn",
    "sqlalchemy",
    "statsmodels",
    "timm",
    "torch",
    "torchvision",
    "tqdm",
    "transformers",
    "xarray",
    "xgboost",
    "yaml",
)

#: Slow parts of these packages that load on first use, each with the names that lead to that use.
LATE_MODULES = {
    "torch._dynamo": ("torch.compile", "torch.optim", "torch.utils.checkpoint"),
}

STANDARD_MODULES = (
    "__future__",
    "abc",
    "argparse",
    "asyncio",
    "base64",
    "bisect",
    "collections",
    "concurrent",
    "contextlib",
    "copy",
    "csv",
    "dataclasses",
    "datetime",
    "decimal",
    "enum",
    "fractions",
    "functools",
    "glob",
    "gzip",
    "hashlib",
    "heapq",
    "inspect",
    "json",
    "logging",
    "math",
    "pathlib",
    "pickle",
    "random",
    "re",
    "shutil",
    "sqlite3",
    "statistics",
    "string",
    "struct",
    "subprocess",
    "tarfile",
    "tempfile",
    "textwrap",
    "threading",
    "typing",
    "urllib",
    "uuid",
    "zipfile",
    "zlib",
)


def contains(listed: tuple[str, ...], name: str) -> bool:
    """Whether `name` is one of these modules, or inside one."""
    return any(name == module or name.startswith(f"{module}.") for module in listed)


def top_level(module: str) -> str:
    return module.partition(".")[0]
