from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.register_assert_rewrite("harness")

from harness import REPOSITORY, Project  # noqa: E402


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-docs", action="store_true", help="rewrite docs/reference/python.md")


@pytest.fixture(scope="session")
def binary() -> Path:
    path = Path(os.environ.get("DAGMAR_BIN", REPOSITORY / "target/debug/dagmar")).resolve()
    if not path.is_file():
        pytest.fail(f"{path} does not exist; run `cargo build`, or set DAGMAR_BIN", pytrace=False)
    return path


@pytest.fixture
def project(tmp_path: Path, binary: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    """An empty project as the working directory. Its steps use the interpreter of the tests."""
    project = Project(tmp_path / "project", binary)
    for name in [name for name in os.environ if name.startswith("DAGMAR_")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setenv("DAGMAR_BIN", str(binary))
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    monkeypatch.chdir(project.root)
    yield project
    project.close()


@pytest.fixture
def tasks(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """`fixtures/tasks.py`, imported from the project so that steps can import it too."""
    project.copy_fixture("tasks.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("tasks")
    del sys.modules["tasks"]


@pytest.fixture
def lib(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Like `tasks`, for the decorated functions in `fixtures/authoring/lib.py`."""
    project.copy_fixture("authoring/lib.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("lib")
    del sys.modules["lib"]


@pytest.fixture
def make_project(tmp_path: Path, binary: Path) -> Iterator[Callable[[str], Project]]:
    """Creates further projects next to `project`."""
    projects: list[Project] = []

    def make(name: str) -> Project:
        projects.append(Project(tmp_path / name, binary))
        return projects[-1]

    yield make
    for project in projects:
        project.close()


@pytest.fixture
def sweep(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Like `tasks`, for the pipelines in `fixtures/sweep.py`."""
    project.copy_fixture("sweep.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("sweep")
    del sys.modules["sweep"]


@pytest.fixture
def cluster(
    project: Project, make_project: Callable[[str], Project], monkeypatch: pytest.MonkeyPatch
) -> str:
    """The address of a coordinator with one worker. `project` has its token."""
    servers = make_project("cluster")
    address = servers.start_coordinator()
    user = str(os.geteuid())
    servers.start("worker", "--join", address, "--task-user", user, "--data", "w", log="worker.log")
    monkeypatch.setenv("DAGMAR_TOKEN_FILE", str(servers / "c/token"))
    return address
