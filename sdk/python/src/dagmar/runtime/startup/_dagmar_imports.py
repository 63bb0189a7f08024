"""Makes the system calls of an import show what it depends on, and nothing else.

`worker/tracer/src/lib.rs` lists the announcements. `docs/guides/python-steps.md` lists what this
changes in the interpreter (decision 0108).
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

#: Reads the source of a project module. Only the SDK sets it, in the process of a function or a
#: notebook. In any other Python a module is an ordinary input.
read_project_module: "Callable[[str], bytes] | None" = None

_is_installed = False


def announce(message: bytes) -> None:
    """Sends a message to the tracer, if there is one."""
    posix.access(b"/dev/null/dagmar/" + message, posix.F_OK)


def install() -> None:
    """Adapts the import system of this process, once."""
    global _is_installed
    if _is_installed:
        return
    _is_installed = True
    if getattr(sys, "pycache_prefix", None):
        # The tracer recognizes bytecode by the name `__pycache__`.
        sys.pycache_prefix, sys.dont_write_bytecode = None, True

    # A loader of our own would miss `spec_from_file_location`, and with it editable packages.
    machinery.SourceFileLoader.get_code = _get_code

    hook = FileFinder.path_hook(
        (machinery.ExtensionFileLoader, _imp.extension_suffixes()),
        (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )
    # It takes the place of Python's own hook, which is the last one with its name.
    for index in reversed(range(len(sys.path_hooks))):
        if getattr(sys.path_hooks[index], "__name__", "") == hook.__name__:
            sys.path_hooks[index] = hook
            break
    sys.path_importer_cache.clear()
    if hasattr(sys, "addaudithook"):
        sys.addaudithook(_audit)


# Directory listings


class _Entries:
    """Stands for the listing of a directory, which any new file would change."""

    def __init__(self, directory: str) -> None:
        self._prefix = directory + "/"

    def __contains__(self, name: str) -> bool:
        is_name = name != "" and "/" not in name and "\0" not in name
        return is_name and posix.access(self._prefix + name, posix.F_OK)


class FileFinder(machinery.FileFinder):  # type: ignore[misc]
    """Looks up the candidates for a module instead of listing their directory."""

    def _fill_cache(self) -> None:
        self._path_cache = _Entries(self.path or ".")


def _audit(event: str, arguments: "tuple[Any, ...]") -> None:
    if event == "os.listdir":
        try:
            _announce_listing(sys._getframe(1), arguments[0])
        except Exception:
            # An error would fail the listing. Without an announcement, all of it is an input.
            pass


def _announce_listing(caller: "FrameType", directory: "Any") -> None:
    """Tells the tracer if Python looks only for path files or for package metadata."""
    module = caller.f_globals["__name__"]
    function = caller.f_code.co_name
    # Packages such as setuptools have their own copy of the backport.
    is_metadata = module == "importlib.metadata" or module.endswith("importlib_metadata")
    if module == "site" and function == "addsitedir":
        subject = b"path-files"
    # In an egg, the metadata has another name.
    elif is_metadata and function == "children" and not str(directory).lower().endswith(".egg"):
        subject = b"packages"
    else:
        return

    # After a failed listing the announcement would apply to another one.
    if posix.access(f"{directory}/.", posix.R_OK):
        announce(subject)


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
    path = posix.fspath(loader.get_filename(fullname))
    if type(loader) is not machinery.SourceFileLoader:
        # A subclass may transform the source.
        return _checked_code(loader, path, loader.get_data(path), uses_cache=False)
    if is_library(path):
        return _library_code(path) or _checked_code(loader, path, loader.get_data(path))
    read_source = read_project_module or loader.get_data
    return _checked_code(loader, path, read_source(path))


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


def _checked_code(loader: "Any", path: str, source: bytes, uses_cache: bool = True) -> "CodeType":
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
