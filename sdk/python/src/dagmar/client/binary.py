"""Finds and calls the `dagmar` binary, and turns its errors into exceptions."""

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

from dagmar.errors import Error, PipelineError

#: Users of runnable set this variable to retry a run instead of starting a new one.
RETRY_VARIABLE = "RUNNABLE_RETRY_RUN_ID"

#: The exit code for invalid input.
_EXIT_USAGE = 2


def binary() -> str:
    """`DAGMAR_BIN`, or the binary next to this interpreter, or the one in `PATH`."""
    if configured := os.environ.get("DAGMAR_BIN"):
        return configured
    sibling = os.path.join(os.path.dirname(sys.executable), "dagmar")
    found = sibling if os.access(sibling, os.X_OK) else shutil.which("dagmar")
    if found is None:
        raise Error("cannot find the `dagmar` binary in PATH; install it, or set DAGMAR_BIN")
    return found


def environment() -> dict[str, str]:
    """The environment for the binary, such that steps use the interpreter of this process."""
    env = {k: v for k, v in os.environ.items() if k not in ("VIRTUAL_ENV", RETRY_VARIABLE)}
    if sys.prefix != sys.base_prefix:
        return {**env, "VIRTUAL_ENV": sys.prefix}
    path = [os.path.dirname(sys.executable), env.get("PATH", os.defpath)]
    return {**env, "PATH": os.pathsep.join(path)}


@contextmanager
def temporary_file(text: str = "") -> Iterator[IO[str]]:
    """An open temporary file that contains `text`."""
    with tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        file.write(text)
        file.seek(0)
        yield file


def query(args: Sequence[str], stdin: str = "") -> str:
    """Runs a command silently and returns its stdout."""
    result = subprocess.run(
        [binary(), *args],
        input=stdin,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if result.returncode == 0:
        return result.stdout
    try:
        error = json.loads(result.stderr)
    except ValueError:
        cls = PipelineError if result.returncode == _EXIT_USAGE else Error
        raise cls(result.stderr.strip()) from None
    raise _exception(error)


def run_with_progress(args: Sequence[str], stdin: str = "") -> tuple[int, dict[str, Any]]:
    """Runs a command and shows its progress. Returns its exit code and its JSON response."""
    with temporary_file(stdin) as input_file, temporary_file() as output_file:
        code = _wait([binary(), *args], input_file, output_file)
        output_file.seek(0)
        return code, parse_response(code, output_file.read())


def parse_response(code: int, stdout: str) -> dict[str, Any]:
    """Parses the description of a run or an exported workflow. Raises if it is an error instead."""
    try:
        response: dict[str, Any] = json.loads(stdout)
    except ValueError:
        raise Error(f"`dagmar` exited with code {code} without a response") from None
    if "run_id" not in response and "written" not in response:
        raise _exception(response)
    return response


def _wait(command: Sequence[str], stdin: IO[str], stdout: IO[str]) -> int:
    sys.stdout.flush()
    # In a notebook or a test, `sys.stderr` is replaced with an object that has no descriptor.
    inherits_stderr = sys.stderr is sys.__stderr__
    process = subprocess.Popen(
        command,
        stdin=stdin,
        stdout=stdout,
        stderr=None if inherits_stderr else subprocess.PIPE,
        env=environment(),
        encoding="utf-8",
        errors="replace",
    )
    interrupted = False
    while True:
        try:
            for line in process.stderr or ():
                sys.stderr.write(line)
            code = process.wait()
            break
        except KeyboardInterrupt:
            # The binary received the same signal, and is cancelling the run.
            interrupted = True
    if process.stderr:
        process.stderr.close()
    if interrupted:
        raise KeyboardInterrupt
    return code


def _exception(error: Mapping[str, Any]) -> Error:
    """Converts the JSON form of an error."""
    diagnostics = [detail for detail in error["details"] if isinstance(detail, dict)]
    if diagnostics:
        return PipelineError("\n".join(map(_format_diagnostic, diagnostics)))
    headline = f"{error['message']} [{error['code']}]"
    hints = [f"try: {hint}" for hint in error["help"]]
    return Error("\n  ".join([headline, *error["details"], *hints]))


def _format_diagnostic(diagnostic: Mapping[str, str]) -> str:
    # The column refers to the generated document, so it is dropped.
    location = diagnostic["location"].rpartition(":")[0]
    text = f"{diagnostic['severity']}[{diagnostic['code']}]: {diagnostic['message']}"
    if location:
        text = f"{location}: {text}"
    return f"{text}\n  help: {diagnostic['help']}" if diagnostic["help"] else text
