"""Cached runs print and leave the same as runs by hand (guarantee C23), and are hits when due."""

import resource
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

import rates
from checkout import Checkout, Run
from edits import README_EDIT, Edit, edits_of
from expectations import (
    EXPECTED_MISSES,
    EXPECTED_RERUNS,
    GROWS_BY_RANDOM_NAMES,
    SHARES_SIDE_FILES,
    USES_NETWORK,
    is_covered,
    varying_patterns,
)
from harness import PROGRAMS, User
from modes import PLAIN_COMMAND, TRACED_FUNCTION, Mode


class Comparison:
    """Two checkouts that get the same edits. Dagmar runs in one, and the other is run by hand."""

    def __init__(self, user: User, program: Path, mode: Mode) -> None:
        self.cached = Checkout(user, program, mode)
        self._oracle = Checkout(user, program, mode)
        self._varying = varying_patterns(program)
        self._grows = program.stem in GROWS_BY_RANDOM_NAMES
        self._printed_by_hand = ""
        self._printed_for_files: dict[frozenset[tuple[str, str]], str] = {}

    def edit(self, edit: Edit) -> None:
        edit.apply(self.cached.root)
        edit.apply(self._oracle.root)

    def git(self, *arguments: str) -> None:
        self.cached.git(*arguments)
        self._oracle.git(*arguments)

    def create_environments(self) -> None:
        self.cached.user.create_environment()
        self._oracle.user.create_environment()

    def install_package(self) -> None:
        self.cached.user.install_package()
        self._oracle.user.install_package()
        self._printed_for_files.clear()

    def delete_outputs(self) -> None:
        self.cached.delete_outputs()
        self._oracle.delete_outputs()

    def run(self) -> Run:
        run = self.cached.run_cached()
        self._run_by_hand()
        self._compare(run)
        return run

    def run_unchanged(self) -> Run:
        """As with make, a step that is up to date does not repeat, so neither does the oracle.

        Only this method makes that exception. After a change, Dagmar's claim counts for nothing.
        """
        change_times = self.cached.change_times()
        run = self.cached.run_cached()
        if run.is_up_to_date or (run.is_hit and self._grows):
            assert self.cached.change_times() == change_times, str(run)
        else:
            self._run_by_hand()
        self._compare(run)
        return run

    def result_by_hand(self) -> tuple[str, list[str]]:
        """What the latest run by hand has printed, and the names of the files after it."""
        return self._printed_by_hand, sorted(self._oracle.files())

    def _run_by_hand(self) -> None:
        # To save time, a run that changed no file is not repeated with the same files.
        change_times = self._oracle.change_times()
        files = frozenset(self._oracle.files().items())
        self._printed_by_hand = self._printed_for_files.get(files) or self._oracle.by_hand()
        if self._oracle.change_times() == change_times:
            self._printed_for_files[files] = self._printed_by_hand

    def _compare(self, run: Run) -> None:
        assert run.printed == self._printed_by_hand, str(run)
        assert self._stable_files(self.cached) == self._stable_files(self._oracle), str(run)

    def _stable_files(self, checkout: Checkout) -> dict[str, str]:
        """Of the files that vary, this says only whether there are any."""
        stable = {}
        for path, description in checkout.files().items():
            patterns = [pattern for pattern in self._varying if is_covered(path, pattern)]
            if not patterns:
                stable[path] = description
            elif description != "directory":
                stable[patterns[0]] = "has files"
        return stable


def follow_edits(comparison: Comparison, program: Path, latest: Run) -> None:
    edits = edits_of(program)
    for edit in edits:
        printed_before = latest.printed
        comparison.edit(edit)
        latest = comparison.run()
        assert latest.printed != printed_before, f"{edit} has no effect"

    # Unlike the first result, this one was made among the files of earlier runs.
    unchanged = comparison.run_unchanged()
    assert unchanged.is_hit, str(unchanged)

    for edit in edits:
        comparison.edit(edit.reverse())
    comparison.run()

    comparison.delete_outputs()
    comparison.run()


@pytest.mark.parametrize("program", PROGRAMS)
def test_cached_command(user, program, record_property):
    comparison = Comparison(user, program, PLAIN_COMMAND)
    comparison.run()
    latest = comparison.run_unchanged()
    if program.stem not in USES_NETWORK:
        record_property(rates.HIT, latest.is_hit)

    if program.stem in USES_NETWORK | EXPECTED_MISSES:
        assert latest.suggested_lines, str(latest)
        comparison.cached.paste(latest.suggested_lines)
        # The line changes the definition of the step, which therefore runs once more.
        comparison.run()
        latest = comparison.run_unchanged()
        record_property(rates.HIT_WITH_LINE, latest.is_hit)

    assert latest.is_hit, str(latest)
    follow_edits(comparison, program, latest)


@pytest.mark.heavy
@pytest.mark.parametrize("program", [program for program in PROGRAMS if not program.marks])
def test_cached_function(user, program):
    """The modules of a function count by their code, so Dagmar finds their edits by other means."""
    comparison = Comparison(user, program, TRACED_FUNCTION)
    follow_edits(comparison, program, comparison.run())


def daily_loop(comparison: Comparison, program: Path) -> dict[str, Run]:
    """Returns the runs that need no work, by what came before them."""
    code_edit, *data_edits = edits_of(program)
    comparison.run()
    updates_files = comparison.run_unchanged().is_up_to_date
    first = comparison.result_by_hand()
    runs = {}

    def come_back(name: str) -> None:
        run = comparison.run()
        # There is work to do if the program adds to a log, or does not repeat its first result.
        if not updates_files and comparison.result_by_hand() == first:
            runs[name] = run

    comparison.git("switch", "--create", "experiment")
    comparison.edit(code_edit)
    comparison.git("commit", "--all", "--message=second")
    comparison.run()
    comparison.git("switch", "main")
    come_back("branch")

    for edit in data_edits:
        comparison.edit(edit)
        comparison.run()
        comparison.edit(edit.reverse())
        come_back("parameter")

    comparison.install_package()
    runs["package"] = comparison.run_unchanged()
    comparison.edit(README_EDIT)
    runs["readme"] = comparison.run_unchanged()
    return runs


@pytest.mark.parametrize(
    "program", [program for program in PROGRAMS if program.id not in USES_NETWORK]
)
def test_daily_loop(user, program, record_property):
    comparison = Comparison(user, program, PLAIN_COMMAND)
    comparison.create_environments()
    runs = daily_loop(comparison, program)
    for run in runs.values():
        record_property(rates.NEEDLESS_RERUN, not run.is_hit)

    expected = EXPECTED_RERUNS.get(program.stem, {})
    reruns = {name: run for name, run in runs.items() if not run.is_hit}
    assert reruns.keys() <= expected.keys(), "\n".join(
        f"{name}: {run}" for name, run in reruns.items()
    )


@pytest.mark.parametrize(
    "program", [program for program in PROGRAMS if program.id in SHARES_SIDE_FILES]
)
def test_shared_side_files(user, program, record_property):
    checkout = Checkout(user, program, step_count=2)
    oracle = Checkout(user, program)
    checkout.run_cached()
    second = checkout.run_cached()
    assert len(second.suggested_lines) == 2, str(second)

    checkout.paste(second.suggested_lines)
    checkout.run_cached()
    unchanged = checkout.run_cached()
    record_property(rates.HIT_WITH_LINE, unchanged.is_hit)
    assert unchanged.is_hit, str(unchanged)
    assert unchanged.printed == 2 * oracle.by_hand()

    # The line must not hide a real input.
    for edit in edits_of(program):
        edit.apply(checkout.root)
        edit.apply(oracle.root)
        assert checkout.run_cached().printed == 2 * oracle.by_hand()


@pytest.fixture
def many_connections():
    """Fills the kernel's table of sockets, as other programs do on a busy host."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as cleanup:
        cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        server = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        for _ in range(5_000):
            cleanup.enter_context(socket.create_connection(server.getsockname()))
            cleanup.enter_context(server.accept()[0])
        yield


@pytest.mark.parametrize(
    "program", [program for program in PROGRAMS if program.id == "jupyter_kernel"]
)
def test_a_client_that_retries_does_not_starve_its_server(user, program, many_connections):
    comparison = Comparison(user, program, PLAIN_COMMAND)
    comparison.run()
    unchanged = comparison.run_unchanged()
    assert unchanged.is_hit, str(unchanged)


def test_nine_in_ten_programs_must_hit():
    assert 10 * len(EXPECTED_MISSES) <= len(PROGRAMS) - len(USES_NETWORK)
