"""Finds the pipelines among the Python files of a directory, for `dagmar deploy DIR`."""

from __future__ import annotations

import ast
from types import ModuleType

from dagmar.client import programs
from dagmar.client.programs import LoadError

_CONSTRUCTORS = ("pipeline", "Pipeline")


def mentions_pipeline(file: str) -> bool:
    """Whether a file uses `dagmar.pipeline` or `dagmar.Pipeline`. None of its code runs."""
    try:
        with open(file, "rb") as source:
            nodes = list(ast.walk(ast.parse(source.read(), file)))
    except SyntaxError as error:
        raise LoadError(
            f"cannot search {file} for pipelines: {error.msg}",
            location=f"{file}:{error.lineno}",
            help=["fix the file, or leave it out with --exclude"],
        ) from None

    # The names that stand for the package, or for something in it.
    imported = set()
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {alias.asname or "dagmar" for alias in node.names if _is_sdk(alias.name)}
        elif isinstance(node, ast.ImportFrom) and _is_sdk(node.module or ""):
            if any(alias.name in (*_CONSTRUCTORS, "*") for alias in node.names):
                return True
            imported |= {alias.asname or alias.name for alias in node.names}
    return any(
        isinstance(node, ast.Attribute) and node.attr in _CONSTRUCTORS and _root(node) in imported
        for node in nodes
    )


def pipeline_names(module: ModuleType) -> list[str]:
    """The pipelines at the top level of a module, except private and imported ones."""
    return [
        name
        for name, pipeline in programs.top_level_pipelines(module).items()
        if not name.startswith("_") and not programs.is_imported(pipeline, module)
    ]


def _is_sdk(module: str) -> bool:
    return module.partition(".")[0] == "dagmar"


def _root(node: ast.expr) -> str | None:
    """The `a` of `a.b.c`."""
    while isinstance(node, ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else None
