"""Lets a function start `sys.argv[0]` again, as Lightning does for each further device.

Such a process makes the same call. Like the other ranks of a step with `nodes`, it gives no result.
"""

from __future__ import annotations

import json
import os
import sys
from io import FileIO

from dagmar.errors import StepError
from dagmar.runtime import attempt, parameters
from dagmar.runtime.parameters import ENVIRONMENT

#: The `sys.argv[0]` of a step.
PROGRAM = os.path.join(os.path.dirname(__file__), "relaunch_main.py")
#: Describes the running call to that program.
CALL = b"DAGMAR_CALL"

_OF_FIRST_PROCESS = (
    b"DAGMAR_OUTPUT",
    b"DAGMAR_METRICS",
    b"DAGMAR_ADDED_WORK",
    b"DAGMAR_ENVIRONMENT_REPORT",
)
#: Each further process holds a shared lock on this file until its function has ended. It adds a
#: line with its name when it starts, and the same line again if it succeeds.
_LOCK_FILE = "relaunched"


def describe(target: str, aliases: str, words: list[str], arguments: bytes | None = None) -> bytes:
    """The value of `CALL`. A resident process gives the `arguments`, since it has no variable."""
    text = None if arguments is None else arguments.decode()
    return json.dumps([target, aliases, words, os.getcwd(), text]).encode()


def has_happened() -> bool:
    return os.access(attempt.private_directory(_LOCK_FILE), os.F_OK)


def wait_for_others() -> None:
    """The end of the step would kill them, although they may still be writing files."""
    if has_happened():
        import fcntl

        with FileIO(attempt.private_directory(_LOCK_FILE), "a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)


def check_others() -> None:
    """Waits for the others, since the result may have their files. Raises if one has failed."""
    if attempt.is_relaunched or not has_happened():
        return
    wait_for_others()
    with FileIO(attempt.private_directory(_LOCK_FILE)) as lock:
        names = lock.read().decode().splitlines()
    if failed := [name for name in names if names.count(name) == 1]:
        raise StepError(
            f"the function has returned, but it failed or was killed in {' and '.join(failed)},"
            " which it started as `sys.argv[0]`; look for that error earlier in the step's log"
        )


def main() -> None:
    import fcntl

    from dagmar.runtime import runner, step_channel

    if CALL not in ENVIRONMENT or step_channel.can_call():
        sys.exit(
            "dagmar: this step cannot start `sys.argv[0]` again, as Lightning does for several"
            " devices. Do that in a `@dg.task` without `concurrency`, in a run that is not inline,"
            " and give the new process a copy of `os.environ`"
        )
    target, aliases, words, directory, arguments = json.loads(ENVIRONMENT[CALL])
    os.chdir(directory)
    if arguments is not None:
        parameters.INPUTS.provide(arguments)
    for name in _OF_FIRST_PROCESS:
        parameters.unset_variable(name)
    parameters.set_variable(b"DAGMAR_IGNORE_RESULT", b"1")
    attempt.is_relaunched = True

    rank = os.environ.get("LOCAL_RANK")
    line = f"process {os.getpid()}{f' (local rank {rank})' if rank else ''}\n".encode()
    os.makedirs(attempt.private_directory(""), exist_ok=True)
    with FileIO(attempt.private_directory(_LOCK_FILE), "a+") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        lock.write(line)
        try:
            # The launcher may have added arguments, such as those for Hydra.
            added = sys.argv[1:]
            runner.set_up_process(aliases)
            sys.argv += added
            runner.run_step("function", target, words)
            lock.write(line)
        except SystemExit as exit_:
            if not exit_.code:
                lock.write(line)
            raise
        finally:
            # Closing would not do: the workers of a data loader have inherited the file.
            fcntl.flock(lock, fcntl.LOCK_UN)
