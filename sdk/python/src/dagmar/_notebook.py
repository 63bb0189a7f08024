"""The program of a worker for notebooks: `_notebook.py PATH NAMES OUTPUT TAG RETURN=KIND …`.

The notebook runs once, cell by cell, in the IPython of the user. `OUTPUT` is the file for the
executed notebook, and `TAG` that of cells that print parameters.
"""

import ast
import base64
import importlib.util
import io
import json
import keyword
import os
import sys


class _Tee(io.TextIOBase):
    """A stream that shows at once what a cell prints, and keeps it for the executed notebook."""

    def __init__(self, name, stream, outputs):
        self._name, self._stream, self._outputs = name, stream, outputs

    def write(self, text):
        self._stream.write(text)
        last = self._outputs[-1] if self._outputs else {}
        if last.get("name") == self._name:
            last["text"] += text
        else:
            self._outputs.append({"output_type": "stream", "name": self._name, "text": text})
        return len(text)

    def flush(self):
        self._stream.flush()

    def fileno(self):
        return self._stream.fileno()


class Notebook:
    """A notebook that is being executed."""

    def __init__(self, path, shell):
        self.content = _read(path)
        self._shell = shell
        self._count = 0
        shell.display_pub.publish = self._publish
        self._outputs = []

    def _publish(self, data, metadata=None, **_):
        if "text/plain" in data:
            # Only for the log of the step: the cell would have the text twice.
            print(data["text/plain"], file=sys.__stdout__)
        self._add("display_data", data, metadata)

    def _add(self, kind, data, metadata, **more):
        plain = {
            name: base64.b64encode(value).decode() if isinstance(value, bytes) else value
            for name, value in data.items()
        }
        output = {"output_type": kind, "data": plain, "metadata": metadata or {}}
        self._outputs.append({**output, **more})

    def run(self, cell):
        """Runs one cell and keeps its outputs; false if it raised an exception."""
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
            data, metadata = self._shell.display_formatter.format(result.result)
            self._add("execute_result", data, metadata, execution_count=self._count)
        return result.success

    def write(self, path):
        """Writes the executed notebook, which a step beside this one never reads half."""
        os.makedirs(os.path.dirname(path), exist_ok=True)
        new = f"{path}.{os.getpid()}"
        with open(new, "w", encoding="utf-8") as file:
            json.dump(self.content, file, indent=1, ensure_ascii=False)
        os.replace(new, path)


def _read(path):
    """The content of a notebook, whose cells all have a type and a source."""
    from dagmar import _function

    if not os.path.isfile(path):
        raise _function.Refusal(f"there is no notebook {os.path.abspath(path)}")
    try:
        with open(path, encoding="utf-8") as file:
            content = json.load(file)
        for cell in content["cells"]:
            cell["source"] = "".join(cell["source"])
            cell["cell_type"] = str(cell["cell_type"])
        return content
    except KeyError as error:
        why = f"it has no {error}; Jupyter writes notebooks of format 4"
    except (TypeError, ValueError) as error:
        why = error
    raise _function.Refusal(f"`{path}` is no notebook: {why}")


def _parameters_cell(values, content):
    """A cell that sets parameters, as papermill and ploomber write it."""
    lines = "".join(f"{name} = {value!r}\n" for name, value in values.items())
    metadata = {"tags": ["injected-parameters"]}
    cell = {"cell_type": "code", "metadata": metadata, "source": lines, "outputs": []}
    # Format 4.5 demands an id, and earlier formats forbid it.
    if content.get("nbformat_minor", 0) >= 5:
        cell["id"] = f"injected-parameters-{len(content['cells'])}"
    return {**cell, "execution_count": None}


def _tags(cell):
    return cell.get("metadata", {}).get("tags", [])


def _shell():
    """The IPython of the user, in which plots become outputs of their cells, as in Jupyter."""
    from dagmar import _function

    try:
        from IPython.core.interactiveshell import InteractiveShell
    except ImportError:
        text = "a notebook runs in IPython, which is missing here; install it with"
        raise _function.Refusal(f"{text} `{sys.executable} -m pip install ipython`") from None

    class Shell(InteractiveShell):
        def enable_gui(self, gui=None):
            """Does nothing: `%matplotlib` asks for it, and a step has no windows."""

    if importlib.util.find_spec("matplotlib_inline"):
        os.environ.setdefault("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    return Shell.instance(colors="NoColor")


def execute(path, output, tag):
    """Executes a notebook. Returns its variables, and the parameters that tagged cells print."""
    from dagmar import _objects, _parameters

    # A cell may change the directory.
    output, shell = os.path.abspath(output), _shell()
    notebook = Notebook(path, shell)
    is_variable = lambda name: name.isidentifier() and not keyword.iskeyword(name)
    given = {name: value for name, value in _parameters.GIVEN.all().items() if is_variable(name)}
    objects = {name: _objects.loaded(value) for name, value in given.items()}
    objects = {name: value for name, value in objects.items() if value is not given[name]}
    plain = {name: value for name, value in given.items() if name not in objects}
    cells = notebook.content["cells"]
    # Behind the cell with the defaults, so that these do not replace the parameters.
    tagged = [at for at, cell in enumerate(cells) if "parameters" in _tags(cell)]
    cells.insert(tagged[0] + 1 if tagged else 0, _parameters_cell(plain, notebook.content))
    printed, succeeded = {}, True
    for cell in cells:
        if cell["cell_type"] != "code":
            continue
        succeeded = notebook.run(cell)
        if not succeeded:
            break
        if "injected-parameters" in _tags(cell):
            shell.user_ns.update(objects)
        if tag in _tags(cell):
            printed.update(_printed_by(cell, tag))
    notebook.write(output)
    if not succeeded:
        # IPython has shown the traceback.
        sys.exit(1)
    return shell.user_ns, printed


def _printed_by(cell, tag):
    from dagmar import _function

    text = "".join(one["text"] for one in cell["outputs"] if one.get("name") == "stdout")
    try:
        return dict(ast.literal_eval(text.strip() or "{}"))
    except (SyntaxError, ValueError, TypeError):
        raise _function.Refusal(
            f"a cell with the tag `{tag}` prints a dictionary of parameters, such as"
            f" {{'rows': 42}}; found {text.strip()[:60]!r}"
        ) from None


if __name__ == "__main__":
    _here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry or ".") != _here]
    sys.path.insert(0, os.path.dirname(_here))

    from dagmar._function import main_of_notebook

    main_of_notebook()
