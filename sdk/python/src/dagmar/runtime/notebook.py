"""Executes a notebook cell by cell in the user's IPython, without a kernel."""

from __future__ import annotations

import ast
import base64
import importlib.util
import io
import json
import keyword
import os
import sys
from typing import Any, TextIO

from dagmar.errors import StepError
from dagmar.runtime import data
from dagmar.runtime.calls import OUTPUT_VARIABLES
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.tracing import IS_TRACED

#: A JSON object of the notebook format: the notebook, a cell or an output.
_Node = dict[str, Any]

_INJECTED_TAG = "injected-parameters"


def execute(path: str, output_path: str, output_tag: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Executes a notebook, and writes the result to `output_path`.

    Returns its variables, and the parameters that cells tagged `output_tag` printed.
    """
    # A cell may change the working directory.
    output_path = os.path.abspath(output_path)
    shell = _create_shell()
    notebook = _read(path)
    runner = _CellRunner(shell)
    plain, objects = {}, {}
    loader = data.Loader(is_argument=True)
    for name in data.names():
        is_internal = name in (OUTPUT_VARIABLES, data.RESULTS)
        if name.isidentifier() and not keyword.iskeyword(name) and not is_internal:
            if data.is_encoded(name):
                objects[name] = loader.load(name)
            else:
                plain[name] = INPUTS.get(name)
    cells = notebook["cells"]
    # The parameters go after the cell with the defaults, in order to override them.
    defaults = [index for index, cell in enumerate(cells) if "parameters" in _tags(cell)]
    cells.insert(defaults[0] + 1 if defaults else 0, _parameters_cell(plain, notebook))
    printed: dict[str, Any] = {}
    succeeded = True
    for cell in cells:
        if cell["cell_type"] != "code":
            continue
        succeeded = runner.run(cell)
        if not succeeded:
            break
        if _INJECTED_TAG in _tags(cell):
            shell.user_ns.update(objects)
        if output_tag in _tags(cell):
            printed.update(_printed_parameters(cell, output_tag))
    _write(notebook, output_path)
    if not succeeded:
        # IPython has already printed the traceback.
        sys.exit(1)
    renamed = INPUTS.get(OUTPUT_VARIABLES) if INPUTS.has(OUTPUT_VARIABLES) else {}
    variables = shell.user_ns
    outputs = {output: variables[name] for output, name in renamed.items() if name in variables}
    return {**variables, **outputs}, printed


class _Tee(io.TextIOBase):
    """Forwards what a cell prints to the step's output, and adds it to the cell's outputs."""

    def __init__(self, name: str, stream: TextIO, outputs: list[_Node]) -> None:
        self._name, self._stream, self._outputs = name, stream, outputs

    def write(self, text: str) -> int:
        self._stream.write(text)
        last = self._outputs[-1] if self._outputs else {}
        if last.get("name") == self._name:
            last["text"] += text
        else:
            self._outputs.append({"output_type": "stream", "name": self._name, "text": text})
        return len(text)

    def flush(self) -> None:
        self._stream.flush()

    def fileno(self) -> int:
        return self._stream.fileno()


class _CellRunner:
    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._count = 0
        self._outputs: list[_Node] = []
        shell.display_pub.publish = self._publish

    def run(self, cell: _Node) -> bool:
        """Runs a cell and stores its outputs in it. Returns false if it raised an exception."""
        self._count += 1
        self._outputs = cell["outputs"] = []
        cell["execution_count"] = self._count
        streams = sys.stdout, sys.stderr
        sys.stdout = _Tee("stdout", sys.stdout, self._outputs)
        sys.stderr = _Tee("stderr", sys.stderr, self._outputs)
        try:
            result = self._shell.run_cell(cell["source"], store_history=True)
        finally:
            sys.stdout, sys.stderr = streams
        if result.result is not None:
            bundle, metadata = self._shell.display_formatter.format(result.result)
            self._add_output("execute_result", bundle, metadata, execution_count=self._count)
        return bool(result.success)

    def _publish(self, data: _Node, metadata: _Node | None = None, **_: object) -> None:
        # IPython passes `data` by name.
        if "text/plain" in data:
            # Bypasses the tee, or the cell would contain the text twice.
            print(data["text/plain"], file=sys.__stdout__)
        self._add_output("display_data", data, metadata)

    def _add_output(self, kind: str, bundle: _Node, metadata: _Node | None, **extra: int) -> None:
        encoded = {
            mime_type: base64.b64encode(value).decode() if isinstance(value, bytes) else value
            for mime_type, value in bundle.items()
        }
        output = {"output_type": kind, "data": encoded, "metadata": metadata or {}}
        self._outputs.append({**output, **extra})


def _create_shell() -> Any:
    """An IPython shell in which plots become cell outputs, as in Jupyter."""
    try:
        from IPython.core.interactiveshell import InteractiveShell
    except ImportError:
        raise StepError(
            f"notebooks require IPython; install it with `{sys.executable} -m pip install ipython`"
        ) from None

    class Shell(InteractiveShell):  # type: ignore[misc]
        def enable_gui(self, gui: object = None) -> None:
            """Does nothing: `%matplotlib` calls this, but a step has no GUI."""

    if importlib.util.find_spec("matplotlib_inline"):
        os.environ.setdefault("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    # IPython's history and profile would be inputs of the step, which it then modifies.
    from traitlets.config import Config

    options: dict[str, Any] = {"config": Config(HistoryManager={"hist_file": ":memory:"})}
    if IS_TRACED:
        options["ipython_dir"] = data.private_directory("ipython")
        os.makedirs(options["ipython_dir"], exist_ok=True)
    return Shell.instance(colors="NoColor", **options)


def _read(path: str) -> _Node:
    """Reads a notebook, and checks that every cell has a type and a source."""
    if not os.path.isfile(path):
        raise StepError(f"cannot find the notebook {os.path.abspath(path)}")
    try:
        with open(path, encoding="utf-8") as file:
            notebook: _Node = json.load(file)
        for cell in notebook["cells"]:
            cell["source"] = "".join(cell["source"])
            cell["cell_type"] = str(cell["cell_type"])
    except KeyError as error:
        reason = f"it has no {error}; only notebook format 4 is supported"
    except (TypeError, ValueError) as error:
        reason = str(error)
    else:
        return notebook
    raise StepError(f"`{path}` is not a valid notebook: {reason}")


def _write(notebook: _Node, path: str) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    # The rename keeps concurrent steps from reading a partial file.
    temporary = f"{path}.{os.getpid()}"
    with open(temporary, "w", encoding="utf-8") as file:
        json.dump(notebook, file, indent=1, ensure_ascii=False)
    os.replace(temporary, path)


def _parameters_cell(values: dict[str, Any], notebook: _Node) -> _Node:
    """A cell that assigns parameters, in the form that papermill and ploomber use."""
    cell: _Node = {
        "cell_type": "code",
        "metadata": {"tags": [_INJECTED_TAG]},
        "source": "".join(f"{name} = {value!r}\n" for name, value in values.items()),
        "outputs": [],
        "execution_count": None,
    }
    # Format 4.5 requires an ID, and earlier formats forbid it.
    if notebook.get("nbformat_minor", 0) >= 5:
        cell["id"] = f"{_INJECTED_TAG}-{len(notebook['cells'])}"
    return cell


def _tags(cell: _Node) -> Any:
    return cell.get("metadata", {}).get("tags", [])


def _printed_parameters(cell: _Node, tag: str) -> dict[str, Any]:
    text = "".join(out["text"] for out in cell["outputs"] if out.get("name") == "stdout").strip()
    try:
        return dict(ast.literal_eval(text or "{}"))
    except (SyntaxError, ValueError, TypeError):
        raise StepError(
            f"a cell tagged `{tag}` must print a dictionary of parameters, such as"
            f" {{'rows': 42}}; found {text[:60]!r}"
        ) from None
