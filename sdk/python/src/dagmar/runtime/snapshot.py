"""Imports project modules as they were when the run was submitted (decision 0062).

A step that runs in place asks its worker about each module that has changed since. So that the
worker can tell an edit from generated code, the step also reports which modules it writes, and
when it first starts a program.

A traced step announces the source that it imports, whether it has a snapshot or not.
"""

from __future__ import annotations

import builtins
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import update_wrapper
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, FrameType
from typing import Any, BinaryIO

from dagmar.runtime import data, tracing
from dagmar.runtime.parameters import ENVIRONMENT, FS_CODEC
from dagmar.runtime.startup._dagmar_imports import after_import, checked_code, is_library, read

_NANOSECONDS = 1_000_000_000
#: How much a file system that stores whole seconds may cut off a timestamp.
_TRUNCATION_NS = 2 * _NANOSECONDS

#: The source of each imported project module, by its `__file__`.
SOURCES: dict[str, bytes] = {}
#: The paths whose replacement the step's output has mentioned.
_MENTIONED: set[str] = set()

#: The canonical path of the project, ending in a slash. Empty if the step has no snapshot.
_project = ""
#: A file that last changed before this time is as in the snapshot.
_threshold_ns = 0
_is_installed = False
_has_started_program = False


def activate() -> None:
    """Imports from the snapshot from now on, if the step has one."""
    global _project, _threshold_ns
    if value := ENVIRONMENT.get(b"DAGMAR_SNAPSHOT"):
        threshold, _, project = value.decode(*FS_CODEC).partition(":")
        _threshold_ns, _project = int(threshold), project.rstrip("/") + "/"
    if (_project or tracing.IS_TRACED) and not _is_installed:
        install()


def end_step() -> None:
    """The next step of a resident process reports its own programs."""
    global _has_started_program
    _has_started_program = False


def install() -> None:
    """Installs the hooks, which have no effect before `activate`."""
    global _is_installed
    _is_installed = True
    _hook_imports()
    _hook_writes()
    for name, patch in _PATCHES.items():
        if name in sys.modules:
            patch(sys.modules[name])


def is_recent(changed_ns: int) -> bool:
    """Whether a file with this ctime may differ from the snapshot."""
    truncation = 0 if changed_ns % _NANOSECONDS else _TRUNCATION_NS
    return changed_ns + truncation >= _threshold_ns and _project != ""


def replacement(path: str) -> bytes | None:
    """The snapshot's source of a changed module; None if the one on disk counts."""

    def receive(_: object, file: BinaryIO | None) -> bytes | None:
        if file is None:
            _mention(path, "uses the new version, which an untraced step may have generated")
            return None
        return file.read()

    real_path = os.path.realpath(path)
    is_in_snapshot = _project and real_path.startswith(_project)
    sources = _ask("module", real_path, receive) if is_in_snapshot else []
    return sources[0] if sources else None


def has_changed_sources() -> bool:
    """Whether the text of an imported module may differ from its file."""
    return any(map(_has_changed, SOURCES))


def _has_changed(path: str) -> bool:
    try:
        return is_recent(os.stat(path).st_ctime_ns)
    except OSError:
        return True


def _ask(
    subject: str, path: str | None, receive: data.Receiver = lambda reply, _: reply
) -> list[Any]:
    encoded = None if path is None else list(os.fsencode(path))
    try:
        return data.request_once({subject: encoded}, path or "", receive)
    except data.FetchError as error:
        print(f"dagmar: {error}; using the file on disk", file=sys.stderr)
        return []


# Importing


def _hook_imports() -> None:
    get_code, find_spec = SourceFileLoader.get_code, PathFinder.find_spec

    def get_submitted_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
        path = loader.get_filename(fullname)
        is_watched = (_project or tracing.IS_TRACED) and not is_library(path)
        code = _submitted_code(loader, path) if is_watched else None
        return code or get_code(loader, fullname)

    def find_submitted_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = find_spec(name, path, target)
        if name in _PATCHES:
            after_import(spec, _PATCHES[name])
        # A deleted package often leaves its directory, which looks like a namespace package.
        if _project and (spec is None or not spec.has_location):
            return _find_deleted(name, sys.path if path is None else path, spec)
        return spec

    SourceFileLoader.get_code = get_submitted_code  # type: ignore[assignment]
    PathFinder.find_spec = staticmethod(find_submitted_spec)  # type: ignore[assignment]


def _submitted_code(loader: SourceFileLoader, path: str) -> CodeType | None:
    """The code of a module; None if the loader should load it as usual."""
    if tracing.IS_TRACED:
        tracing.ignore_next_call()
    try:
        on_disk, status = read(path)
    except OSError:
        on_disk, source = None, replacement(path)
    else:
        source = replacement(path) if is_recent(status.st_ctime_ns) else None
    source = on_disk if source is None else source
    if source is None:
        return None
    if tracing.IS_TRACED:
        tracing.module(os.path.realpath(path), source)
    SOURCES[path] = source
    if "linecache" in sys.modules:
        getattr(sys.modules["linecache"], "cache", {}).pop(path, None)
    if source != on_disk:
        _mention(path, "uses the submitted version")
        return checked_code(loader, path, source, uses_cache=False)
    # A subclass may transform the source, and keep the result elsewhere.
    is_standard = type(loader) is SourceFileLoader
    return checked_code(loader, path, source, uses_cache=True) if is_standard else None


def _mention(path: str, consequence: str) -> None:
    if path not in _MENTIONED:
        _MENTIONED.add(path)
        # One write, so that the step's own output cannot come before the newline.
        print(
            f"dagmar: {path.removeprefix(_project)} has changed since the run was submitted;"
            f" this step {consequence}\n",
            end="",
            file=sys.stderr,
        )


def _find_deleted(name: str, directories: Any, found: ModuleSpec | None) -> ModuleSpec | None:
    """The module that the snapshot has under this name, or else `found`."""
    tail = name.rpartition(".")[2]
    if not tail.isidentifier() or (found and found.submodule_search_locations is None):
        return found
    for directory in directories:
        if not isinstance(directory, str):
            continue
        stem = os.path.abspath(os.path.join(directory, tail))
        if not stem.startswith(_project) or is_library(stem):
            continue
        if not _has_changed(stem if found else os.path.dirname(stem)):
            continue
        for reply in _ask("deleted_module", os.path.realpath(stem)):
            if reply["path"] is not None:
                return _spec_for(name, stem, data.path_in(reply).endswith("/__init__.py"))
            if found is None:
                found = ModuleSpec(name, None, is_package=True)
                found.submodule_search_locations = [stem]
    return found


def _spec_for(name: str, stem: str, is_package: bool) -> ModuleSpec:
    path = f"{stem}/__init__.py" if is_package else f"{stem}.py"
    spec = ModuleSpec(name, SourceFileLoader(name, path), origin=path)
    spec.submodule_search_locations = [stem] if is_package else None
    spec.has_location = True
    return spec


def _patch_linecache(linecache: Any) -> None:
    """Makes tracebacks and `inspect` show the imported text."""
    update_cache = getattr(linecache, "updatecache", None)
    if update_cache is None:
        return

    def updatecache(filename: str, module_globals: Any = None) -> Any:
        if filename not in SOURCES:
            return update_cache(filename, module_globals)
        from importlib.util import decode_source

        text = decode_source(SOURCES[filename])
        lines = io.StringIO(text.removesuffix("\n") + "\n").readlines()
        # An entry without an mtime is never compared with the file.
        linecache.cache[filename] = len(text), None, lines, filename
        return lines

    get_lines = linecache.getlines

    def getlines(filename: str, module_globals: Any = None) -> Any:
        # Reading the file makes its bytes count. A warning quotes a line only in the step's log.
        if filename in SOURCES and not _is_in_warning(sys._getframe(1)):
            with suppress(OSError):
                read(filename)
        return get_lines(filename, module_globals)

    linecache.updatecache = updatecache
    if tracing.IS_TRACED:
        linecache.getlines = getlines


def _is_in_warning(getline: FrameType) -> bool:
    caller = getline.f_back
    return caller is not None and caller.f_code.co_name == "_formatwarnmsg_impl"


# Reporting writes


class _Observed:
    """A built-in function whose calls are reported first.

    An audit hook would be simpler, but it doubles the time of code that calls `id`, such as
    `copy.deepcopy`. Like the original, and unlike a plain function, this does not become a method.
    """

    def __init__(self, module: Any, name: str, report: Callable[..., None]) -> None:
        self._function, self._report, self._name = getattr(module, name), report, name
        update_wrapper(self, self._function)
        self.__module__ = module.__name__
        setattr(module, name, self)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if _project:
            try:
                self._report(*args, **kwargs)
            except (OSError, TypeError, ValueError):
                # The function itself rejects invalid arguments.
                pass
        try:
            return self._function(*args, **kwargs)
        except BaseException as error:
            # Hides this frame.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    # For sets such as `os.supports_dir_fd`.
    def __eq__(self, other: object) -> bool:
        return other is self or other is self._function

    def __hash__(self) -> int:
        return hash(self._function)

    def __repr__(self) -> str:
        return repr(self._function)

    def __reduce__(self) -> str:
        return self._name


def _hook_writes() -> None:
    builtins.open = _Observed(io, "open", _on_open)
    _Observed(os, "open", _on_os_open)
    for name in ("remove", "unlink"):
        _Observed(os, name, _on_remove)
    for name in ("rename", "replace"):
        _Observed(os, name, _on_rename)
    for name in ("system", "execv", "execve", "posix_spawn", "posix_spawnp"):
        if hasattr(os, name):
            _Observed(os, name, _on_program)


def _patch_subprocess(subprocess: Any) -> None:
    execute_child = getattr(getattr(subprocess, "Popen", None), "_execute_child", None)
    if execute_child is None:
        return

    def report_and_execute(*args: Any, **kwargs: Any) -> Any:
        _on_program()
        return execute_child(*args, **kwargs)

    subprocess.Popen._execute_child = report_and_execute


def _on_open(file: Any, mode: str = "r", *_: object, **__: object) -> None:
    if "r" not in mode or "+" in mode:
        _report_source(file, None)


def _on_os_open(path: Any, flags: int, *_: int, dir_fd: int | None = None, **__: int) -> None:
    if flags & os.O_ACCMODE:
        _report_source(path, dir_fd)


def _on_remove(path: Any, *, dir_fd: int | None = None) -> None:
    _report_source(path, dir_fd)


def _on_rename(
    src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None
) -> None:
    is_directory = os.access(os.fsencode(src) + b"/", os.F_OK, dir_fd=src_dir_fd)
    report = _report if is_directory else _report_source
    report(src, src_dir_fd)
    report(dst, dst_dir_fd)


def _on_program(*_: object, **__: object) -> None:
    global _has_started_program
    if _project and not _has_started_program:
        _ask("write", None)
        _has_started_program = True


def _report_source(path: Any, dir_fd: int | None) -> None:
    if not isinstance(path, int) and os.fsdecode(path).endswith(".py"):
        _report(path, dir_fd)


def _report(path: Any, dir_fd: int | None) -> None:
    directory = os.getcwd() if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    absolute = os.path.join(directory, os.fsdecode(path))
    if not is_library(absolute):
        _ask("write", absolute)


#: Applied when these modules are imported, which many steps never do.
_PATCHES = {"linecache": _patch_linecache, "subprocess": _patch_subprocess}
