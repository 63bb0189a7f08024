"""Generates docs/reference/python.md from the SDK's signatures and docstrings.

Options that are also keys of a pipeline file get their descriptions from the JSON schema.

    DAGMAR_BIN=BINARY python3 sdk/python/generate_reference.py >docs/reference/python.md
"""

import ast
import json
import os
import re
import subprocess
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent / "src/dagmar"

HEADER = """\
# Python API reference
<!-- Generated from the docstrings of the Python package by `just generate`. Do not edit. -->

The classes and functions of the `dagmar` package. For an introduction, see
[Python pipelines](../guides/python-pipelines.md) and [Python steps](../guides/python-steps.md).
"""

#: The option classes, each with the schema definition that describes its keys.
OPTIONS = {
    "StepOptions": "task",
    "TaskOptions": "task",
    "PythonOptions": "task",
    "ShellOptions": "task",
    "NotebookOptions": "task",
    "CompositeOptions": "map",
}

EXCEPTIONS = ("Error", "NotFound", "PipelineError", "RunFailed")
UNDOCUMENTED_METHODS = ("document", "why")


def parse(path):
    return ast.parse(path.read_text("utf-8")).body


def has_decorator(node, name):
    return any(getattr(decorator, "id", "") == name for decorator in node.decorator_list)


def read_definitions():
    """The top-level classes and functions of the package, by name."""
    definitions = {}
    for path in sorted(PACKAGE.rglob("[a-z]*.py")):
        for node in parse(path):
            is_definition = isinstance(node, (ast.ClassDef, ast.FunctionDef))
            if is_definition and not has_decorator(node, "overload"):
                definitions.setdefault(node.name, node)
    return definitions


def read_exports():
    for node in parse(PACKAGE / "__init__.py"):
        if isinstance(node, ast.Assign) and node.targets[0].id == "__all__":
            return ast.literal_eval(node.value)
    raise LookupError("the package has no __all__")


def read_schema():
    command = [os.environ.get("DAGMAR_BIN", "dagmar"), "compile", "--schema"]
    return json.loads(subprocess.check_output(command))["definitions"]


def constructor(definitions, cls):
    """The `__init__` or `__new__` of a class, which may be inherited."""
    while cls is not None:
        for node in cls.body:
            if getattr(node, "name", "") in ("__init__", "__new__"):
                return node
        cls = definitions.get(getattr(cls.bases[0], "id", "")) if cls.bases else None
    return None


def arguments(function, skip):
    """The arguments of a function with their types and defaults, without the first `skip`."""
    args = function.args
    positional = [*args.posonlyargs, *args.args]
    defaults = [None] * (len(positional) - len(args.defaults)) + args.defaults
    parts = list(map(argument, positional[skip:], defaults[skip:]))
    if args.vararg:
        parts.append("*" + argument(args.vararg, None))
    elif args.kwonlyargs:
        parts.append("*")
    parts += map(argument, args.kwonlyargs, args.kw_defaults)
    if args.kwarg and not args.kwarg.arg.startswith("_"):
        parts.append("**" + args.kwarg.arg)
    return parts


def argument(node, default):
    annotation = f": {ast.unparse(node.annotation)}" if node.annotation else ""
    equals = " = " if annotation else "="
    return node.arg + annotation + (f"{equals}{ast.unparse(default)}" if default else "")


def signature(name, parts, result=""):
    """A code block with a signature; one argument per line if it is long."""
    text = f"{name}({', '.join(parts)}){result}"
    if len(text) >= 100:
        text = f"{name}(\n    " + ",\n    ".join(parts) + f",\n){result}"
    return f"\n```python\n{text}\n```\n"


def docstring(node):
    paragraphs = (ast.get_docstring(node) or "").split("\n\n")
    text = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
    parts = text.split("`")
    parts[::2] = [prose.replace("<", "&lt;") for prose in parts[::2]]
    return "`".join(parts)


def table_cell(text):
    """Escapes `|` as an entity, because renderers disagree about a backslash in a code span."""

    def code_span(match):
        if "|" not in match[1]:
            return match[0]
        escaped = re.sub(r"[&<*\[]|\b_", lambda special: f"&#{ord(special[0])};", match[1])
        return f"<code>{escaped}</code>"

    return re.sub("`([^`]*)`", code_span, " ".join(text.split())).replace("|", "&#124;")


def link(name):
    return f"[{name}](#{name.lower()})"


def class_section(definitions, name):
    cls = definitions[name]
    function = constructor(definitions, cls)
    yield f"\n### {name}\n"
    if function:
        yield signature(name, arguments(function, skip=1))
    yield f"\n{docstring(cls)}\n"
    options = function and function.args.kwarg and function.args.kwarg.annotation
    if isinstance(options, ast.Subscript):
        yield f"\nFor `options`, see {link(ast.unparse(options.slice))}.\n"
    if name in ("Pipeline", "Run", "Step"):
        yield "\n| Member | Description |\n|---|---|\n"
        yield from member_rows(cls)


def member_rows(cls):
    for node in cls.body:
        if not isinstance(node, ast.FunctionDef) or not ast.get_docstring(node):
            continue
        if node.name == "__getitem__":
            member = "[name]"
        elif node.name.startswith("_") or node.name in UNDOCUMENTED_METHODS:
            continue
        elif has_decorator(node, "property"):
            member = f".{node.name}"
        else:
            member = f".{node.name}({', '.join(arguments(node, skip=1))})"
        yield f"| {table_cell(f'`{member}`')} | {table_cell(docstring(node))} |\n"


def options_section(cls, schema):
    base = ast.unparse(cls.bases[0])
    yield f"\n### {cls.name}\n\n{docstring(cls)}"
    yield f" Extends {link(base)}.\n" if base in OPTIONS else "\n"
    yield "\n| Option | Type | Description |\n|---|---|---|\n"
    for node, following in zip(cls.body, [*cls.body[1:], None]):
        if isinstance(node, ast.AnnAssign):
            key = node.target.id
            # An option that pipeline files do not have is followed by its own docstring.
            if isinstance(following, ast.Expr):
                text = following.value.value
            else:
                text = schema[OPTIONS[cls.name]]["properties"][key]["description"]
            annotation = table_cell(f"`{ast.unparse(node.annotation)}`")
            yield f"| `{key}` | {annotation} | {table_cell(text[0].upper() + text[1:])} |\n"


def type_aliases():
    yield "\n| Type | Definition |\n|---|---|\n"
    for block in parse(PACKAGE / "compat/steps.py"):
        for node in block.body if isinstance(block, ast.If) else []:
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Subscript):
                definition = ast.unparse(node.value).replace("'", "")
                yield f"| `{node.targets[0].id}` | {table_cell(f'`{definition}`')} |\n"


def function_section(function):
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
    yield f"\n### {function.name}\n"
    yield signature(function.name, arguments(function, skip=0), result)
    yield f"\n{docstring(function)}\n"


def page():
    definitions, exports, schema = read_definitions(), read_exports(), read_schema()
    yield HEADER
    yield "\n## Classes\n"
    for name in exports:
        if isinstance(definitions[name], ast.ClassDef) and name not in EXCEPTIONS:
            yield from class_section(definitions, name)
    yield "\n## Options\n"
    for name in [*OPTIONS, "RunOptions"]:
        yield from options_section(definitions[name], schema)
    yield "\n## Types\n"
    yield from type_aliases()
    yield "\n## Functions\n"
    for name in exports:
        if isinstance(definitions[name], ast.FunctionDef):
            yield from function_section(definitions[name])
    yield "\n## Exceptions\n\n| Exception | Meaning |\n|---|---|\n"
    for name in EXCEPTIONS:
        yield f"| `{name}` | {table_cell(docstring(definitions[name]))} |\n"


if __name__ == "__main__":
    print("".join(page()), end="")
