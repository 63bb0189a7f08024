"""Finds and calls the `dagmar` binary, and turns its errors into exceptions."""

from __future__ import annotations

import codecs
import json
import os
import selectors
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import IO, Any, TextIO

from dagmar.errors import Error, PipelineError
from dagmar.runtime.proxy import SOCKET_VARIABLE

#: Users of runnable set this variable to retry a run instead of starting a new one.
RETRY_VARIABLE = "RUNNABLE_RETRY_RUN_ID"

#: Asks for the outline of a run log, which has only those items, calls and branches that have
#: failed. The whole log of a large map would take gigabytes as Python objects.
OUTLINE_FLAG = "--response-outline"

#: The exit code for invalid input.
_EXIT_USAGE = 2

#: Makes the binary redraw lines with a carriage return, although its output is a pipe.
_REDRAW_VARIABLE = "DAGMAR_REDRAW"

_CHUNK_BYTES = 1 << 16


def binary() -> str:
    """`DAGMAR_BIN`, or the binary next to this interpreter, or the one in `PATH`."""
    if configured := os.environ.get("DAGMAR_BIN"):
        # Commands can run in another directory.
        return os.path.abspath(configured) if os.sep in configured else configured
    sibling = os.path.join(os.path.dirname(sys.executable), "dagmar")
    found = sibling if os.access(sibling, os.X_OK) else shutil.which("dagmar")
    if found is None:
        raise Error("cannot find the `dagmar` binary in PATH; install it, or set DAGMAR_BIN")
    return found


def environment() -> dict[str, str]:
    """The environment for the binary, such that steps use the interpreter of this process."""
    removed = (RETRY_VARIABLE, SOCKET_VARIABLE)
    env = {name: value for name, value in os.environ.items() if name not in removed}
    # Variables are in the cache key, so a needless change would not share it with `dagmar run`.
    if _selects_this_interpreter(env):
        return env
    env.pop("VIRTUAL_ENV", None)
    if sys.prefix != sys.base_prefix:
        return {**env, "VIRTUAL_ENV": sys.prefix}
    path = [os.path.dirname(sys.executable), env.get("PATH", os.defpath)]
    return {**env, "PATH": os.pathsep.join(path)}


def _selects_this_interpreter(env: Mapping[str, str]) -> bool:
    active = env.get("VIRTUAL_ENV")
    path = env.get("PATH", "") if active is None else os.path.join(active, "bin")
    found = shutil.which("python3", path=path)
    if found is None or not os.path.isabs(found):
        return False
    # Virtual environments link to the same file, so the directory must match too.
    directories = os.path.dirname(found), os.path.dirname(sys.executable)
    return os.path.samefile(found, sys.executable) and os.path.samefile(*directories)


@contextmanager
def temporary_file(text: str = "") -> Iterator[IO[str]]:
    """An open temporary file that contains `text`."""
    with tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        file.write(text)
        file.seek(0)
        yield file


@contextmanager
def comparing_globals(hashes: Mapping[str, str] | None) -> Iterator[list[str]]:
    """The flags with which a command compares the globals of this process with those of steps.

    The warnings come back in a file, because in a notebook the command's stderr goes to stdout.
    """
    if not hashes:
        yield []
        return
    with tempfile.TemporaryDirectory(prefix="dagmar-") as directory:
        with open(os.path.join(directory, "globals.json"), "w", encoding="utf-8") as file:
            json.dump(hashes, file)
        yield ["--globals-dir", directory]
        warnings = os.path.join(directory, "warnings.txt")
        with suppress(FileNotFoundError), open(warnings, encoding="utf-8") as file:
            for line in file:
                print(f"warning: {line.rstrip()}", file=sys.stderr)


@dataclass(frozen=True)
class Response:
    """How a command that starts or follows a run has ended."""

    code: int
    #: The outline of a run log, or the description of an exported workflow.
    body: dict[str, Any]
    #: What the steps of an inline run have raised, by step path.
    exceptions: Mapping[str, BaseException] = field(default_factory=dict)

    @classmethod
    def parse(cls, code: int, text: str) -> Response:
        """Raises if the command has printed an error instead."""
        try:
            body = json.loads(text)
        except ValueError:
            raise Error(f"`dagmar` exited with code {code} without a response") from None
        if "run_id" not in body and "written" not in body:
            raise _exception(body)
        return cls(code, body)


@dataclass(frozen=True)
class Target:
    """Where runs are: on a cluster, or in a directory."""

    on: str = ""
    local: bool = False
    namespace: str = ""
    #: Remembered, so that a run can still be read after the program has changed its directory.
    directory: str = field(default_factory=os.getcwd)

    def command(self, args: Sequence[str]) -> list[str]:
        return [binary(), *args, *self._flags()]

    def query(self, *args: str, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
        return query([*args, *self._flags()], stdin, self.directory, env)

    def query_json(self, *args: str) -> Any:
        return json.loads(self.query(*args, "--output", "json"))

    def follow(
        self,
        args: Sequence[str],
        stdin: str = "",
        logs: bool = False,
        hashes: Mapping[str, str] | None = None,
    ) -> Response:
        """Runs a command and shows its progress, and with `logs` the output of steps.

        `hashes` are for `comparing_globals`.
        """
        with comparing_globals(hashes) as flags:
            return self._follow([*args, *flags], stdin, logs)

    def _follow(self, args: Sequence[str], stdin: str, logs: bool) -> Response:
        with temporary_file(stdin) as input_file, tempfile.NamedTemporaryFile() as response:
            flags = ["--logs", "--response-file", response.name] if logs else []
            env, progress = environment(), sys.stderr
            if "ipykernel" in sys.modules:
                # Jupyter would show the progress in red, like an error.
                env, progress = {_REDRAW_VARIABLE: "1", **env}, sys.stdout
            shares_pipe = logs and progress is sys.stdout
            sys.stdout.flush()
            process = subprocess.Popen(
                self.command([*args, "--output", "json", OUTLINE_FLAG, *flags]),
                stdin=input_file,
                stdout=_destination(sys.stdout, sys.__stdout__) if logs else response,
                stderr=subprocess.STDOUT if shares_pipe else _destination(progress, sys.__stderr__),
                cwd=self.directory,
                env=env,
            )
            code = _wait(process, progress)
            response.seek(0)
            return Response.parse(code, response.read().decode())

    def _flags(self) -> list[str]:
        flags = ["--namespace", self.namespace] if self.namespace else []
        if self.on:
            return ["--on", self.on, *flags]
        return ["--local", *flags] if self.local else flags


def query(
    args: Sequence[str],
    stdin: str = "",
    directory: str | None = None,
    env: Mapping[str, str] | None = None,
) -> str:
    """Runs a command silently and returns its stdout."""
    result = subprocess.run(
        [binary(), *args],
        input=stdin,
        capture_output=True,
        cwd=directory,
        env=env,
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
        raise cls((result.stderr or result.stdout).strip()) from None
    raise _exception(error)


def _destination(stream: TextIO, original: TextIO | None) -> int | None:
    """In a notebook or a test, a standard stream is an object that the binary cannot inherit."""
    return None if stream is original else subprocess.PIPE


def _wait(process: subprocess.Popen[bytes], progress: TextIO) -> int:
    """Forwards the output of a process as it comes, because a progress bar ends no line."""
    interrupted = False
    with process, selectors.DefaultSelector() as selector:
        for pipe, stream in ((process.stdout, sys.stdout), (process.stderr, progress)):
            if pipe is not None:
                decoder = codecs.getincrementaldecoder("utf-8")("replace")
                selector.register(pipe, selectors.EVENT_READ, (stream, decoder))
        while process.returncode is None:
            try:
                while selector.get_map():
                    for key, _ in selector.select():
                        _forward(selector, key)
                process.wait()
            except KeyboardInterrupt:
                # The binary received the same signal, and is cancelling the run.
                interrupted = True
    if interrupted:
        raise KeyboardInterrupt
    return process.returncode


def _forward(selector: selectors.BaseSelector, key: selectors.SelectorKey) -> None:
    (stream, decoder), chunk = key.data, os.read(key.fd, _CHUNK_BYTES)
    if not chunk:
        selector.unregister(key.fd)
    stream.write(decoder.decode(chunk, final=not chunk))
    stream.flush()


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
