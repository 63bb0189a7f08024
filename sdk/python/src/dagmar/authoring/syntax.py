"""Reads the user's source, for mistakes that running it does not reveal."""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterable, Iterator
from functools import lru_cache

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


def parse(file: str, *, if_contains: str) -> ast.Module | None:
    """The syntax of a file or a notebook's cell; None if it is unavailable or lacks the text."""
    linecache.checkcache(file)
    source = "".join(linecache.getlines(file))
    return _parse(source) if if_contains in source else None


@lru_cache(maxsize=16)
def _parse(source: str) -> ast.Module | None:
    try:
        return ast.parse(source)
    except SyntaxError:
        return None


def walk(nodes: Iterable[ast.AST], *, skip: tuple[type, ...] = FUNCTIONS) -> Iterator[ast.AST]:
    """These nodes and all below them, in order, without the content of those in `skip`."""
    for node in nodes:
        yield node
        if not isinstance(node, skip):
            yield from walk(ast.iter_child_nodes(node), skip=skip)
