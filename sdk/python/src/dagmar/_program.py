"""The program `dagmar`, which does the work: where it is, how it is called, and its errors."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import IO, Any

from dagmar._errors import Error, PipelineError

#: The variable by which users of runnable name the run that their program goes on with.
RETRIED = "RUNNABLE_RETRY_RUN_ID"


def path() -> str:
    """The program: DAGMAR_BIN, or the one of this installation, or the one in PATH."""
    chosen = os.environ.get("DAGMAR_BIN")
    if chosen:
        return chosen
    beside = os.path.join(os.path.dirname(sys.executable), "dagmar")
    found = beside if os.access(beside, os.X_OK) else shutil.which("dagmar")
    if found is None:
        raise Error("there is no program `dagmar` in PATH; install it, or name it in DAGMAR_BIN")
    return found


def environment() -> dict[str, str]:
    """The environment of the program. Its steps use the Python that runs this one."""
    given = {name: one for name, one in os.environ.items() if name not in ("VIRTUAL_ENV", RETRIED)}
    if sys.prefix != sys.base_prefix:
        return {**given, "VIRTUAL_ENV": sys.prefix}
    folder, others = os.path.dirname(sys.executable), given.get("PATH", os.defpath)
    return {**given, "PATH": os.pathsep.join([folder, others])}


@contextmanager
def file_of(text: str) -> Iterator[IO[str]]:
    """An open file that holds a text, for stdin."""
    with tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        file.write(text)
        file.seek(0)
        yield file


def follow(words: Sequence[str], text: str = "") -> Any:
    """Calls the program, shows its progress, and returns its exit code and its answer."""
    with file_of(text) as given, file_of("") as answer:
        code = _wait([path(), *words], given, answer)
        answer.seek(0)
        return read(code, answer.read())


def ask(words: Sequence[str], text: str = "") -> str:
    """Calls the program for an answer alone."""
    done = subprocess.run(
        [path(), *words], input=text, capture_output=True, encoding="utf-8", errors="replace"
    )
    if done.returncode != 0:
        try:
            problem = json.loads(done.stderr)
        except ValueError:
            kind = PipelineError if done.returncode == 2 else Error
            raise kind(done.stderr.strip()) from None
        raise _refusal(problem)
    return done.stdout


def read(code: int, text: str) -> Any:
    """The exit code and the answer of a command, unless it was refused: a run, or a file."""
    try:
        answer = json.loads(text)
    except ValueError:
        raise Error(f"`dagmar` ended with exit code {code}, and gave no answer") from None
    if "run_id" not in answer and "written" not in answer:
        raise _refusal(answer)
    return code, answer


def _wait(words: Sequence[str], given: IO[str], answer: IO[str]) -> int:
    sys.stdout.flush()
    # In a notebook, or under a test, `sys.stderr` is an object and not a file.
    has_file = sys.stderr is sys.__stderr__
    child = subprocess.Popen(
        words,
        stdin=given,
        stdout=answer,
        stderr=None if has_file else subprocess.PIPE,
        env=environment(),
        encoding="utf-8",
        errors="replace",
    )
    interrupted = False
    while True:
        try:
            for line in child.stderr or ():
                sys.stderr.write(line)
            code = child.wait()
            break
        except KeyboardInterrupt:
            # The program got the same signal, and cancels the run.
            interrupted = True
    if interrupted:
        raise KeyboardInterrupt
    return code


def _refusal(problem: Mapping[str, Any]) -> Error:
    """An error with all that is known about a problem."""
    found = [one for one in problem["details"] if isinstance(one, dict)]
    if found:
        return PipelineError("\n".join(map(_finding, found)))
    head = f"{problem['message']} [{problem['code']}]"
    return Error(
        "\n  ".join([head, *problem["details"], *(f"try: {one}" for one in problem["help"])])
    )


def _finding(finding: Mapping[str, str]) -> str:
    place = finding["place"].rpartition(":")[0]
    place += ": " if place else ""
    text = f"{place}{finding['severity']}[{finding['code']}]: {finding['message']}"
    return text + (f"\n  help: {finding['help']}" if finding["help"] else "")
