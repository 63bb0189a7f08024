"""The main loop of the fork server.

The supervisor is at the other end of the control socket. The protocol:

1. The server receives the environment that it was started with.
2. After the imports it sends one line: empty, or the reason why it cannot fork.
3. It then receives four-byte requests. A request with file descriptors asks for a fork. Any other
   is the PID of a child that has exited, and is answered with its exit status and its usage.

The server never sees parameters or secrets: each child receives them over its own socket.
"""

from __future__ import annotations

# Each native library makes forking slower, and `socket` would load three more.
import _socket as socket
import gc
import io
import os
import resource
import sys
import time
from typing import NoReturn

from dagmar.runtime import libraries, usage
from dagmar.runtime.forkserver import child, hazards, imports, packages, reseed, restart, traced
from dagmar.runtime.forkserver.import_guard import ImportGuard
from dagmar.runtime.forkserver.preload import discard_output, preload

_CONTROL_FD = 3

#: The server exits after this long without a request, unless a child is still running.
_IDLE_SECONDS = 300

#: How often the server checks whether somebody has edited a module of a package.
_MODULE_CHECK_SECONDS = 1

#: Space for the file descriptors of one request.
_ANCILLARY_BYTES = socket.CMSG_SPACE(16)


def main(baseline: set[str], directory: str) -> NoReturn:
    """Preloads modules and serves requests. `baseline` names the modules of a cold start."""
    _, project, working_dir, *modules = sys.argv[1:]
    is_copy = not project
    if is_copy:
        project = directory.removesuffix(os.sep + os.path.normpath(working_dir))

    traced.begin(working_dir)
    _forget_own_imports(baseline)
    installed = _installed_names()
    control = socket.socket(fileno=_CONTROL_FD)
    copy = project if is_copy else ""
    guard, hazard = None, ""
    try:
        environment, found = restart.take_state() or (child.receive(_CONTROL_FD), None)
        state = child.ProcessState(environment, directory)
        _reopen_streams()
        discard_output()
        if found:
            # Leaving out the import may not have helped, for example if it has started a process.
            hazard = _check_process(copy)
        elif modules:
            found, hazard = _scan(modules[0], modules[1:], project)
        if found and not hazard:
            # Like a step, the imports get no arguments.
            sys.argv = [modules[0]]
            guard, hazard = _preload(found, environment, copy, baseline)
        if traced.tracer:
            hazard = hazard or traced.tracer.end_imports(copy)
        hazard = hazard or _check_process(copy)
        if is_copy:
            # The copy belongs to a single step.
            os.chdir(os.path.dirname(libraries.PACKAGE_DIR))
    except OSError as error:
        hazard = f"the fork server cannot start: {error}"
    control.sendall(hazard.encode(errors="replace")[:500] + b"\n")
    if hazard:
        os._exit(0)
    _serve(control, state, guard, installed)


def _forget_own_imports(baseline: set[str]) -> None:
    """Unlists the modules that only the server needs: the project may have some of their names."""
    for name in set(sys.modules).difference(baseline, sys.builtin_module_names):
        if not name.startswith("dagmar."):
            del sys.modules[name]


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


def _scan(module: str, warm: list[str], project: str) -> tuple[imports.Imports | None, str]:
    """Returns what to import, or else a hazard."""
    listed = (*packages.PACKAGES, *packages.STANDARD_MODULES, *warm)
    found = imports.find(module, listed, project) if module else imports.Imports()
    if found is None:
        return None, f"the fork server cannot find the module `{module}`"
    found.warm_modules = warm
    return found, ""


def _preload(
    found: imports.Imports, environment: list[bytes], copy: str, baseline: set[str]
) -> tuple[ImportGuard | None, str]:
    """Returns the guard for the children, or else a hazard. Restarts if an import is left out."""
    preloaded = preload(found, baseline, lambda: _check_process(copy))
    if not found.is_current():
        # An import may have missed a file such as `matplotlibrc`, if the step was cancelled.
        return None, "its code has changed during the imports of the fork server"
    if preloaded is None:
        restart.execute(environment, found, _CONTROL_FD)
    return ImportGuard(found, preloaded), ""


def _check_process(copy: str) -> str:
    """Returns a hazard or "". `copy` is the project, if each step has its own."""
    return hazards.shared_resources(_CONTROL_FD) or (copy and hazards.captured_directory(copy))


def _serve(
    control: socket.socket,
    state: child.ProcessState,
    guard: ImportGuard | None,
    installed: set[str],
) -> NoReturn:
    """Serves requests. `installed` are the `_installed_names` from before the imports.

    Children never return from here: unwinding would dirty shared pages.
    """
    installation = _Installation(installed)
    reseeders = reseed.reseeders()
    _forget_project_listings()
    gc.collect()
    child.note_inherited_code()
    children = 0
    last_module = next(reversed(sys.modules))
    control.settimeout(_IDLE_SECONDS)

    while True:
        try:
            request, ancillary, _, _ = control.recvmsg(4, _ANCILLARY_BYTES)
        except socket.timeout:
            if children:
                continue
            os._exit(0)
        # The supervisor is gone, or the packages have changed. Running children are not affected.
        if len(request) < 4 or (ancillary and installation.has_changed()):
            os._exit(0)
        if not ancillary:
            _report_exit(control, int.from_bytes(request, sys.byteorder))
            children -= 1
            continue

        fds = memoryview(ancillary[0][2]).cast("i").tolist()
        for reseeder in reseeders:
            reseeder()
        gc.freeze()
        try:
            is_child = os.fork() == 0
            children += 1
        except OSError:
            # The step's socket is closed below, so the supervisor starts it cold.
            is_child = False
        if is_child:
            control.close()
            child.main(fds, state, guard, last_module)
        for fd in fds:
            os.close(fd)


def _forget_project_listings() -> None:
    """Makes children rescan the project. Finders for packages detect changes themselves."""
    library_dirs = tuple(libraries.library_dirs())
    for path in list(sys.path_importer_cache):
        if not path.startswith(library_dirs):
            del sys.path_importer_cache[path]


def _report_exit(control: socket.socket, pid: int) -> None:
    """Reaps a child and sends its usage. Its exit status goes first, so that it is never lost."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert status is not None
    control.sendall(bytes([status.si_code == os.CLD_EXITED, status.si_status & 0xFF]))

    # `wait4` imports this module, which must not stay listed for later children.
    is_preloaded = "resource" in sys.modules
    sys.modules.setdefault("resource", resource)
    control.sendall(usage.encode(os.wait4(pid, 0)[2]))
    if not is_preloaded:
        del sys.modules["resource"]


def _installed_names() -> set[str]:
    """They include the versions of packages. Unlike an mtime, they do not change by importing."""
    names = set()
    for directory in filter(os.path.isdir, libraries.library_dirs()):
        names.update(os.listdir(directory))
    return names - {"__pycache__"}


class _Installation:
    """The interpreter and the packages that the server has loaded."""

    def __init__(self, names_before_imports: set[str]) -> None:
        # These change with every installation or removal.
        self._roots = [sys.executable, *libraries.library_dirs()]
        self._root_mtimes = _mtimes(self._roots)
        files = map(libraries.module_file, list(sys.modules.values()))
        self._modules = list(filter(libraries.is_installed, files))
        self._module_mtimes = _mtimes(self._modules)
        self._next_module_check = 0.0
        self._has_changed_during_imports = _installed_names() != names_before_imports

    def has_changed(self) -> bool:
        if self._has_changed_during_imports or _mtimes(self._roots) != self._root_mtimes:
            return True
        if time.monotonic() < self._next_module_check:
            return False
        self._next_module_check = time.monotonic() + _MODULE_CHECK_SECONDS
        return _mtimes(self._modules) != self._module_mtimes


def _mtimes(paths: list[str]) -> list[int | None]:
    mtimes: list[int | None] = []
    for path in paths:
        try:
            mtimes.append(os.stat(path).st_mtime_ns)
        except OSError:
            mtimes.append(None)
    return mtimes
