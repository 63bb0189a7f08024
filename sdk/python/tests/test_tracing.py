"""What Python does differently in a traced step. These tests need no tracer."""

from __future__ import annotations

import json
import os
import py_compile
from hashlib import sha256
from pathlib import Path

import pytest

from harness import SDK, Project

STARTUP = SDK / "src/dagmar/runtime/startup"

#: Records announcements and listings in the order in which the tracer would see them.
RECORDER = """
    import atexit, os, posix, sys

    def access(path, mode, access=posix.access):
        if isinstance(path, bytes) and path.startswith(b"/dev/null/dagmar/"):
            if not path[17:].startswith((b"type/", b"directory/")):
                CALLS.append(path[17:].decode())
        return access(path, mode)

    def audit(event, args):
        if event in ("os.listdir", "os.scandir"):
            CALLS.append("list " + os.path.relpath(args[0]))
        elif event == "open" and str(args[0]).endswith(".json"):
            CALLS.append("open " + os.path.basename(args[0]))

    CALLS, posix.access = [], access
    sys.addaudithook(audit)
    atexit.register(lambda: open("calls", "w").write("\\n".join(CALLS)))
"""


@pytest.fixture(autouse=True)
def _traced(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    # The tests also show that the user's own `sitecustomize` still runs.
    project.write("own/sitecustomize.py", RECORDER)
    monkeypatch.setenv("DAGMAR_TRACED", "1")


def python(project: Project, *args: str | Path) -> tuple[str, list[str]]:
    """The output of Python, and its calls."""
    path = os.pathsep.join(map(str, [STARTUP, project / "own", project / "src", SDK / "src"]))
    result = project.python(*args, env={"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""})
    assert result.stderr == ""
    return result.stdout, project.read("calls").splitlines()


def test_imports_list_no_directories(project: Project) -> None:
    project.write("src/space/part.py", "VALUE = 1")
    project.write("package/__init__.py")
    project.write("package/one.py")
    project.write("colorsys.py", "VALUE = 2")
    script = """
        import colorsys, package, pkgutil, space.part, sys
        open("late.py", "w").write("VALUE = 3")
        import late
        print(space.part.VALUE, colorsys.VALUE, late.VALUE)
        print(*[it.name for it in pkgutil.iter_modules(package.__path__)])
        print(any(path.endswith("_startup") for path in sys.path))
    """
    project.write("script.py", script)
    output, calls = python(project, "script.py")
    assert output == "1 2 3\none\nFalse\n"
    # These come from `iter_modules`.
    assert calls == ["list package", "list package/__pycache__"]


def test_the_finder_agrees_with_pythons_own(project: Project) -> None:
    for path in ["a/__init__.py", "a.py", "b/data", "b.py", "c/data", "d", "d.py", "e.py/data"]:
        project.write(f"lib/{path}")
    for path in ["f.so", "f.py", "g.pyc", "h/__init__.py/data"]:
        project.write(f"lib/{path}")
    script = """
        import os, pkgutil
        from importlib import machinery as m
        # The last path is too long for an announcement.
        for directory in ["lib", os.path.abspath("lib") + "/", "lib" + "/../lib" * 200]:
            ours = pkgutil.get_importer(directory)
            theirs = m.FileFinder(
                directory,
                (m.ExtensionFileLoader, m.EXTENSION_SUFFIXES),
                (m.SourceFileLoader, m.SOURCE_SUFFIXES),
                (m.SourcelessFileLoader, m.BYTECODE_SUFFIXES),
            )
            assert type(ours) is not type(theirs)
            for name in [*"abcdefghi", "parent.a", "a/__init__", ""]:
                assert ours.find_spec(name) == theirs.find_spec(name), name
    """
    project.write("script.py", script)
    python(project, "script.py")


def test_searches_for_package_metadata_are_announced(project: Project) -> None:
    project.write("demo-1.5.dist-info/METADATA", "Name: demo\nVersion: 1.5\n")
    script = "import importlib.metadata as it; print(it.version('demo'))"
    assert python(project, "-c", script) == ("1.5\n", ["package/demo", "packages", "list ."])


def test_searches_for_path_files_are_announced(project: Project) -> None:
    project.write("lib/demo.pth")
    script = "import site, sys; site.addsitedir('lib'); print(sys.getprofile())"
    assert python(project, "-c", script) == ("None\n", ["path-files", "list lib"])


@pytest.mark.parametrize("directory", ["src", "site-packages"])
def test_an_edit_within_the_same_second_is_not_hidden_by_bytecode(
    project: Project, directory: str
) -> None:
    source = project / f"{directory}/edited.py"
    project.write(f"{directory}/edited.py", "VALUE = 1")
    os.utime(source, (100.1, 100.1))
    mode = py_compile.PycInvalidationMode.TIMESTAMP
    bytecode = py_compile.compile(str(source), invalidation_mode=mode)
    assert bytecode
    os.utime(bytecode, (100.2, 100.2))
    script = f"import sys; sys.path.append({directory!r}); import edited; print(edited.VALUE)"
    for value in (2, 3):
        source.write_text(f"VALUE = {value}")
        os.utime(source, (100.3, 100.3))
        assert python(project, "-c", script)[0] == f"{value}\n"


FUNCTIONS = """
    import os, dagmar
    def arguments(day, absent=1): pass
    def everything(**kwargs): pass
    def api():
        try: dagmar.get_parameter("absent")
        except dagmar.NotFound: dagmar.set_parameter(other=1)
    def nothing(): os.getenv("HOME")
"""


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ("function steps.arguments", {"value/day", "value/absent"}),
        ("function steps.everything", {"values", "value/day", "value/other", "value/item"}),
        ("function steps.api", {"value/absent"}),
        ("function steps.nothing", set()),
        ("reducer sum other=json", {"value/other"}),
    ],
)
def test_steps_announce_the_values_that_they_read(
    project: Project, monkeypatch: pytest.MonkeyPatch, step: str, expected: set[str]
) -> None:
    project.write("steps.py", FUNCTIONS)
    project.write("parameters.json", json.dumps({"day": 1, "other": [2], "item": 3}))
    monkeypatch.setenv("DAGMAR_PARAMETERS", str(project / "parameters.json"))
    mode, target, *returns = step.split()
    _, calls = python(
        project, SDK / "src/dagmar/runtime/main.py", mode, target, "", "text", *returns
    )
    assert {call for call in calls if call.startswith("value")} == expected
    for index, call in enumerate(calls):
        is_unobserved = call == "open parameters.json" or call.startswith("module/")
        assert is_unobserved == (calls[index - 1] == "ignore")


def run_function(project: Project, source: str) -> list[str]:
    project.write("steps.py", source)
    return python(project, SDK / "src/dagmar/runtime/main.py", "function", "steps.f", "", "text")[1]


def test_project_modules_are_announced_with_their_hash(project: Project) -> None:
    source = "def f(): import colorsys"
    digest = sha256(source.encode()).hexdigest()
    assert run_function(project, source) == ["ignore", f"module/{digest}{project / 'steps.py'}"]


@pytest.mark.parametrize(
    ("body", "reads"),
    [("pass", False), ("inspect.getsource(f)", True), ("traceback.format_stack()", True)],
)
def test_the_text_of_a_module_is_read_from_its_file_except_for_a_warning(
    project: Project, body: str, reads: bool
) -> None:
    source = f"""
        import inspect, sys, traceback, warnings
        def f():
            assert "def f" in warnings.formatwarning("", UserWarning, __file__, 3)
            paths = []
            sys.addaudithook(lambda event, args: event == "open" and paths.append(args[0]))
            {body}
            assert (__file__ in paths) == {reads}
    """
    run_function(project, source)


def test_an_item_announces_its_report_and_its_own_files(project: Project) -> None:
    source = """
        import os
        from dagmar.runtime import catalog, tracing
        def f():
            catalog.get("before", "")
            os.environ["DAGMAR_SCRATCH"] = "/scratch"
            tracing.begin_item("/report")
            del os.environ["DAGMAR_SCRATCH"]
            catalog.get("model.bin", "")
            tracing.called(f)
            tracing.called(f)
            tracing.end_item()
    """
    expected = ["begin/report", "own/scratch", "artifacts/model.bin", "called/f", "end"]
    # Some versions of glob try to list a path that does not exist.
    calls = [call for call in run_function(project, source) if not call.startswith("list ")]
    assert calls[2:] == expected
