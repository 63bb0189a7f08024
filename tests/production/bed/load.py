"""Marked load: runs whose results can be checked without trusting Dagmar's records.

Each step appends a mark to a file outside the cluster, so a lost or doubled step shows there. Its
artifact and its output follow from its name, so the scenario computes them again and compares.
"""

import hashlib
import shutil
import threading
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bed import KB, content
from bed.cluster import Bed
from bed.processes import wait_until

#: The command that runs content.py in a project that has `CONTENT_FILES`.
CONTENT = "python3 -IS content.py"
CONTENT_FILES = {"content.py": Path(content.__file__).read_text()}


def file_sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def map_pipeline(items: int, steps: dict[str, Any]) -> dict[str, Any]:
    """Returns a pipeline that runs `steps` for each `$item` from 0."""
    each = {"type": "map", "iterate_on": "items", "iterate_as": "item", "branch": {"steps": steps}}
    return {"parameters": {"items": list(range(items))}, "steps": {"each": each}}


class Ledger:
    """A file to which steps append one line each time they run."""

    def __init__(self, bed: Bed) -> None:
        self.path = bed.root / bed.unique("ledger")
        self.path.touch()
        self.path.chmod(0o666)

    def command(self, mark: str) -> str:
        """Returns the shell command that appends `mark`, after expanding it."""
        return f'echo "{mark}" >> {self.path}'

    def marks(self) -> list[str]:
        return self.path.read_text().splitlines()

    def wait_for(self, count: int) -> None:
        wait_until(lambda: len(self.marks()) >= count, f"{count} marks in {self.path}")

    def verify(self, expected_marks: Iterable[str]) -> None:
        expected = Counter(expected_marks)
        actual = Counter(self.marks())
        lost = list(expected - actual)
        extra = list(actual - expected)
        if lost or extra:
            raise AssertionError(f"lost steps: {lost[:10]}; doubled or wrong steps: {extra[:10]}")


def checkpointing_step(ledger: Ledger) -> dict[str, Any]:
    """Returns a step that saves a checkpoint on SIGTERM, and finishes only from that checkpoint."""
    state = "$DAGMAR_CHECKPOINT/state"
    lines = [
        f"if [ -e {state} ]; then {ledger.command('continued')}; exit; fi",
        f"trap 'head -c 20M /dev/urandom > {state}; {ledger.command('saved')}; exit 0' TERM",
        ledger.command("began"),
        "while true; do sleep 0.2 || true; done",
    ]
    return {"command": "\n".join(lines)}


class Gate:
    """Holds the steps that run `command` until the scenario opens it."""

    def __init__(self, bed: Bed) -> None:
        self._path = bed.root / bed.unique("gate")
        self._path.touch()
        # The gate is closed while the file exists, so removing the bed's files releases all steps.
        self.command = f"while [ -e {self._path} ]; do sleep 0.2; done"

    def open(self) -> None:
        self._path.unlink()


class MarkedRun:
    """For each item, one step prints output and stores an artifact, and a second one reads it.

    `artifact` and `output` are bytes per item. With a `gate`, the first step waits after its mark.
    """

    def __init__(
        self,
        bed: Bed,
        *,
        items: int = 4,
        artifact: int = 100 * KB,
        output: int = KB,
        gate: Gate | None = None,
    ) -> None:
        self.bed = bed
        self.id = bed.unique("marked")
        self.ledger = Ledger(bed)
        self._items = items
        self._artifact = artifact
        self._output = output
        self._gate = gate

    def submit(self) -> "MarkedRun":
        project = self.bed.project(self._pipeline(), CONTENT_FILES)
        self.bed.submit(project, "--run-id", self.id)
        return self

    def wait(self) -> None:
        self.bed.wait(self.id)

    def verify(self) -> None:
        """Waits for the run, and checks its steps, artifacts and output."""
        self.wait()
        hashes = [self.sha256(item) for item in range(self._items)]
        produced = [f"produce {item}" for item in range(self._items)]
        consumed = [f"consume {item} {sha256}" for item, sha256 in enumerate(hashes)]
        self.ledger.verify(produced + consumed)

        downloads = self.bed.directory("downloads")
        self.bed.dagmar("catalog", "get", self.id, "--to", downloads)
        for item, sha256 in enumerate(hashes):
            assert file_sha256(downloads / f"{item}.bin") == sha256
        shutil.rmtree(downloads)

        for item in range(self._items):
            self._verify_output(item)

    def sha256(self, item: int) -> str:
        """Returns the hash that the artifact of an item must have."""
        return content.sha256(f"{self.id}/{item}", self._artifact)

    def _verify_output(self, item: int) -> None:
        step = f"{self.id}/each[{item}].produce"
        actual = self.bed.dagmar("logs", step).encode()
        expected = b"".join(content.random_text(f"{self.id}/{item}", self._output))
        # With `assert`, pytest would compute the difference between many megabytes.
        if actual != expected:
            raise AssertionError(f"{step} has wrong output: {len(actual)} of {len(expected)} bytes")

    def _pipeline(self) -> dict[str, Any]:
        commands = [self.ledger.command("produce $item")]
        if self._gate:
            commands.append(self._gate.command)
        commands.append(f"{CONTENT} text {self.id}/$item {self._output}")
        commands.append(f"{CONTENT} bytes {self.id}/$item {self._artifact} > $item.bin")

        produce = {"command": " && ".join(commands), "catalog": {"put": ["*.bin"]}}
        consume = {
            "needs": ["produce"],
            "command": self.ledger.command("consume $item $(sha256sum $item.bin | cut -c -64)"),
            "catalog": {"get": ["*.bin"]},
        }
        return map_pipeline(self._items, {"produce": produce, "consume": consume})


class Load:
    """Submits small marked runs in the background. None of them may be refused or fail."""

    def __init__(self, bed: Bed) -> None:
        self._bed = bed
        self._runs: list[MarkedRun] = []
        self._stopped = threading.Event()
        self._submitter = ThreadPoolExecutor(1).submit(self._submit_until_stopped)

    def stop(self) -> None:
        self._stopped.set()

    def verify(self) -> None:
        self.stop()
        # This raises the error of a refused submission.
        self._submitter.result()
        for run in self._runs:
            run.verify()

    def _submit_until_stopped(self) -> None:
        while True:
            self._runs.append(MarkedRun(self._bed, items=2).submit())
            if self._stopped.wait(3):
                return
