"""A forked step: how it takes on the state of a fresh process, and how it exits."""

from __future__ import annotations

import _signal
import gc
import os
import posix
import sys
import time

# The base of all file classes, including those written in C, without the cost of an ABC.
from _io import _IOBase
from atexit import _run_exitfuncs
from os import _exit
from types import FunctionType
from typing import TYPE_CHECKING, Any, NoReturn

from dagmar.runtime import libraries, open_files, parameters, process_title, resident, runner
from dagmar.runtime.forkserver import start_directory, traced
from dagmar.runtime.short_calls import process as short_calls

if TYPE_CHECKING:
    from dagmar.runtime.forkserver.import_guard import ImportGuard

#: The supervisor finds the processes of a step by this variable in `/proc/PID/environ`. The server
#: starts with a placeholder of zeros, which each child overwrites in memory.
_FENCE = b"DAGMAR_FENCE"
_FENCE_DIGITS = 20

#: Most messages are shorter than this, and take a single read.
_FIRST_READ_BYTES = 4 << 10


#: The file descriptors that the step inherited.
_INHERITED_FDS = [0, 1, 2]

#: Set in the flags of every class that is written in Python.
_TPFLAGS_HEAPTYPE = 1 << 9

#: The `native_code_size` of the server, and whether the server has a foreign module.
_inherited_code_size = b""
_inherits_foreign_code = False


def note_inherited_code() -> None:
    """Called in the server. A child would copy a page for each module that it looks at."""
    global _inherited_code_size, _inherits_foreign_code
    _inherited_code_size = libraries.native_code_size()
    _inherits_foreign_code = any(map(_is_foreign_module, list(sys.modules)))


def receive(fd: int) -> list[bytes]:
    """Reads a length-prefixed list of NUL-terminated strings. Exits if the peer is gone."""
    message = os.read(fd, _FIRST_READ_BYTES)
    length = 4 + int.from_bytes(message[:4], sys.byteorder)
    while len(message) < length:
        message += os.read(fd, length) or _exit(1)
    return message[4:-1].split(b"\0")


class ProcessState:
    """What a child must change in order to look like a process that was started for its step."""

    def __init__(self, environment: list[bytes], directory: str) -> None:
        requested = dict(entry.partition(b"=")[::2] for entry in environment)
        self._requested = requested
        actual = dict(os.environb)
        # Variables set by a wrapper that started Python, such as a pyenv shim, take precedence.
        self._pinned = {
            name for name in {*requested, *actual} if requested.get(name) != actual.get(name)
        }
        self._directory = os.fsencode(directory)
        self._cwd_variables = [name for name in self._pinned if actual.get(name) == self._directory]
        python_path = os.fsdecode(requested.get(b"PYTHONPATH", b""))
        self._relative_paths = _relative_paths(python_path, directory)
        self._fence_address = _fence_address()
        self._publish_fence(b"")

    def apply(self, environment: list[bytes], directory: bytes) -> None:
        """Acts as if Python had started in `directory`, with these additional variables."""
        os.chdir(directory)
        for entry in environment:
            name, _, value = entry.partition(b"=")
            if name and name not in self._pinned:
                parameters.set_variable(name, value)
                if name == b"TZ":
                    time.tzset()
        self._publish_fence(parameters.ENVIRONMENT[_FENCE])
        if directory != self._directory:
            for name in self._cwd_variables:
                parameters.set_variable(name, directory)
            if relative := self._relative_paths:
                cwd = os.fsdecode(directory)
                sys.path[:] = [_join(cwd, relative[p]) if p in relative else p for p in sys.path]

    def cold_environment(self, environment: list[bytes]) -> dict[bytes, bytes]:
        """The variables with which the supervisor would start a step that has these additions."""
        return self._requested | dict(entry.partition(b"=")[::2] for entry in environment)

    def _publish_fence(self, fence: bytes) -> None:
        memory = posix.open(b"/proc/self/mem", os.O_RDWR)
        os.pwrite(memory, fence.rjust(_FENCE_DIGITS, b"0"), self._fence_address)
        os.close(memory)


def _relative_paths(requested: str, directory: str) -> dict[str, str]:
    """The PYTHONPATH entries that depend on the working directory, by their absolute paths.

    These are the relative entries, and those inside `directory` that a shim added to `requested`.
    """
    found = {}
    for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        is_added = entry not in requested.split(os.pathsep)
        is_inside = f"{entry}/".startswith(f"{directory}/")
        path = os.path.relpath(entry, directory) if is_added and is_inside else entry
        if not os.path.isabs(path):
            found[_join(directory, path)] = path
    return found


def _join(directory: str, path: str) -> str:
    return os.path.normpath(os.path.join(directory, path))


def _fence_address() -> int:
    with open("/proc/self/environ", "rb") as file:
        offset = file.read().index(_FENCE + b"=" + b"0" * _FENCE_DIGITS) + len(_FENCE) + 1
    # This field is `env_start`.
    return process_title.own_stat_field(50) + offset


def main(
    fds: list[int], state: ProcessState, guard: ImportGuard | None, last_module: str
) -> NoReturn:
    """Runs a step and exits. `last_module` is the last module that the server imported."""
    code = run(fds, state, guard)
    if code >= 0 and has_imported_package(last_module):
        # Its native code may have exit handlers, and the import took longer than a shutdown does.
        gc.unfreeze()
        sys.exit(code)
    if has_threads():
        sys.modules["threading"]._shutdown()
    try:
        _run_exitfuncs()
    except BaseException:
        # Before Python 3.10, the last error is raised as well as printed.
        pass
    # A regular shutdown would also destroy the server's objects, which is slow.
    if not clean_up(last_module) and code >= 0:
        _full_shutdown(code)
    if code < 0:
        _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    _exit(code)


def run(fds: list[int], state: ProcessState, guard: ImportGuard | None) -> int:
    """Runs a step and returns its exit code, or the negated number of the signal that ended it.

    `fds` are its stdout and stderr, the socket for its request, and optionally the file that
    becomes its descriptor 3: a lock to hold, or the socket of a resident process.
    """
    try:
        directory, argv = _set_up(fds, state)
    except BaseException:
        # The supervisor does not know this process yet. It starts the step cold instead, which
        # reports the error.
        _exit(1)
    if guard:
        guard.begin(directory, argv)
        start_directory.update()
    if traced.tracer:
        traced.tracer.attach()
    _, *sys.argv = b"\0".join(argv).decode(*parameters.FS_CODEC).split("\0")
    try:
        if b"DAGMAR_RESIDENT" in parameters.ENVIRONMENT:
            # It moves its socket to another descriptor, so that 3 can become a file of the step.
            _INHERITED_FDS.remove(3)
            if b"DAGMAR_CONCURRENCY" in parameters.ENVIRONMENT:
                from dagmar.runtime.concurrency import process

                process.main()
            elif b"DAGMAR_SHORT_CALLS" in parameters.ENVIRONMENT:
                short_calls.main(guard.missing_variables() if guard else ())
            else:
                resident.main()
        else:
            runner.main()
    except SystemExit as exit_:
        if exit_.code is None or isinstance(exit_.code, int):
            return (exit_.code or 0) & 0xFF
        print(exit_.code, file=sys.stderr)
        return 1
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        return -_signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def _set_up(fds: list[int], state: ProcessState) -> tuple[bytes, list[bytes]]:
    """Receives the request and applies it. Returns the working directory and the command line."""
    os.setpgid(0, 0)
    stdout, stderr, socket, *further = fds
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    if further:
        _INHERITED_FDS.append(os.dup2(further[0], 3))
    argc, directory, *strings = receive(socket)
    argv = strings[: int(argc)]
    environment = strings[len(argv) :]
    state.apply(environment, directory)
    if traced.tracer:
        argv = traced.tracer.take_step(argv, state.cold_environment(environment))
    os.write(socket, os.getpid().to_bytes(4, sys.byteorder))
    # No user code may run until the supervisor confirms that it tracks this process.
    if not os.read(socket, 1):
        _exit(1)
    for fd in fds:
        os.close(fd)
    return directory, argv


def has_imported_package(last_module: str) -> bool:
    """Whether an installed package was imported after `last_module`."""
    for name in _modules_after(last_module):
        if "." not in name and libraries.is_installed(libraries.module_file(sys.modules.get(name))):
            return True
    return False


def _modules_after(last_module: str) -> list[str]:
    return list(iter(reversed(sys.modules).__next__, last_module))


def clean_up(last_module: str) -> bool:
    """Unloads the modules after `last_module` and flushes all files.

    Returns whether the process can exit without a full shutdown.
    """
    files = [obj for obj in gc.get_objects() if issubclass(type(obj), _IOBase)]
    _flush(files)
    own_modules = _modules_after(last_module)
    uses_foreign_code = _inherits_foreign_code or any(map(_is_foreign_module, own_modules))
    # This destroys the user's objects, whose finalizers may still write.
    for name in own_modules:
        del sys.modules[name]
    gc.collect()
    # Files are released only now, so that none is closed before another one that writes to it.
    files.clear()
    _flush([sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr])
    return not _needs_full_shutdown(uses_foreign_code)


def _is_foreign_module(name: str) -> bool:
    """Whether a module gives access to native code other than that of the standard library."""
    path = libraries.module_file(sys.modules.get(name))
    return name == "_ctypes" or (path.endswith(".so") and "/lib-dynload/" not in path)


def _needs_full_shutdown(uses_foreign_code: bool) -> bool:
    """Whether the step has loaded foreign code, or left writable files or objects with `__del__`.

    Such code has its own buffers and exit handlers. A cache or handler in a preloaded module can
    keep objects alive after the step's modules.
    """
    try:
        if uses_foreign_code and libraries.native_code_size() != _inherited_code_size:
            return True
        if _unfinalized():
            return True
        for fd in open_files.writable_descriptors():
            if fd not in _INHERITED_FDS and os.path.isfile(f"/proc/self/fd/{fd}"):
                return True
    except Exception:
        return True
    return False


def _full_shutdown(code: int) -> NoReturn:
    """Exits through the regular shutdown of Python and the C library."""
    # A collection orders each object after its owner.
    gc.collect()
    try:
        from ctypes import PYFUNCTYPE, py_object, pythonapi

        # Python would finalize these only after clearing the modules that they need. Unlike a
        # direct call of `__del__`, this one is not repeated. Plain files need no module.
        finalize = PYFUNCTYPE(None, py_object)(("PyObject_CallFinalizer", pythonapi))
        for obj in sorted(_unfinalized(), key=lambda obj: issubclass(type(obj), _IOBase)):
            if type(obj).__module__ != "_io":
                finalize(py_object(obj))
    finally:
        gc.unfreeze()
        sys.exit(code)


def _unfinalized() -> list[object]:
    """The objects of this child that need finalizing, except for the standard streams."""
    found = []
    for obj in gc.get_objects():
        cls = type(obj)
        if issubclass(cls, _IOBase):
            has_finalizer = open_files.is_writable(obj)
        else:
            is_python_class = cls.__flags__ & _TPFLAGS_HEAPTYPE != 0
            has_finalizer = is_python_class and type(getattr(cls, "__del__", None)) is FunctionType
        if has_finalizer and obj is not sys.stdout and obj is not sys.stderr:
            found.append(obj)
    return found


def has_threads() -> bool:
    """Whether other threads are running. Most steps do not import `threading`."""
    return "threading" in sys.modules and sys.modules["threading"].active_count() > 1


def _flush(files: list[Any]) -> None:
    for file in files:
        try:
            file.flush()
        except Exception:
            # The file is closed, or its reader is gone.
            pass
