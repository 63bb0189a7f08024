"""Steps that run in copies of the project reuse the modules that earlier steps have compiled."""

from __future__ import annotations

import json
from typing import Any

import pytest

from harness import Project

WORK = """
    import os, sys
    from pathlib import Path

    def report():
        events = []
        sys.addaudithook(lambda event, _: events.append(event))
        import library
        print(library.VALUE, "compiled" if "compile" in events else "loaded")

    def edit():
        before = os.stat("library.py")
        Path("library.py").write_text("VALUE = 2")
        os.utime("library.py", ns=(before.st_atime_ns, before.st_mtime_ns))
        report()

    def configure():
        Path("library.py").write_text("VALUE = 'password'")
        import library

    def search():
        print(any(b"password" in path.read_bytes() for path in Path().rglob("library.*")))

    def truncate():
        import library
        os.truncate(library.__cached__, 20)
"""


@pytest.fixture(autouse=True)
def _modules(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
        monkeypatch.delenv(name, raising=False)
    project.write("work.py", WORK)
    project.write("library.py", "VALUE = 1")


def call(function: str = "work.report", **keys: Any) -> dict[str, Any]:
    return {"command_type": "python", "command": function, **keys}


def run_in_order(project: Project, *steps: dict[str, Any]) -> list[str]:
    """Runs each step in a copy of the project, and returns what it has printed."""
    named: dict[str, Any] = {}
    for index, step in enumerate(steps):
        named[f"s{index}"] = {**step, "needs": list(named)}
    project.run(json.dumps({"steps": named}), "--isolated")
    return [project.logs(name).strip() for name in named]


def test_only_functions_of_the_same_module_get_its_bytecode(project: Project) -> None:
    project.python("-m", "compileall", ".")
    project.write("other.py", "from work import report")
    others = [call("other.report"), call(warm=False), {"command": "find . -name __pycache__"}]
    printed = run_in_order(project, call(), call(), call(), *others)
    assert printed[2:] == ["1 loaded", "1 compiled", "1 compiled", ""]


@pytest.mark.parametrize("position", [0, 1, 2])
def test_bytecode_hides_no_edit_that_keeps_size_and_mtime(project: Project, position: int) -> None:
    printed = run_in_order(project, *[call()] * position, call("work.edit"), call())
    assert [line[0] for line in printed] == [*"1" * position, "2", "1"]


@pytest.mark.parametrize("position", [0, 1])
def test_bytecode_of_an_edited_module_is_not_kept(project: Project, position: int) -> None:
    steps = [*[call()] * position, call("work.configure"), call("work.search")]
    assert run_in_order(project, *steps)[-1] == "False"


def test_damaged_bytecode_does_not_outlast_a_failure(project: Project) -> None:
    printed = run_in_order(project, call(reuse=False), call("work.truncate"), call(retry=2))
    assert printed[-1].endswith("1 compiled")


@pytest.mark.parametrize("keys", [{}, {"reuse": True}, {"trace": True}], ids=str)
def test_runs_of_one_snapshot_share_bytecode(
    project: Project, cluster: str, keys: dict[str, Any]
) -> None:
    def run(run_id: str) -> str:
        project.run(json.dumps({"steps": {"s": call(**keys)}}), "--on", cluster, run_id=run_id)
        return project.dagmar("logs", f"{run_id}/s", "--on", cluster).stdout

    assert [run(run_id) for run_id in "abc"][-1] == "1 loaded\n"
    project.write("library.py", "VALUE = 2")
    assert run("edited") == "2 compiled\n"


@pytest.mark.parametrize("keys", [{}, {"warm": False}, {"trace": True}], ids=str)
def test_sdk_is_compiled_once_even_if_python_writes_no_bytecode(
    project: Project, monkeypatch: pytest.MonkeyPatch, keys: dict[str, Any]
) -> None:
    cache = project.root.parent / "cache"
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    project.run(json.dumps({"steps": {"step": call(**keys)}}))

    (sdk,) = cache.glob("dagmar/sdk/*/dagmar")
    assert len(list(sdk.rglob("*.pyc"))) == len(list(sdk.rglob("*.py")))
    assert not list(project.root.glob("__pycache__"))
