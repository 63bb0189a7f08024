"""`dagmar.log`, and the records that it writes."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dagmar as dg
from dagmar.runtime import metrics
from harness import Project

Record = tuple[str, str, dict[str, Any]]


def records(path: Path) -> list[Record]:
    """The kind, the step and the values of each line."""
    found = []
    for line in path.read_text().removesuffix("\n").split("\n"):
        kind, _, step, *fields = line.removeprefix("\x1e").split("\t")
        found.append((kind, step, dict(zip(fields[::2], map(json.loads, fields[1::2])))))
    return found


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("DAGMAR_METRICS", str(tmp_path / "metrics"))
    yield tmp_path / "metrics"
    metrics.flush()


def test_values_are_written_at_once_as_json(file: Path) -> None:
    dg.log(Loss=np.float32(0.5), step=np.int64(3))
    dg.log({"val/loss": float("nan"), "step": 4.0}, best=-np.inf, note="a\tb\n")
    dg.log(counts=np.arange(2))
    dg.track_this(step=1, Loss=1e-7)
    assert records(file) == [
        ("log", "3", {"Loss": 0.5}),
        ("log", "4", {"val/loss": "NaN", "best": "-Infinity", "note": "a\tb\n"}),
        ("log", "", {"counts": [0, 1]}),
        ("track", "1", {"loss": 1e-7}),
    ]


def test_errors_name_the_right_form(file: Path) -> None:
    with pytest.raises(TypeError, match=r"log\(loss=0.2\)"):
        dg.log("loss", 1)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be an integer"):
        dg.log(loss=1, step=0.5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="invalid metric name"):
        dg.log({"a\tb": 1})
    with pytest.raises(ValueError, match="`model` of type object"):
        dg.log(model=object())
    assert not file.exists()


def test_outside_of_a_step_nothing_happens(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dg.log(loss=1)
    monkeypatch.delenv("DAGMAR_METRICS")
    dg.log(loss=2, model=object())
    assert records(file) == [("log", "", {"loss": 1})]


def test_each_step_of_a_process_has_its_own_file(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.environ.update(MAGNUS_TRACK_Spam_STEP_10="hey", MAGNUS_TRACK_Spam_STEP_9="1")
    metrics.flush()
    metrics.flush()
    monkeypatch.setenv("DAGMAR_METRICS", str(second := file.with_name("second")))
    dg.log(loss=1)
    metrics.flush()
    assert records(file) == [("track", "9", {"spam": 1}), ("track", "10", {"spam": "hey"})]
    assert records(second) == [("log", "", {"loss": 1})]


def test_a_failed_write_warns_once(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DAGMAR_METRICS", "/dev/full")
    dg.log(loss=1)
    dg.log(loss=2)
    assert capsys.readouterr().err.count("dagmar: cannot record metrics") == 1


def test_threads_and_child_processes_lose_nothing(project: Project) -> None:
    program = """
        import multiprocessing, threading
        import dagmar as dg

        def work(name):
            for step in range(500):
                dg.log({name: step}, step=step)

        if __name__ == "__main__":
            work("main")
            starters = {it: multiprocessing.get_context(it).Process for it in ("fork", "spawn")}
            starters.update(one=threading.Thread, two=threading.Thread)
            workers = [start(target=work, args=(name,)) for name, start in starters.items()]
            for worker in workers:
                worker.start()
            for worker in workers:
                worker.join()
    """
    project.write("program.py", program)
    project.python("program.py", env={"DAGMAR_METRICS": str(project / "metrics")})
    written = [values for _, _, values in records(project / "metrics")]
    for name in ("main", "fork", "spawn", "one", "two"):
        assert [values[name] for values in written if name in values] == list(range(500))
