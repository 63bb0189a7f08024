"""Power cuts on ext4 and XFS give no wrong result, and need no manual repair."""

import hashlib
import json
import random
import shutil
import time
import zipfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from bed import KB
from bed.load import MarkedRun
from bed.power import Machine
from bed.processes import Daemon

CHAIN_STEPS = 12
#: The step of the chain that has `idempotent: false` in some of the runs.
GUARDED_STEP = 5


@pytest.fixture(params=["ext4", "xfs"])
def machine(request: pytest.FixtureRequest, scratch: Path) -> Iterator[Machine]:
    with closing(Machine(scratch, request.param)) as machine:
        yield machine


def create_project(machine: Machine, pipeline: dict) -> Path:
    project = machine.path / "project"
    shutil.rmtree(project, ignore_errors=True)
    project.mkdir()
    (project / "pipeline.yaml").write_text(json.dumps(pipeline))
    machine.sync()
    return project


def wait_closely(process: Daemon, condition) -> None:
    """Returns within milliseconds of the condition, or of the exit of the process."""
    while process.is_running() and not condition():
        time.sleep(0.002)


def chain(ledger: Path, result: Path, *, is_guarded: bool, pause: float) -> dict:
    """Each step extends the file of the one before, so any lost file changes the result."""
    steps = {"s0": {"command": "seq 20000 > 0.txt"}}
    for number in range(1, CHAIN_STEPS):
        commands = [
            f"echo {number} >> {ledger}",
            f"(cat {number - 1}.txt; echo {number}) > {number}.txt",
            f"seq 3000; sleep {pause}",
        ]
        steps[f"s{number}"] = {"needs": [f"s{number - 1}"], "command": "; ".join(commands)}

    steps["s2"]["catalog"] = {"put": ["2.txt"]}
    steps["s3"]["exclusive"] = True
    steps[f"s{GUARDED_STEP}"]["idempotent"] = not is_guarded
    steps[f"s{CHAIN_STEPS - 1}"]["command"] += f"; cp {CHAIN_STEPS - 1}.txt {result}"
    return {"steps": steps}


def test_local_runs(machine, program, scratch, scaled, report):
    cuts = 0
    while cuts < scaled(70, at_least=4):
        cuts += cut_local_run(machine, program, scratch, random.Random(cuts))
    report("cuts", cuts)


def cut_local_run(machine: Machine, program: Path, scratch: Path, rng: random.Random) -> int:
    """Cuts the power during a run, and perhaps during its `resume`. Returns the number of cuts."""
    ledger = scratch / "ledger"
    result = scratch / "result"
    ledger.write_text("")
    result.write_text("")
    is_guarded = rng.random() < 0.3
    # The slow runs last long enough for a sync in the background.
    pipeline = chain(ledger, result, is_guarded=is_guarded, pause=rng.choice([0, 0, 0.02, 0.3]))
    project = create_project(machine, pipeline)

    commands = [["run", "pipeline.yaml", "--run-id", "r"], ["resume", "r"]][: rng.randint(1, 2)]
    for command in commands:
        marks = len(ledger.read_text().split()) + rng.randrange(1, CHAIN_STEPS)
        owner = machine.start(program, *command, cwd=project)
        wait_closely(owner, lambda marks=marks: len(ledger.read_text().split()) >= marks)
        time.sleep(rng.random() / 50)
        machine.cut_power()
        owner.kill()

    def state() -> str:
        return machine.run(program, "ls", "--all", cwd=project).splitlines()[1]

    machine.run(program, "logs", "r", cwd=project)
    if "interrupted" in state():
        print(machine.attempt(program, "resume", "r", cwd=project).stderr)
    machine.run(program, "logs", "r", cwd=project)

    if is_guarded:
        assert ledger.read_text().split().count(str(GUARDED_STEP)) <= 1
    if is_guarded and "failed" in state():
        assert "must not run twice" in machine.run(program, "show", "r", cwd=project)
    else:
        assert "done" in state()
        expected = [*range(1, 20001), *range(1, CHAIN_STEPS)]
        is_right = result.read_text() == "".join(f"{number}\n" for number in expected)
        assert is_right, "the run is green, and its result is wrong"
    assert (project / ".dagmar/.gitignore").read_text() == "*\n"
    return len(commands)


def test_resume_does_not_overwrite_an_edit(machine, program, scratch):
    started = scratch / "started"
    steps = {
        "write": {"command": "echo data > out"},
        "wait": {"needs": ["write"], "command": f"if mkdir {started}; then sleep 600; fi"},
    }
    project = create_project(machine, {"steps": steps})
    owner = machine.start(program, "run", "pipeline.yaml", "--run-id", "r", cwd=project)
    wait_closely(owner, started.exists)
    machine.commit_journal()
    machine.cut_power()
    owner.kill()

    assert "interrupted" in machine.run(program, "ls", "--all", cwd=project)
    (project / "out").write_text("mine\n")
    machine.attempt(program, "resume", "r", cwd=project)
    assert (project / "out").read_text() == "mine\n"


def test_a_cache_hit_does_not_trust_a_hash_from_before_the_cut(machine, program):
    # Space that is allocated first keeps its size in a power cut, and reads as zeros.
    write = "fallocate -l 4M out; yes | dd of=out bs=1M count=4 iflag=fullblock conv=notrunc"
    steps = {"hash": {"command": "sha256sum out > sum", "cache": True}}
    project = create_project(machine, {"steps": steps})
    (project / ".gitignore").write_text("out\nsum\n")
    machine.run("sh", "-c", write, cwd=project)
    # The hash of a file is remembered only once the file is two seconds old.
    time.sleep(2.5)
    machine.run(program, "run", "pipeline.yaml", cwd=project)
    machine.run("find", ".dagmar", "sum", "-exec", "sync", "{}", "+", cwd=project)
    machine.cut_power()

    machine.run(program, "run", "pipeline.yaml", cwd=project)
    actual = hashlib.sha256((project / "out").read_bytes()).hexdigest()
    assert (project / "sum").read_text().split()[0] == actual


def build_wheel(directory: Path) -> Path:
    files = {f"parts/sub/m{number}.py": f"VALUE = {number}\n" for number in range(300)}
    info = "parts-1.0.dist-info"
    files[f"{info}/METADATA"] = "Metadata-Version: 2.1\nName: parts\nVersion: 1.0\n"
    files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in [*files, f"{info}/RECORD"])

    path = directory / "parts-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
    return path


@pytest.mark.parametrize("last_file", ["lib/*/site-packages/parts", "dagmar-python.txt"])
def test_python_environments(machine, program, scratch, last_file):
    step = {
        "python": {"requirements": [str(build_wheel(scratch))]},
        "command": "python -c 'from parts.sub.m299 import VALUE'",
    }
    project = create_project(machine, {"steps": {"use": step}})
    environments = machine.path / "home/.cache/dagmar/python"

    owner = machine.start(program, "run", "pipeline.yaml", cwd=project)
    wait_closely(owner, lambda: any(environments.glob(f"*/{last_file}")))
    machine.commit_journal()
    machine.cut_power()
    owner.kill()

    machine.run(program, "run", "pipeline.yaml", cwd=project)


@pytest.mark.bed(workers=0, coordinators=1)
def test_workers(bed, machine, scaled, report):
    worker = bed.add_worker(data=machine.path / "worker")
    worker.destroy()
    worker.command = machine.command(*worker.command)
    worker.start()

    rng = random.Random(0)
    items = 6
    cuts = scaled(30, at_least=3)
    for _ in range(cuts):
        run = MarkedRun(bed, items=items, output=100 * KB).submit()
        marks = rng.randrange(1, 2 * items)
        wait_closely(worker, lambda run=run, marks=marks: len(run.ledger.marks()) >= marks)
        machine.commit_journal()
        machine.cut_power()
        worker.kill()
        worker.start()

        worker.wait_until(lambda run=run: len(set(run.ledger.marks())) >= 2 * items, "all steps")
        run.wait()
        # A step that was running is repeated, but none may have read a damaged artifact.
        consumed = {mark for mark in run.ledger.marks() if mark.startswith("consume")}
        assert consumed == {f"consume {item} {run.sha256(item)}" for item in range(items)}
        bed.dagmar("logs", run.id)

    # The output of new steps still reaches the coordinator.
    MarkedRun(bed).submit().verify()
    report("cuts", cuts)
