"""The main loop of the fork server.

The supervisor is at the other end of the control socket. The protocol:

1. The server receives the environment that it was started with. It replies with a NUL byte once it
   no longer needs its initial working directory.
2. After the imports it sends one line: empty, or the reason why it cannot fork.
3. It then receives four-byte requests. A request with file descriptors asks for a fork. Any other
   is the PID of a child that has exited, and is answered with its exit status and its usage.

The server never sees parameters or secrets: each child receives them over its own socket.
"""

from __future__ import annotations

# Each native library makes forking slower, and `socket` would load three more.
import _socket as socket
import contextlib
import gc
import io
import os
import sys
from typing import NoReturn

from dagmar.runtime import preload, runner, usage
from dagmar.runtime.forkserver import child, hazards, reseed, warmup
from dagmar.runtime.forkserver.import_guard import ImportGuard, MissingModules, WatchedPath

_CONTROL_FD = 3

#: The server exits after this long without a request, unless a child is still running.
_IDLE_SECONDS = 60

#: The `oom_score_adj` of processes that the kernel kills first.
_MAX_OOM_SCORE = b"1000"

#: Space for the file descriptors of one request.
_ANCILLARY_BYTES = socket.CMSG_SPACE(16)


def main(baseline: set[str], directory: str) -> NoReturn:
    """Preloads modules and serves requests. `baseline` names the modules of a cold start."""
    preload_file, project = sys.argv[1:]
    control = socket.socket(fileno=_CONTROL_FD)
    try:
        state = child.ProcessState(child.receive(_CONTROL_FD), directory)
        if not project:
            # The working directory is then the temporary workspace of a single step.
            os.chdir(os.path.dirname(preload.PACKAGE_DIR))
        control.sendall(b"\0")
        recorded, sources = preload.read(preload_file)
        _reopen_streams()
        missing, hazard = _import_modules(recorded, preload_file)
        hazard = hazard or hazards.shared_resources(_CONTROL_FD)
        if not hazard and not project:
            hazard = hazards.captured_directory()
        # Every child has to write this file, so check now that it can.
        child.set_oom_score(state.oom_score)
    except OSError as error:
        hazard = f"the fork server cannot start: {error}"
    control.sendall(f"{hazard}\n".encode()[-500:])
    if hazard:
        os._exit(0)
    preloaded = {name for name in set(sys.modules) - baseline if "." not in name}
    guard = ImportGuard(preloaded)
    WatchedPath.install(preloaded, missing, guard.on_shadowed)
    _serve(control, state, guard, sources, preload_file)


def _reopen_streams() -> None:
    """Recreates stdout and stderr on a pipe, which is what children get.

    A stream checks only once whether it is seekable. This must precede the imports, because
    packages keep references to the streams.
    """
    pipe = os.pipe()
    for fd, name in ((1, "stdout"), (2, "stderr")):
        os.dup2(pipe[1], fd)
        old = getattr(sys, f"__{name}__")
        file = open(fd, "wb", buffering=0 if old.write_through else -1, closefd=False)  # noqa: SIM115
        getattr(file, "raw", file).name = old.name  # type: ignore[misc]
        new = io.TextIOWrapper(
            file, old.encoding, old.errors, "\n", old.line_buffering, old.write_through
        )
        new.mode = "w"  # type: ignore[misc]
        if getattr(sys, name) is old:
            setattr(sys, name, new)
            setattr(sys, f"__{name}__", new)
    for fd in pipe:
        os.close(fd)


def _import_modules(recorded: list[str], preload_file: str) -> tuple[set[str], str]:
    """Imports the recorded modules.

    Returns the modules that these imports looked for and did not find, and a hazard or "". Printing
    is a hazard, because every step would have to print the same.
    """
    # Conda's Python has no `memfd_create`.
    capture_path = f"{preload_file}-{os.getpid()}"
    capture = os.open(capture_path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(capture_path)
    for fd in (1, 2):
        os.dup2(capture, fd)
    search_path = sys.path[:]
    # Restricted, so that nothing is imported from the project.
    sys.path[:] = [*preload.library_dirs(), search_path[0]]
    missing = MissingModules()
    sys.meta_path.append(missing)
    # Tracking imports `random`, which then reseeds itself in every child.
    with reseed.track_generators() if "random" in recorded else contextlib.nullcontext():
        # File arguments need `pathlib`, and the first step may have had none.
        for name in [*recorded, "pathlib"]:
            _try_import(name)
    sys.path[:] = search_path
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not missing]
    attempted = {name.partition(".")[0] for name in recorded}
    sys.stdout.flush()
    sys.stderr.flush()
    with open(capture, "rb") as captured, open(os.devnull, "wb") as devnull:
        captured.seek(0)
        line = captured.readline(200).decode(errors="replace").strip()
        for fd in (1, 2):
            os.dup2(devnull.fileno(), fd)
    hazard = f"an import prints {line!r}" if line else hazards.configured_logging()
    return missing.names - attempted, hazard


def _try_import(name: str) -> None:
    # A step that needs the module will report the error.
    with contextlib.suppress(BaseException):
        runner.import_user_module(name)


def _serve(
    control: socket.socket,
    state: child.ProcessState,
    guard: ImportGuard,
    sources: dict[str, bytes],
    preload_file: str,
) -> NoReturn:
    """Serves requests. Children never return from here: unwinding would dirty shared pages."""
    watched = _watched_paths()
    mtimes: list[int | None] | None = _mtimes(watched)
    reseeders = warmup.prepare(state, sources)
    children = 0
    last_module = next(reversed(sys.modules))
    # Children do not need the server, so it should be killed first when memory runs out.
    child.set_oom_score(_MAX_OOM_SCORE)
    if any(map(preload.is_modified, watched)):
        # The imports may have read the old content.
        mtimes = None
    control.settimeout(_IDLE_SECONDS)
    while True:
        try:
            request, ancillary, _, _ = control.recvmsg(4, _ANCILLARY_BYTES)
        except socket.timeout:
            if children:
                continue
            _shut_down(preload_file)
        # The supervisor is gone, or the packages have changed. Running children are not affected.
        if len(request) < 4 or (ancillary and _mtimes(watched) != mtimes):
            _shut_down(preload_file)
        if not ancillary:
            _report_exit(control, int.from_bytes(request, sys.byteorder))
            children -= 1
            continue
        fds = memoryview(ancillary[0][2]).cast("i").tolist()
        for reseeder in reseeders:
            reseeder()
        gc.freeze()
        try:
            if os.fork() == 0:
                os.close(control.detach())
                child.main(fds, state, guard, last_module)
            children += 1
        except OSError:
            # The step's socket is closed below, so the supervisor starts it cold.
            pass
        for fd in fds:
            os.close(fd)


def _report_exit(control: socket.socket, pid: int) -> None:
    """Reaps a child and sends its usage. Its exit status goes first, so that it is never lost."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert status is not None
    control.sendall(bytes([status.si_code == os.CLD_EXITED, status.si_status & 0xFF]))
    control.sendall(usage.encode(os.wait4(pid, 0)[2]))


def _shut_down(preload_file: str) -> NoReturn:
    """Exits and removes the preload file, so that the next cold step records a current one."""
    try:
        os.unlink(preload_file)
    finally:
        os._exit(0)


def _watched_paths() -> list[str]:
    """The paths that change with the installed packages or the interpreter."""
    return [sys.executable, *preload.library_dirs()]


def _mtimes(paths: list[str]) -> list[int | None]:
    mtimes: list[int | None] = []
    for path in paths:
        try:
            mtimes.append(os.stat(path).st_mtime_ns)
        except OSError:
            mtimes.append(None)
    return mtimes
