"""Detects side effects of imports that make forking unsafe.

Each check returns a description of the hazard, or "" if there is none.
"""

from __future__ import annotations

import _signal
import atexit
import os
import sys
from importlib.machinery import PathFinder
from typing import Any

from dagmar.runtime import libraries
from dagmar.runtime.forkserver import child, start_directory, traced
from dagmar.runtime.gpus import driver

#: Devices that children can share.
_SHAREABLE_FILES = ("/dev/null", "/dev/urandom", "/dev/random")

#: Native threads that are safe across a fork. OpenBLAS and Arrow stop theirs before it.
_FORK_SAFE_THREADS = ("jemalloc_bg_thd",)

#: Audit events that remove files, and others with effects outside the process.
_REMOVAL_EVENTS = ("os.remove", "os.rmdir", "shutil.rmtree")
_EXTERNAL_EVENTS = ("os.kill", "os.rename", "os.system", "socket.connect", "subprocess.Popen")

#: The time limit for the dry run of the `atexit` handlers.
_DRY_RUN_SECONDS = 10


def configured_logging() -> str:
    """A configured root logger would turn a step's own `basicConfig` into a no-op."""
    logging = sys.modules.get("logging")
    is_configured = logging and (logging.root.handlers or logging.root.level != logging.WARNING)
    return "an import configures the root logger" if is_configured else ""


def editable_modules(names: set[str]) -> str:
    """The server would not notice an edit to a module outside of the installed packages."""
    prefixes = libraries.library_prefixes()
    for name in sorted(names):
        file = libraries.module_file(sys.modules[name])
        if os.path.isabs(file) and not file.startswith(prefixes):
            return f"`{name}` is imported from {file}, which is not in an installed package"
    return ""


def shadowed_modules(names: set[str], search_path: list[str]) -> str:
    """With its `search_path`, a step would find the project's module instead of the server's."""
    prefixes = libraries.library_prefixes()
    hazard = ""
    for name in sorted(names.difference(sys.builtin_module_names)):
        spec = PathFinder.find_spec(name, search_path)
        if spec and spec.origin and not spec.origin.startswith(prefixes):
            hazard = f"the project has a module `{name}`, which a package imports"
    for directory in set(search_path).difference(sys.path):
        # Children must not inherit its listing.
        sys.path_importer_cache.pop(directory, None)
    return hazard


def captured_directory(copy: str) -> str:
    """A package that stored a path in this copy of the project would use it in every step."""
    path_types = (str, getattr(sys.modules.get("pathlib"), "PosixPath", str))
    for name, module in list(sys.modules.items()):
        if libraries.is_installed(libraries.module_file(module)):
            for key, value in list(vars(module).items()):
                if (name, key) in start_directory.KNOWN:
                    continue
                path = f"{value}{os.sep}" if type(value) in path_types else ""
                if path.startswith(copy + os.sep) and not path.startswith(libraries.PACKAGE_DIR):
                    return f"`{name}.{key}` stores the working directory at import time"
    return ""


def shared_resources(control_fd: int) -> str:
    """Threads, processes and files that children would lack or share with each other."""
    if os.getpgrp() != os.getpid():
        return "Python runs as a child of a wrapper program"
    if driver.is_initialized():
        return "an import initializes CUDA"
    if child.has_threads():
        return "a Python thread is running after the imports"
    if not (traced.tracer and traced.tracer.is_running) and _has_children():
        return "a child process is running after the imports"
    own_fds = [control_fd, *(traced.tracer.fds if traced.tracer else ())]
    for fd in os.listdir("/proc/self/fd"):
        try:
            file = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:
            continue
        if int(fd) not in own_fds and file not in _SHAREABLE_FILES:
            return f"{file} is open after the imports"
    # This forks, so it must come first: fork-aware libraries then stop their threads.
    return _destructive_exit_handlers() or _native_threads()


def _has_children() -> bool:
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return False
    return True


def _native_threads() -> str:
    for thread in os.listdir("/proc/self/task"):
        with open(f"/proc/self/task/{thread}/comm", encoding="utf-8") as comm:
            name = comm.read().strip()
        if int(thread) != os.getpid() and name not in _FORK_SAFE_THREADS:
            return f"the native thread `{name}` is running after the imports"
    return ""


def _destructive_exit_handlers() -> str:
    """Runs the `atexit` handlers in a fork, to see whether they remove files that all steps need.

    Children cannot skip the server's handlers, because these also finish work that a step started.
    """
    pid = os.fork()
    if pid == 0:
        removed: list[str] = []
        try:
            _signal.alarm(_DRY_RUN_SECONDS)
            sys.addaudithook(lambda event, args: _audit(event, args, removed))
            atexit._run_exitfuncs()
        finally:
            os._exit(bool(removed))
    has_failed = os.waitpid(pid, 0)[1]
    return "an `atexit` handler removes files or hangs" if has_failed else ""


def _audit(event: str, args: tuple[Any, ...], removed: list[str]) -> None:
    """Blocks the side effects of the dry run, except removing temporary files, which would leak."""
    if event in _REMOVAL_EVENTS:
        # Within a tree, paths are relative to a directory descriptor.
        is_within_tree = removed and args[1:] not in ((), (-1,), (None,))
        removed.append(args[0])
        tempdir = getattr(sys.modules.get("tempfile"), "tempdir", None)
        if not is_within_tree and os.path.dirname(args[0]) != tempdir:
            raise RuntimeError(event)
    elif event in _EXTERNAL_EVENTS or (event == "open" and args[2] & os.O_ACCMODE):
        raise RuntimeError(event)
