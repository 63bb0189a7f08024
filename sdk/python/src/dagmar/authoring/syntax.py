"""Reads the user's source, for mistakes that running it does not reveal."""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from types import CodeType
from typing import Any, Union

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)

Definition = Union[ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda]


def parse(file: str, *, if_contains: str = "") -> ast.Module | None:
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


@lru_cache(maxsize=256)
def definition_of(code: CodeType, file: str) -> Definition | None:
    """The syntax of a function. `file` is in the key because code is equal regardless of it."""
    tree = parse(file)
    found = []
    for node in ast.walk(tree) if tree else ():
        if isinstance(node, FUNCTIONS):
            line = min(it.lineno for it in [node, *getattr(node, "decorator_list", ())])
            if (getattr(node, "name", "<lambda>"), line) == (code.co_name, code.co_firstlineno):
                found.append(node)
    if len(found) > 1:
        # One line can have several lambdas. Of nested ones, the innermost comes last.
        found = [it for it in found if isinstance(it, ast.Lambda) and _contains(it.body, code)]
    return found[-1] if found else None


def _contains(node: ast.expr, code: CodeType) -> bool:
    """Whether all of the code comes from an expression. Python before 3.11 does not tell."""
    positions: Iterable[Any] = getattr(code, "co_positions", list)()
    # Instructions without a source have no columns, or zeros.
    starts = [(line, column) for line, _, column, end_column in positions if end_column]
    start = node.lineno, node.col_offset
    end = node.end_lineno, node.end_col_offset
    return bool(starts) and all(start <= position < end for position in starts)


def matched_expressions(node: ast.AST) -> Iterator[ast.expr]:
    """If the node is a `match` statement, the parts of its subject that a pattern tests."""
    if sys.version_info >= (3, 10) and isinstance(node, ast.Match):
        for case in node.cases:
            yield from _tested_parts(node.subject, case.pattern)


def has_boolean_pattern(match: ast.AST) -> bool:
    """Whether a `match` statement has the pattern `True` or `False`, which it tests with `is`."""
    parts = walk(case.pattern for case in getattr(match, "cases", ()))
    return any(isinstance(it, ast.MatchSingleton) and it.value is not None for it in parts)


def _tested_parts(subject: ast.expr, pattern: ast.pattern) -> Iterator[ast.expr]:
    if isinstance(pattern, (ast.MatchAs, ast.MatchStar)) and not getattr(pattern, "pattern", None):
        return
    if not isinstance(subject, (ast.Tuple, ast.List)):
        yield subject
    elif isinstance(pattern, ast.MatchSequence) and len(pattern.patterns) == len(subject.elts):
        for part, part_pattern in zip(subject.elts, pattern.patterns):
            yield from _tested_parts(part, part_pattern)
    else:
        yield from subject.elts
