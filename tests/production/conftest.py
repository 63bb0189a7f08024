"""The options and fixtures of all scenarios, and the table of measurements at the end."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from bed.cluster import Bed, Options
from bed.load import Load
from bed.s3 import SERVERS

_measurements: list[str] = []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--s3", choices=list(SERVERS), default="minio", help="the S3 server")
    parser.addoption("--scale", type=float, default=1.0, help="the factor for sizes and durations")
    parser.addoption("--keep", action="store_true", help="keep the files and logs of each scenario")


def pytest_terminal_summary(terminalreporter) -> None:
    terminalreporter.section("measurements")
    for line in _measurements:
        terminalreporter.line(line)


@pytest.fixture
def report(request: pytest.FixtureRequest) -> Callable[[str, object], None]:
    """Adds a measurement to the table, whether or not the scenario passes."""

    def add(name: str, value: object) -> None:
        text = f"{value:.2f}" if isinstance(value, float) else value
        _measurements.append(f"{request.node.name}: {name}: {text}")

    return add


@pytest.fixture(scope="session")
def scaled(pytestconfig: pytest.Config) -> Callable[..., int]:
    """Applies --scale to a size, a count or a duration."""

    def scale(full: int, at_least: int = 1) -> int:
        return max(round(full * pytestconfig.getoption("scale")), at_least)

    return scale


@pytest.fixture(scope="session")
def program() -> Iterator[Path]:
    """A copy of DAGMAR_BIN that every user can run, and that no build replaces."""
    with tempfile.TemporaryDirectory(prefix="dagmar-program-") as directory:
        Path(directory).chmod(0o755)
        yield Path(shutil.copy(os.environ["DAGMAR_BIN"], Path(directory) / "dagmar"))


@pytest.fixture
def scratch(pytestconfig: pytest.Config, report) -> Iterator[Path]:
    """An empty directory that every user can read."""
    path = Path(tempfile.mkdtemp(prefix="dagmar-bed-"))
    path.chmod(0o755)
    yield path

    if pytestconfig.getoption("keep"):
        report("files", path)
    else:
        shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def bed(request: pytest.FixtureRequest, program: Path, scratch: Path) -> Iterator[Bed]:
    """A running cluster. The marker `bed` changes its options."""
    marker = request.node.get_closest_marker("bed")
    changes = marker.kwargs if marker else {}
    options = Options(s3=request.config.getoption("s3"), **changes)

    with closing(Bed(program, scratch, options)) as bed:
        bed.start()
        yield bed

        # pytest shows this only if the scenario has failed.
        for daemon in [*bed.coordinators, *bed.workers]:
            print(f"--- the end of {daemon.log.name}\n{daemon.output()[-1500:]}")

    _assert_no_url_is_logged(bed)


@pytest.fixture
def load(request: pytest.FixtureRequest, bed: Bed) -> Iterator[Load]:
    """Marked runs in the background, which are verified after the scenario."""
    earlier_failures = request.session.testsfailed
    load = Load(bed)
    yield load

    load.stop()
    # After a failure, the cluster may never finish these runs.
    if request.session.testsfailed == earlier_failures:
        load.verify()


def _assert_no_url_is_logged(bed: Bed) -> None:
    signatures = {request.signature for request in bed.proxy.traffic.requests if request.signature}
    for log in [*bed.root.glob("coordinator-*.log"), *bed.root.glob("worker-*.log")]:
        text = log.read_text(errors="replace")
        leaked = [signature for signature in signatures if signature in text]
        assert not leaked, f"{log.name} contains a presigned URL"
