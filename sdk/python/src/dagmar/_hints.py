"""Annotations as types, also where a module writes them as text: the same in every Python."""

import sys
import typing


def of_function(function):
    """The types of the arguments of a function or a class."""
    function = function.__init__ if isinstance(function, type) else function
    written = getattr(function, "__annotations__", None) or {}
    if all(hint is None or type(hint) is type for hint in written.values()):
        return written
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    # Not `get_type_hints(function)`: before Python 3.11 a default changes its answer.
    return _resolved(written, getattr(function, "__globals__", {}))


def of_fields(kind):
    """The types of the fields of a class."""
    try:
        return typing.get_type_hints(kind)
    except Exception:
        hints = {}
    for base in reversed(kind.__mro__):
        names = {**vars(base), **getattr(sys.modules.get(base.__module__), "__dict__", {})}
        hints.update(_resolved(vars(base).get("__annotations__", {}), names))
    return hints


def _resolved(written, names):
    return {name: _type_of(hint, names) for name, hint in written.items() if name != "return"}


def _type_of(hint, names):
    def holder():
        """Carries the annotation to `typing`, which resolves texts inside of types."""

    try:
        hint = getattr(hint, "__forward_arg__", hint)
        # With `from __future__ import annotations`, a text in quotes is a text in a text.
        for _ in range(2):
            hint = _evaluated(hint, names) if isinstance(hint, str) else hint
        if type(hint) is type:
            return hint
        holder.__annotations__ = {"hint": hint}
        return typing.get_type_hints(holder, names)["hint"]
    except Exception:
        # A name that only a type checker imports: that annotation casts nothing, others do.
        return typing.Any


def _evaluated(text, names):
    try:
        return eval(text, names)
    except TypeError:
        # Python 3.9 has no `|` between types.
        import ast

    class Unions(ast.NodeTransformer):
        def visit_BinOp(self, node):
            if not isinstance(node.op, ast.BitOr):
                return node
            both = ast.Tuple([self.visit(node.left), self.visit(node.right)], ast.Load())
            return ast.Subscript(ast.Name("_Union", ast.Load()), both, ast.Load())

    tree = Unions().visit(ast.parse(text, mode="eval"))
    return eval(ast.unparse(tree), names, {"_Union": typing.Union})
