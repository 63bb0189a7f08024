"""Makes the system calls of an import show what it depends on, and nothing else.

`worker/tracer/src/lib.rs` lists the announcements.
"""

import _imp
import _io
import marshal
import posix
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from os import stat_result
    from types import CodeType, FrameType
    from typing import Any

#: `importlib.machinery` takes its classes from here.
machinery: "Any" = sys.modules["_frozen_importlib_external"]

_LIBRARY_PREFIXES = (
    sys.base_prefix.rstrip("/") + "/lib/python",
    sys.base_prefix.rstrip("/") + "/lib64/python",
    # The SDK.
    __file__.rsplit("/", 4)[0] + "/",
)
#: The flags in the header of a bytecode file (PEP 552). Python 3.6 has none.
_HAS_FLAGS = hasattr(_imp, "source_hash")
_TIMESTAMP = b"\0\0\0\0" if _HAS_FLAGS else b""
_UNCHECKED_HASH, _CHECKED_HASH = b"\1\0\0\0", b"\3\0\0\0"


def announce(message: bytes) -> None:
    """Sends a message to the tracer, if there is one."""
    posix.access(b"/dev/null/dagmar/" + message, posix.F_OK)


def install() -> None:
    """Patches the import system of this process, once."""
    if getattr(machinery.FileFinder._fill_cache, "__module__", "") == __name__:
        return
    if getattr(sys, "pycache_prefix", None):
        # The tracer recognizes bytecode by the name `__pycache__`.
        sys.pycache_prefix, sys.dont_write_bytecode = None, True
    machinery.FileFinder._fill_cache = _fill_cache
    for finder in sys.path_importer_cache.values():
        if isinstance(finder, machinery.FileFinder):
            _fill_cache(finder)
    machinery.SourceFileLoader.get_code = _get_code
    find_spec = machinery.PathFinder.find_spec

    def find_and_patch(name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        spec = find_spec(name, path, target)
        # Packages such as setuptools have their own copy of the backport.
        if name == "importlib.metadata" or name.rpartition(".")[2] == "importlib_metadata":
            after_import(spec, _patch_metadata)
        return spec

    machinery.PathFinder.find_spec = staticmethod(find_and_patch)
    if "importlib.metadata" in sys.modules:
        _patch_metadata(sys.modules["importlib.metadata"])
    if "site" not in sys.modules and not sys.flags.no_site:
        sys.setprofile(_patch_site)


def after_import(spec: "Any", patch: "Callable[[Any], None]") -> None:
    """Calls `patch` with the module of `spec` once that has run."""
    loader = getattr(spec, "loader", None)
    # Other loaders can serve several modules.
    if isinstance(loader, (machinery.SourceFileLoader, machinery.SourcelessFileLoader)):
        execute = loader.exec_module

        def exec_module(module: "Any") -> None:
            vars(loader).pop("exec_module", None)
            execute(module)
            patch(module)

        loader.exec_module = exec_module


# Directory listings


class _Entries:
    """Stands for the listing of a directory, which any new file would change."""

    def __init__(self, directory: str) -> None:
        self._prefix = directory + "/"

    def __contains__(self, name: str) -> bool:
        is_name = name != "" and "/" not in name and "\0" not in name
        return is_name and posix.access(self._prefix + name, posix.F_OK)


def _fill_cache(finder: "Any") -> None:
    finder._path_cache = _Entries(finder.path or ".")


def _patch_metadata(module: "Any") -> None:
    search_path = getattr(module, "FastPath", None)
    if search_path is None or not hasattr(search_path, "children"):
        return
    list_children = search_path.children

    def children(self: "Any") -> "Any":
        root = str(self.root or ".")
        # After a failed listing the announcement would apply to another one. In an egg, the
        # metadata has another name.
        if not root.lower().endswith(".egg") and posix.access(root + "/.", posix.R_OK):
            announce(b"packages")
        return list_children(self)

    search_path.children = children


def _patch_site(frame: "FrameType", event: str, _: object) -> None:
    """A profiler, because `site` lists its directories before its import returns."""
    if event != "call" or frame.f_globals.get("__name__") != "site":
        return
    add_directory = frame.f_globals.get("addsitedir")
    if add_directory is None:
        return
    sys.setprofile(None)

    def addsitedir(sitedir: "Any", *args: "Any", **kwargs: "Any") -> "Any":
        if posix.access(f"{sitedir}/.", posix.R_OK):
            announce(b"path-files")
        return add_directory(sitedir, *args, **kwargs)

    frame.f_globals["addsitedir"] = addsitedir


# Bytecode


def is_library(path: str) -> bool:
    """Whether a file belongs to the standard library, an installed package or the SDK."""
    is_package = "/site-packages/" in path or "/dist-packages/" in path
    return is_package or path.startswith(_LIBRARY_PREFIXES)


def read(path: str) -> "tuple[bytes, stat_result]":
    """The content of a file, and its status after the read."""
    with _io.FileIO(path) as file:
        return file.readall(), posix.fstat(file.fileno())


def _get_code(loader: "Any", fullname: str) -> "CodeType":
    """Python trusts bytecode that has the size of its source and the same second as its mtime."""
    path = loader.get_filename(fullname)
    is_standard = type(loader) is machinery.SourceFileLoader
    code = _library_code(path) if is_standard and is_library(path) else None
    return code or checked_code(loader, path, loader.get_data(path), is_standard)


def _library_code(path: str) -> "CodeType | None":
    """The bytecode of a file, if it was compiled after the last change of that file."""
    try:
        bytecode, compiled = read(machinery.cache_from_source(path))
        source = posix.stat(path)
    except OSError:
        return None
    stamp = [
        (int(it) & 0xFFFFFFFF).to_bytes(4, "little") for it in (source.st_mtime, source.st_size)
    ]
    header = machinery.MAGIC_NUMBER + _TIMESTAMP + b"".join(stamp)
    return _load(bytecode, header, path) if source.st_mtime_ns < compiled.st_mtime_ns else None


def checked_code(loader: "Any", path: str, source: bytes, uses_cache: bool) -> "CodeType":
    """The code of exactly this source. In `__pycache__` it is identified by the source's hash."""
    compile_source: Callable[[bytes, str], CodeType] = loader.source_to_code
    if not (uses_cache and _HAS_FLAGS):
        return compile_source(source, path)
    cache, magic = machinery.cache_from_source(path), machinery.MAGIC_NUMBER
    source_hash = _imp.source_hash(int.from_bytes(magic, "little"), source)
    try:
        bytecode = read(cache)[0]
    except OSError:
        bytecode = b""
    header = magic + _CHECKED_HASH + source_hash
    code = _load(bytecode, header, path)
    code = code or _load(bytecode, magic + _UNCHECKED_HASH + source_hash, path)
    if code is None:
        code = compile_source(source, path)
        if not sys.dont_write_bytecode:
            loader._cache_bytecode(path, cache, header + marshal.dumps(code))
    return code


def _load(bytecode: bytes, header: bytes, path: str) -> "CodeType | None":
    if not bytecode.startswith(header):
        return None
    try:
        code: CodeType = marshal.loads(memoryview(bytecode)[len(header) :])
        _imp._fix_co_filename(code, path)  # type: ignore[attr-defined]
    except (EOFError, TypeError, ValueError):
        return None
    return code
