import os
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

import rates
from harness import REPOSITORY, Engine, Project, User
from modes import Mode


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--keep", action="store_true", help="keep the projects and their runs")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    for line in rates.lines(reports):
        terminalreporter.write_line(line)


@pytest.fixture(scope="session")
def user(pytestconfig: pytest.Config) -> Iterator[User]:
    binary = Path(os.environ.get("DAGMAR_BIN", REPOSITORY / "target/debug/dagmar"))
    if not binary.is_file():
        pytest.exit(f"{binary} does not exist; run `cargo build`, or set DAGMAR_BIN")

    # The user may be unable to enter pytest's directories, or that of the binary.
    home = Path(tempfile.mkdtemp(prefix="ecosystem-"))
    try:
        user = User(home)
        shutil.copy(binary, home / "bin/dagmar")
        # Fails if the user cannot run this interpreter. A search of PATH would find another.
        user.run([sys.executable, "--version"], home, {})
        yield user
    finally:
        if not pytestconfig.getoption("keep"):
            _remove(home)


def _remove(directory: Path) -> None:
    # Dagmar makes some directories read-only.
    for path, _, _ in os.walk(directory):
        os.chmod(path, 0o700)
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def cluster(user: User) -> Iterator[dict[str, str]]:
    """The variables that select a cluster with one worker."""
    data = ["--data", "cluster"]
    user.run(["dagmar", "dev", "--detach", *data], user.home, {})
    try:
        exports = user.run(["dagmar", "dev", "env", *data], user.home, {})
        yield dict(word.split("=", 1) for word in shlex.split(exports) if "=" in word)
    finally:
        user.run(["dagmar", "dev", "stop", *data], user.home, {})


@pytest.fixture
def engine(user: User, mode: Mode, request: pytest.FixtureRequest) -> Engine:
    """Dagmar in the mode that is a parameter of the test."""
    variables = request.getfixturevalue("cluster") if mode.is_on_cluster else {}
    return Engine(user, mode, variables)


@pytest.fixture(scope="session")
def by_hand(user: User) -> Callable[..., str]:
    """What a program prints without Dagmar. It runs once for all modes."""

    @cache
    def output(program: Path, cpus: int = 1, **variables: str) -> str:
        project = Project(user, program)
        project.download()
        return project.by_hand(cpus, **variables)

    return output
