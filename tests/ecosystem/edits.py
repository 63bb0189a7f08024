"""The changes that a user makes to each program between two cached runs.

Each one changes what the program prints, so that a stale result is noticed. It also changes the
size of the file, because Python itself can overlook an edit that keeps the size and the second.
"""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Edit:
    path: str
    old: str
    new: str

    def apply(self, project: Path) -> None:
        file = project / self.path
        text = file.read_text()
        assert self.old in text, f"{self.path} has no {self.old!r}"
        file.write_text(text.replace(self.old, self.new))

    def reverse(self) -> "Edit":
        return Edit(self.path, self.new, self.old)


_SALES = Edit("sales.csv", "Oslo,2", "Oslo,20")

#: The programs that are not listed read no data.
DATA_EDITS = {
    "best_model": Edit("score.txt", "0.5", "0.95"),
    "dbt_build": Edit("seeds/sales.csv", "Oslo,2", "Oslo,20"),
    "duckdb_parquet": _SALES,
    "hydra_config": Edit("conf/config.yaml", "folds: 5", "folds: 10"),
    "kedro_pipeline": Edit("conf/base/parameters.yml", "3]", "30]"),
    "matplotlib_plot": Edit("loss.txt", "3", "30"),
    "mlflow_tracking": Edit("params.json", "3", "30"),
    "npm_scripts": Edit("package.json", "report", "summary"),
    "pandas_groups": _SALES,
    "polars_lazy": _SALES,
    "pyarrow_dataset": _SALES,
    "sqlite_wal": _SALES,
    "torch_training": Edit("params.json", "0.1", "0.05"),
    "training_script": Edit("params.json", "0.1", "0.05"),
}

#: Where a tool loads or compiles code by its own means, the edit is in that code.
_CODE_EDITS = {
    "dbt_build": Edit("models/total.sql", "sum(", "2 * sum("),
    "git_commit": Edit("main.sh", "echo text", "echo other text"),
    "hydra_config": Edit("main.py", "resolve=True", "resolve=False"),
    "joblib_memory": Edit("main.py", "**3", "**30"),
    "kedro_pipeline": Edit("src/shop/pipeline_registry.py", "2 *", "20 *"),
    "make_c": Edit("answer.c", "VALUE", "VALUE + 1"),
    "npm_scripts": Edit("build.mjs", "log(", 'log("edited", '),
    "numba_parallel": Edit("main.py", "total = 0", "total = 10"),
    "pytest_coverage": Edit("checks.py", "[1, 2]", "[1, 2, 3]"),
    "pytest_session": Edit("checks.py", "test_capture", "test_output"),
    "shell_pipes": Edit("main.sh", "seq 5", "seq 10"),
    "torchrun": Edit("reduce.py", "+ 1", "+ 10"),
    "uv_project": Edit("main.sh", "print(", 'print("edited", '),
}
_PRINT_MORE = Edit("main.py", "def main():\n", 'def main():\n    print("edited")\n')

#: Unlike the others, this edit has no effect.
README_EDIT = Edit("README.md", "# Example", "# An example")


def edits_of(program: Path) -> list[Edit]:
    code = _CODE_EDITS.get(program.stem, _PRINT_MORE)
    data = DATA_EDITS.get(program.stem)
    return [code, data] if data else [code]
