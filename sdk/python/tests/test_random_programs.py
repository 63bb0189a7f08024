"""Through failures, edits, cancels, timeouts and kills, random programs give the result and the
effects of the plain program, or an error that names the flag to pass.

DAGMAR_PROGRAM_SEEDS is the number of local seeds, starting at DAGMAR_FIRST_SEED.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import signal
import subprocess
from collections import Counter
from collections.abc import Callable
from unittest import mock

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until
from random_programs import REACHED_BY, UNREACHABLE, PlainRun, Program

FIRST_SEED = int(os.environ.get("DAGMAR_FIRST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("DAGMAR_PROGRAM_SEEDS", "5")))
ALWAYS = 99
STEP_FLAG = r"--step '?(?!NAME)([\w.\[\]]*[\w\]])"

WORLD = """
    import atexit, json, signal
    from pathlib import Path

    ROOT = Path({root!r})
    DATA = {data!r}

    def effect(*words):
        line = " ".join(map(str, words))
        faults = json.loads((ROOT / "faults").read_text())
        if line == faults["hold"] and not (ROOT / "held").exists():
            (ROOT / "held").touch()
            while True:
                signal.pause()
        effects = (ROOT / "effects").read_text().splitlines()
        if effects.count(line + " failed") < faults["errors"].get(line, 0):
            line += " failed"
        with open(ROOT / "effects", "a") as file:
            file.write(line + "\\n")
        if line.endswith("failed"):
            atexit.register(print, "shutting down\\n" * {lines_at_exit})
            raise FloatingPointError(line)
        return words[-1]
"""


class History:
    """One run and its retries. Each round edits the program, runs it with faults, and checks it."""

    def __init__(self, seed: int, project: Project, world: Project, cluster: str = "") -> None:
        self.rng = random.Random(seed)
        self.program = Program(self.rng)
        self.project = project
        self.world = world
        self.cluster = cluster
        self.worker = self.start_worker() if cluster else None
        #: The effects of all earlier rounds, and the plain run of the last one.
        self.done: list[str] = []
        self.previous: PlainRun | None = None
        #: Gathers with a fault. Their other calls may or may not finish.
        self.racing: set[str] = set()
        self.charges: set[str] = set()
        self.was_edited = False
        self.may_refuse = False
        self.kept_successful = False

        # Steps on a cluster do not share the project's directory.
        data = str(world.root) if cluster else "."
        lines = self.rng.choice([0, 0, 25])
        project.write(
            "world.py", WORLD.format(root=str(world.root), data=data, lines_at_exit=lines)
        )
        (world / "plain").mkdir()
        print(f"seed {seed}, {self.program.numbers}\n{self.program}")

    def play(self) -> None:
        for _ in range(self.rng.randint(1, 3)):
            self.round(has_faults=True)
        self.round(has_faults=False)

    def round(self, has_faults: bool) -> None:
        print("\n--- round")
        edited = self.edit() if self.previous else None
        # A retry keeps the answers of a poll, so it may give up once more before it starts afresh.
        gave_up = self.previous is not None and self.previous.gave_up and not self.previous.result
        errors, event, hold = self.choose_faults(has_faults and not gave_up)
        print(f"errors: {errors}; {event or 'no event'} at {hold!r}")

        self.program.options.pop("timeout", None)
        if event == "timeout":
            self.program.options["timeout"] = "10s"
        for name, text in self.program.files().items():
            self.project.write(name, text)
        self.world.write("faults", json.dumps({"errors": errors, "hold": hold}))
        self.world.write("effects")
        (self.world / "held").unlink(missing_ok=True)

        flags = self.run_or_retry(event)
        effects = self.world.read("effects").splitlines()
        stop = "" if event == "kill" else hold
        plain = self.plain(errors, stop)
        has_charged = any(it.startswith("charge") for it in self.done + effects)
        if has_charged and not stop and "cannot replay" in self.world.read("output"):
            # A further attempt would have to replay the charge, which a handler may have undone.
            assert plain.made_calls_in_handlers, "the function has no reason to fail for good"
            with mock.patch.dict(self.program.options, retry=1):
                plain = self.plain(errors)
        print(f"effects: {effects}\n  plain: {plain.effects}")

        assert self.result() == plain.result, "the result differs"
        if not gave_up:
            self.check_effects(effects, plain, edited, flags)
        self.check_reservations_and_charges(effects, flags)
        self.done += effects
        self.previous = plain
        self.may_refuse |= plain.made_calls_in_handlers or plain.gave_up

    def edit(self) -> str | None:
        name = self.rng.choice([*REACHED_BY, *UNREACHABLE, None, None])
        if name:
            self.program.numbers[name] += 1
            self.was_edited |= name in REACHED_BY
            print(f"edit: {name}")
        return name

    def plain(self, errors: dict[str, int], stop: str = "") -> PlainRun:
        return PlainRun(self.program, self.world / "plain", errors, stop)

    def choose_faults(self, has_faults: bool) -> tuple[dict[str, int], str, str]:
        errors = {}
        if self.previous and self.previous.main_has_returned:
            # A retry may keep the function with the failures that it has handled, so they persist.
            *attempt, _report = self.previous.last_attempt
            failed = [it.removesuffix(" failed") for it in attempt if it.endswith("failed")]
            errors = {it: ALWAYS for it in failed if it not in attempt}
        if not has_faults:
            return errors, "", ""

        def choose_effect(excluded: tuple[str, ...]) -> str:
            # Only an effect that has never happened cannot be kept, and so must meet its fault.
            old = {it.removesuffix(" failed") for it in self.done if it.startswith("poll")}
            old.update(self.done, errors)
            excluded += tuple(f"trial {name} " for name in self.racing)
            new = [it for it in self.plain(errors).effects if it not in old]
            new = [it for it in new if not it.endswith("failed") and not it.startswith(excluded)]
            line = self.rng.choice(new) if new else ""
            if line.startswith("trial"):
                self.racing.add(line.split()[1])
            return line

        event = self.rng.choice(["", "", "", "cancel", "cancel", "kill", "kill", "timeout"])
        for _ in range(self.rng.randint(0, 1) if event else self.rng.randint(1, 2)):
            if line := choose_effect(("load",)):
                errors[line] = self.rng.choice([1, 2, ALWAYS])
        # Nobody knows whether an interrupted charge has happened.
        hold = choose_effect(("load", "report", "charge")) if event else ""
        return errors, event if hold else "", hold

    def run_or_retry(self, event: str) -> list[str]:
        """Does what the errors say, like a user. Returns the flags that this took."""
        if not self.previous:
            self.execute(["run", "flow.py", "--run-id", "r"], event)
            return []

        flags: list[str] = []
        while True:
            code, output = self.execute(["retry", "r", *flags], event)
            advice = re.search(f"{STEP_FLAG}.*", output)
            has_run = self.world.read("effects") or (self.world / "held").exists()
            if code == 0 or not advice or has_run or "none of its steps has changed" in output:
                return flags

            has_charged = any(it.startswith("charge") for it in self.done)
            assert self.may_refuse or has_charged, "the retry has no reason to refuse"
            steps = re.findall(STEP_FLAG, advice[0])
            assert steps[0] not in flags, "the flag that the error names does not help"
            may_keep = "--keep-successful" in output and not self.was_edited and not flags
            if may_keep and self.rng.random() < 0.3:
                flags = ["--keep-successful"]
                self.kept_successful = True
            else:
                flags = [it for it in flags if it != "--keep-successful"]
                flags += [it for step in steps for it in ("--step", step)]

    def execute(self, command: list[str], event: str) -> tuple[int, str]:
        """Runs a command, and lets `event` happen once a task is held."""
        process = self.project.start(*command, log=str(self.world / "output"))
        held = self.world / "held"
        wait_until("it ends or is held", lambda: held.exists() or process.poll() is not None)
        if held.exists() and event == "cancel":
            self.project.dagmar("cancel", "r")
        elif held.exists() and event == "kill" and self.worker:
            self.worker.send_signal(signal.SIGINT)
            self.worker.wait(TIMEOUT_SECONDS)
            self.worker = self.start_worker()
        elif held.exists() and event == "kill":
            process.kill()
            self.project.wait_until_idle()
            print(f"$ dagmar {' '.join(command)}\n{self.world.read('output')}(killed)")
            return self.execute(["resume", "r"], "")

        code = process.wait(TIMEOUT_SECONDS)
        output = self.world.read("output")
        print(f"$ dagmar {' '.join(command)}\n{output}(exit code {code})")
        if "TIME_LIMIT" in output and not held.exists():
            pytest.skip("the machine is so slow that the function timed out early")
        return code, output

    def start_worker(self) -> subprocess.Popen[str]:
        user = str(os.geteuid())
        return self.world.start(
            "worker", "--join", self.cluster, "--task-user", user, "--data", "w"
        )

    def result(self) -> object:
        run = self.project.run_log()
        return run["parameters"]["report"] if run["status"] == "SUCCESS" else None

    def check_effects(
        self, effects: list[str], plain: PlainRun, edited: str | None, flags: list[str]
    ) -> None:
        actual, expected = self.comparable(effects), self.comparable(plain.effects)
        remaining = iter(expected)
        assert all(it in remaining for it in actual), "an effect is extra, or out of order"
        kept = Counter(expected) - Counter(actual)
        assert not kept - Counter(self.done), "an effect is missing"
        if not self.previous or "--step" in flags:
            return

        # All calls are kept up to the first one that had failed, differs, or reaches the edit.
        reached = REACHED_BY.get(edited or "", set())
        if self.racing and "trial" in reached:
            # The first call that reaches the edit may be one that is not compared.
            return
        for old, new in zip(self.comparable(self.previous.last_attempt), expected):
            if old != new or old.endswith("failed") or old.split()[0] in reached:
                break
            assert old in kept, "a finished call was repeated"

    def comparable(self, effects: list[str]) -> list[str]:
        """Sorts the effects of each gather, and leaves out those that race with a fault."""
        result = []
        for (task, name), group in itertools.groupby(effects, lambda it: it.split()[:2]):
            if task != "trial":
                result += list(group)
            elif name not in self.racing:
                result += sorted(group)
        return result

    def check_reservations_and_charges(self, effects: list[str], flags: list[str]) -> None:
        if "--step" in flags:
            self.charges.clear()
        for index, line in enumerate(effects):
            task, name = line.split()[:2]
            if line == f"charge {name}":
                assert name not in self.charges, "a charge was repeated"
                self.charges.add(name)
            if task == "ship" and not self.kept_successful:
                related = [f"reserve {name}", f"ship {name}", f"release {name}"]
                last = [it for it in self.done + effects[:index] if it in related][-2:]
                assert last != [f"reserve {name}", f"release {name}"], "its reservation was undone"


@pytest.mark.parametrize("seed", SEEDS)
def test_locally(seed: int, project: Project, make_project: Callable[[str], Project]) -> None:
    History(seed, project, make_project("world")).play()


@pytest.mark.parametrize("seed", SEEDS[::5])
def test_on_a_cluster(
    seed: int,
    project: Project,
    make_project: Callable[[str], Project],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = make_project("world")
    address = world.start_coordinator()
    monkeypatch.setenv("DAGMAR_ADDR", address)
    monkeypatch.setenv("DAGMAR_TOKEN_FILE", str(world / "c/token"))
    History(seed, project, world, address).play()
