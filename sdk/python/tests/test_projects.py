"""The root of a project, and the packages that its steps get on a cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from dagmar.authoring.project import root
from harness import SDK, Project

FLOW = """
import os
import dagmar as dg

@dg.task
def read(rows: dg.File) -> str:
    return rows.read_text() + open("near.txt").read()

@dg.dynamic
def later(rows: dg.File) -> str:
    return read(rows)

@dg.pipeline
def flow(rows: dg.File) -> str:
    return later(rows)
"""

NOTEBOOK = """
import os, sys
os.chdir("notebooks")
sys.path.append("../src")
import dagmar as dg
from flows import flow
print(flow.run("near.txt", run_id="r").result, len(dg.runs()))
"""


@pytest.fixture
def cluster(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    project.dagmar("dev", "--detach")
    for line in project.dagmar("dev", "env").stdout.splitlines():
        if line.startswith("export "):
            name, _, value = line.removeprefix("export ").partition("=")
            monkeypatch.setenv(name, value.strip("'"))
    yield
    project.dagmar("dev", "stop")


@pytest.mark.parametrize(
    ("marker", "barrier", "expected"),
    [
        ("pyproject.toml", "", ""),
        (".git", "", ""),
        (".dagmar/index", "", ""),
        ("a/pyproject.toml", "", "a"),
        ("other", "", "a/b"),
        ("a/pyproject.toml", "home", "a/b"),
        ("pyproject.toml", "home", "a/b"),
        ("a/pyproject.toml", "sticky", "a/b"),
        ("a/pyproject.toml", "owner", "a/b"),
    ],
)
def test_the_binary_and_the_sdk_find_the_same_root(
    project: Project, monkeypatch: pytest.MonkeyPatch, marker: str, barrier: str, expected: str
) -> None:
    project.write(marker)
    (project / "a/b").mkdir(parents=True)
    if barrier == "home":
        monkeypatch.setenv("HOME", str(project / "a"))
    elif barrier == "sticky":
        (project / "a").chmod(0o1777)
    elif barrier == "owner":
        if os.geteuid() != 0:
            pytest.skip("only root can give a directory away")
        os.chown(project / "a", 4321, 4321)
    monkeypatch.chdir("a/b")

    assert root() == str(project / expected)
    subprocess.run([project.binary, "init"], check=True)
    assert (project / expected / ".dagmar/runs").is_dir()
    assert (project / "a/b/pipeline.yaml").is_file()


@pytest.mark.usefixtures("cluster")
def test_a_notebook_submits_the_modules_above_it(project: Project) -> None:
    project.write("src/flows.py", FLOW)
    project.write("notebooks/near.txt", "inner")
    project.write("near.txt", "outer")
    assert project.python("-c", NOTEBOOK).stdout == "innerinner 1\n"
    assert not (project / "notebooks/.dagmar").exists()

    # The argument starts at the current directory, and the step stays in that of the run.
    assert "outerinner" in project.dagmar("run", "--from", "r", "-p", "rows=near.txt").stdout


@pytest.mark.usefixtures("cluster")
def test_a_run_warns_about_imported_packages_that_differ(project: Project) -> None:
    for package, module in [("pytest", "older"), ("absent", "extra"), ("unused", "unused")]:
        project.write(f"../site/{module}.py")
        project.write(f"../site/{package}-0.1.dist-info/RECORD", f"{module}.py,,\n")
    project.write(
        "flow.py",
        """
        import sys
        import dagmar as dg

        @dg.task
        def one() -> int:
            return 1

        @dg.pipeline
        def flow() -> int:
            return one()

        if __name__ == "__main__":
            import extra, older
            chosen = flow.options(python=sys.argv[1]) if sys.argv[1:] else flow
            chosen.run()
        """,
    )
    env = {"PYTHONPATH": f"{SDK / 'src'}:{project / '../site'}"}

    for output in project.python("flow.py", env=env), project.dagmar("show", "@latest"):
        assert f"pytest: {pytest.__version__} on the worker, 0.1 at submission" in output.stderr
        assert "absent: missing on the worker" in output.stderr
        assert "unused" not in output.stderr
    assert "warning" not in project.dagmar("run", "flow.py").stderr
    assert "warning" not in project.python("flow.py", sys.executable, env=env).stderr


@pytest.mark.parametrize("package", ["./lib", "../outside"])
def test_an_edit_of_a_package_from_a_path_runs_its_steps_again(
    project: Project, monkeypatch: pytest.MonkeyPatch, package: str
) -> None:
    installer = '#!/bin/sh\n[ "$1" != venv ] || python3 -m venv --without-pip "$3"\n'
    project.write("../bin/uv", installer, executable=True)
    monkeypatch.setenv("PATH", str(project / "../bin"), prepend=":")
    monkeypatch.setenv("XDG_CACHE_HOME", str(project / "../cache"))
    project.write("requirements.txt", package)
    project.write(f"{package}/model/__init__.py", "RATE = 1")
    pipeline = """
        python: {requirements: requirements.txt}
        steps:
          a: {command: printf x >> ../count}
          b: {command: exit 1, needs: [a]}
    """
    project.run(pipeline, expect=1)

    project.write(f"{package}/build/model.py")
    project.dagmar("retry", "r", expect=1)
    assert project.read("../count") == "x"

    project.write(f"{package}/model/__init__.py", "RATE = 2")
    project.dagmar("retry", "r", expect=1)
    assert project.read("../count") == "xx"
