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

#: The sections of the page, each with the modules or subpackages that it describes.
SECTIONS = {
    "Tasks and pipelines": ("authoring", "files.py"),
    "Runs": ("client",),
    "Inside a step": ("runtime",),
    "Errors": ("errors.py",),
    "Magnus and runnable": ("compat",),
}

#: The option classes, each with the schema definition that describes its keys.
OPTIONS = {
    "TaskDefaults": "task",
    "TaskOptions": "task",
    "CallOptions": "task",
    "PipelineOptions": "pipeline",
    "StepOptions": None,
    "MapOptions": "map",
    "RunOptions": None,
}
GENERATED_OPTIONS = ("TaskKeys", "PythonKeys")

#: Classes whose instances come from Dagmar.
NOT_CONSTRUCTED = (
    "Backfill",
    "PartitionStatus",
    "PipelineFunction",
    "Release",
    "RunFailed",
    "RunList",
    "RunStep",
    "TaskFunction",
)
UNDOCUMENTED_METHODS = ("define", "document", "why")


def parse(path):
    return ast.parse(path.read_text("utf-8")).body


def has_decorator(node, name):
    return any(getattr(decorator, "id", "") == name for decorator in node.decorator_list)


def read_definitions(modules):
    """The top-level classes and functions of some modules or subpackages, by name."""
    definitions = {}
    paths = (
        path for it in modules for path in [PACKAGE / it, *sorted((PACKAGE / it).glob("*.py"))]
    )
    for path in filter(Path.is_file, paths):
        for node in parse(path):
            is_definition = isinstance(node, (ast.ClassDef, ast.FunctionDef))
            if is_definition and not has_decorator(node, "overload"):
                definitions[path, node.name] = node
    return definitions


def read_exports():
    """The file that defines each public name."""
    body = parse(PACKAGE / "__init__.py")
    nodes = [it for node in body for it in (node.body if isinstance(node, ast.If) else [node])]
    return {
        alias.name: PACKAGE.parent / f"{node.module.replace('.', '/')}.py"
        for node in nodes
        if isinstance(node, ast.ImportFrom) and node.module.startswith("dagmar.")
        for alias in node.names
    }


def instance_call(path, name):
    """For `name = Class()`: the class's `__call__` under that name."""
    body = parse(path)
    assigned = next(it for it in body if isinstance(it, ast.Assign) and it.targets[0].id == name)
    cls = next(it for it in body if getattr(it, "name", "") == assigned.value.func.id)
    call = [it for it in cls.body if getattr(it, "name", "") == "__call__"][-1]
    call.name = name
    del (call.args.posonlyargs or call.args.args)[0]
    return call


def read_schema():
    command = [os.environ.get("DAGMAR_BIN", "dagmar"), "compile", "--schema"]
    schema = json.loads(subprocess.check_output(command))
    return {"pipeline": schema, **schema["definitions"]}


def constructor(definitions, cls):
    """The `__init__` or `__new__` of a class, which may be inherited."""
    while cls is not None:
        for node in cls.body:
            if getattr(node, "name", "") in ("__init__", "__new__"):
                return node
        cls = base_of(definitions, cls)
    return None


def base_of(definitions, cls):
    name = getattr(cls.bases[0], "id", "") if cls.bases else ""
    return next((node for node in definitions.values() if node.name == name), None)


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


def class_section(definitions, cls):
    function = constructor(definitions, cls)
    yield f"\n### {cls.name}\n"
    if function and cls.name not in NOT_CONSTRUCTED:
        yield signature(cls.name, arguments(function, skip=1))
    yield f"\n{docstring(cls)}\n"
    rows = [*member_rows(cls)]
    while cls.name in (*NOT_CONSTRUCTED, "Decorated") and (cls := base_of(definitions, cls)):
        rows += member_rows(cls)
    if rows:
        yield "\n| Member | Description |\n|---|---|\n"
        yield from rows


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


def options_section(cls, classes, schema):
    base = ast.unparse(cls.bases[0])
    yield f"\n### {cls.name}\n\n{docstring(cls)}"
    yield f" Extends {link(base)}.\n" if base in OPTIONS else "\n"
    yield "\n| Option | Type | Description |\n|---|---|---|\n"
    # The generated classes have no section of their own.
    generated = [name for name in map(ast.unparse, cls.bases) if name in GENERATED_OPTIONS]
    for part in [*(classes[name] for name in generated), cls]:
        yield from option_rows(part, schema, OPTIONS[cls.name])


def option_rows(cls, schema, definition):
    for node, following in zip(cls.body, [*cls.body[1:], None]):
        if isinstance(node, ast.AnnAssign):
            key = node.target.id
            # An option that pipeline files do not have is followed by its own docstring.
            if isinstance(following, ast.Expr):
                text = following.value.value
            else:
                text = schema[definition]["properties"][key]["description"]
            annotation = table_cell(f"`{ast.unparse(node.annotation)}`")
            yield f"| `{key}` | {annotation} | {table_cell(text[0].upper() + text[1:])} |\n"


def function_section(function):
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
    yield f"\n### {function.name}\n"
    yield signature(function.name, arguments(function, skip=0), result)
    yield f"\n{docstring(function)}\n"
    options = function.args.kwarg and function.args.kwarg.annotation
    if isinstance(options, ast.Subscript) and ast.unparse(options.slice) in OPTIONS:
        yield f"\nFor `options`, see {link(ast.unparse(options.slice))}.\n"


def page():
    exports, schema = read_exports(), read_schema()
    yield HEADER
    for title, modules in SECTIONS.items():
        definitions = read_definitions(modules)
        yield f"\n## {title}\n"
        for name, path in sorted(exports.items()):
            if path.relative_to(PACKAGE).parts[0] in modules:
                node = definitions.get((path, name)) or instance_call(path, name)
                is_class = isinstance(node, ast.ClassDef)
                yield from class_section(definitions, node) if is_class else function_section(node)
    yield "\n## Options\n"
    classes = {node.name: node for node in read_definitions(["authoring", "client"]).values()}
    for name in OPTIONS:
        yield from options_section(classes[name], classes, schema)


if __name__ == "__main__":
    print("".join(page()), end="")
