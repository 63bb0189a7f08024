"""The loop of a process for short calls. It speaks the protocol of `resident`."""

from __future__ import annotations

import gc
import os
import select
import sys
import time
from collections.abc import Iterable

from dagmar.runtime import calls, parameters, relaunch, resident, runner
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.short_calls.library_state import LibraryState
from dagmar.runtime.short_calls.project_state import ProjectModules, ProjectState

#: A process works for this long, or for a multiple of what its start has cost if that is longer.
#: It also waits no longer than that for its next call.
_LIFETIME_SECONDS_MIN = 1.0
_LIFETIME_FACTOR = 10


def main(preloaded_variables: Iterable[bytes] = ()) -> None:
    """`preloaded_variables` are those that the imports of the fork server have looked for."""
    program, _, target, aliases, *returns = sys.argv
    resident.take_socket()
    runner.set_up_process(aliases)
    process = _Process(target, aliases, set(preloaded_variables))
    with process.libraries:
        while process.call(returns) and (step := process.next_step()):
            if step.command_line:
                returns = resident.returns_in(step.command_line, program)


class _Process:
    def __init__(self, target: str, aliases: str, import_variables: set[bytes]) -> None:
        self._target = target
        self._aliases = aliases
        self._import_variables = import_variables
        self._pid = os.getpid()
        self._poll = select.poll()
        self._poll.register(resident.socket, select.POLLIN)
        self._surroundings = resident.Surroundings()
        self._project = ProjectModules(target)
        self.libraries = LibraryState(self._project)
        #: None until the function is imported, and if no second call may follow.
        self._project_state: ProjectState | None = None
        self._is_first_call = True
        self._start_seconds = time.process_time()
        self._busy_seconds = 0.0

    def call(self, returns: list[str]) -> bool:
        """Runs a call, and returns whether another may follow. Raises `SystemExit` if it fails."""
        description = relaunch.describe(self._target, self._aliases, returns)
        self._surroundings.change_variable(relaunch.CALL, description)
        load = self._load if self._is_first_call else None
        self._is_first_call = False

        started_at = time.monotonic()
        is_kept = False
        try:
            runner.run_step("function", self._target, returns, load)
            relaunch.wait_for_others()
            self._busy_seconds += time.monotonic() - started_at
            is_kept = self._is_within_lifetime() and self._is_as_new()
        finally:
            # The call may have forked, and this may be its child.
            if os.getpid() == self._pid:
                resident.send(resident.FINISHED if is_kept else resident.EXITING)
        return is_kept

    def next_step(self) -> resident.Step | None:
        """Waits for the next call, and takes on its variables. None if the process is to exit."""
        if not self._poll.poll(self._lifetime() * 1000) or not (step := resident.receive()):
            return None
        if self._import_variables.intersection(step.variables) or self._project.is_edited():
            resident.send(resident.DECLINED)
            return None
        for name, value in step.variables.items():
            self._surroundings.change_variable(name, value)
        self.libraries.prepare_next_call()
        return step

    def _load(self) -> None:
        started_at = time.monotonic()
        with parameters.recording_reads(self._on_variable_read):
            runner.resolve(self._target)
        self._project.end_import()
        self._surroundings.remember()
        self.libraries.end_project_import()
        # The parameters may differ for the next call.
        if not INPUTS.were_read():
            self._project_state = ProjectState.capture(self._project)

        seconds = time.monotonic() - started_at
        self._start_seconds += seconds
        self._busy_seconds -= seconds

    def _on_variable_read(self, name: bytes) -> None:
        if not self.libraries.is_importing():
            self._import_variables.add(name)

    def _lifetime(self) -> float:
        start_seconds = self._start_seconds + self.libraries.import_seconds
        return max(_LIFETIME_SECONDS_MIN, _LIFETIME_FACTOR * start_seconds)

    def _is_within_lifetime(self) -> bool:
        return self._busy_seconds - self.libraries.import_seconds < self._lifetime()

    def _is_as_new(self) -> bool:
        """Cleans up after a call, and returns whether that has left no trace of it."""
        if os.getpid() != self._pid or self._project_state is None or relaunch.has_happened():
            return False
        # An instance, or a function that is passed by value, is created for each call.
        calls.unload()
        # Before the collection, which can close a file without flushing the layers above it.
        if not self.libraries.is_unchanged():
            return False
        # The next step may need what the finalizers of young objects write.
        gc.collect(1)
        if not self._project_state.is_unchanged() or not resident.flush_streams():
            return False
        self._surroundings.restore()
        return True
