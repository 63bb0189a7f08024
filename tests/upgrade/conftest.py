"""The installed program, and a cluster that runs it."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from bed.cluster import Bed, Options
from procedure import Installation


@pytest.fixture
def scratch() -> Iterator[Path]:
    """An empty directory that every user can read."""
    with tempfile.TemporaryDirectory(prefix="dagmar-upgrade-") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


@pytest.fixture
def installation(scratch: Path) -> Installation:
    old = Path(os.environ["DAGMAR_OLD_BIN"])
    new = Path(os.environ["DAGMAR_BIN"])
    installation = Installation(scratch / "bin" / "dagmar", old, new)
    installation.install(old)
    return installation


@pytest.fixture(params=["without_store", "with_store"])
def bed(request: pytest.FixtureRequest, installation: Installation, scratch: Path) -> Iterator[Bed]:
    """An empty, running cluster of 0.1.0."""
    has_store = request.param == "with_store"
    marks = scratch / "marks"
    marks.mkdir()
    marks.chmod(0o777)
    (scratch / "inbox").mkdir()
    options = Options(
        has_store=has_store,
        coordinators=3 if has_store else 1,
        coordinator_flags=[
            f"--allow-input=*:file://{scratch}/inbox",
            f"--run-log-store=tables=sqlite:{scratch}/runs.db",
        ],
        workers=1,
        worker_flags=[f"--allow-write=*:{marks}"],
    )

    with closing(Bed(installation.program, scratch, options)) as bed:
        bed.start()
        # As with the playbook of 0.1.0, workers can write to the store themselves.
        for worker in bed.workers:
            worker.stop()
            worker.variables |= bed.store_variables
            worker.start()
        yield bed

        # pytest shows this only if the test has failed.
        for daemon in [*bed.coordinators, *bed.workers]:
            print(f"--- the end of {daemon.log.name}\n{daemon.output()[-2000:]}")
