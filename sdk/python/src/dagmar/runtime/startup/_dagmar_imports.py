"""Makes the system calls of Python's own library show what it depends on, and nothing else.

`provenance/tracer/src/lib.rs` lists the announcements. `docs/reference/python-runtime.md` lists
what this changes in the interpreter.
"""

import _imp
import marshal
import posix
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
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

#: The tracer neither stops nor records a call with this `dir_fd`. The kernel ignores the number if
#: the path is absolute. `provenance/tracer/src/seccomp_filter.rs` has the same constant.
UNOBSERVED = 0x7FFFFFDA
#: A path is limited to 4,096 bytes, and a character has up to four.
_PATH_CHARS_MAX = 1000
#: As in the module `stat`, which is not built in.
_S_IFMT = 0o170000
_S_IFDIR = 0o040000
_S_IFREG = 0o100000
_READ_BYTES = 64 << 10

#: Reads the source of a project module. Only the SDK sets it, in the process of a function or a
#: notebook. In any other Python a module is an ordinary input.
read_project_module: "Callable[[str], bytes] | None" = None

_is_installed = False
#: The file that the latest search for a module has found, and that the tracer has thus recorded.
_last_found = ""


def announce(message: bytes) -> None:
    """Sends a message to the tracer, if there is one."""
    posix.access(b"/dev/null/dagmar/" + message, posix.F_OK)


def announce_module(real_path: str, source: bytes) -> None:
    """Tells the tracer that this source was imported from a file."""
    from hashlib import sha256

    announce(b"module/" + sha256(source).hexdigest().encode() + _encode(real_path))


def install() -> None:
    """Adapts this process, once. The first call may come before `os` is imported."""
    global _is_installed
    os = sys.modules.get("os")
    if os and not hasattr(os.makedirs, "__wrapped__"):
        _wrap_os(os)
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


# The search for a module


class FileFinder(machinery.FileFinder):  # type: ignore[misc]
    """Looks up the candidates for a module, where Python's own finder lists their directory.

    Any new file would change that listing. Both finders prefer a package to a module, and a module
    to a part of a namespace package.
    """

    def find_spec(self, fullname: str, target: "Any" = None) -> "Any":
        name = fullname.rpartition(".")[2]
        if name == "" or "/" in name or "\0" in name:
            return None
        package = machinery._path_join(self.path, name)
        modules = {name + suffix: loader for suffix, loader in self._loaders}

        namespace = None
        for entry, kind in _existing(self.path, [name, *modules]):
            if entry == name and kind == _S_IFDIR:
                spec = self._find_package(fullname, package, target)
                if spec is not None:
                    return spec
                namespace = machinery._bootstrap.ModuleSpec(fullname, None)
                namespace.submodule_search_locations = [package]
            elif entry in modules and kind == _S_IFREG:
                path = machinery._path_join(self.path, entry)
                return self._get_spec(modules[entry], fullname, path, None, target)
        return namespace

    def _get_spec(self, loader_class: "Any", fullname: str, *arguments: "Any") -> "Any":
        spec = super()._get_spec(loader_class, fullname, *arguments)
        # The project may have a module of its own with one of these names.
        if not is_library(spec.origin):
            return spec
        if _is_metadata_module(fullname):
            _wrap_after_import(spec.loader, _wrap_metadata)
        elif fullname == "pathlib":
            _wrap_after_import(spec.loader, _wrap_pathlib)
        return spec

    def _find_package(self, fullname: str, directory: str, target: "Any") -> "Any":
        modules = {"__init__" + suffix: loader for suffix, loader in self._loaders}
        for entry, kind in _existing(directory, list(modules)):
            if kind == _S_IFREG:
                path = machinery._path_join(directory, entry)
                return self._get_spec(modules[entry], fullname, path, [directory], target)
        return None


def _existing(directory: str, names: "list[str]") -> "Iterator[tuple[str, int]]":
    """Yields those of the names that exist in a directory, each with its file type.

    A stop in the tracer costs many times more than a lookup. So one announcement makes the tracer
    record all lookups up to the first that succeeds, and the lookups themselves do not stop.
    """
    global _last_found
    try:
        directory = _absolute(directory)
    except FileNotFoundError:
        # The working directory has been deleted.
        return

    is_announced = False
    for index, name in enumerate(names):
        if not is_announced:
            is_announced = _announce_search(directory, names[index:])
        path = f"{directory}/{name}"
        try:
            mode = posix.stat(path, dir_fd=UNOBSERVED if is_announced else None).st_mode
        except OSError:
            continue
        _last_found = path
        yield name, mode & _S_IFMT
        # The tracer has not looked beyond this name.
        is_announced = False


def _announce_search(directory: str, names: "list[str]") -> bool:
    """Returns False if the announcement would be too long."""
    # This is text, because the first search is for the module that defines the encodings.
    path = f"/dev/null/dagmar/search/{'/'.join(names)}/{directory}"
    if len(path) > _PATH_CHARS_MAX:
        return False
    posix.access(path, posix.F_OK)
    return True


def _absolute(path: str) -> str:
    return path if path.startswith("/") else f"{posix.getcwd()}/{path}"


# Audit events


def _audit(event: str, arguments: "tuple[Any, ...]") -> None:
    try:
        if event == "os.listdir":
            _announce_listing(sys._getframe(1), arguments[0])
        elif event == "os.mkdir":
            _announce_mkdir(sys._getframe(1), arguments[0])
    except Exception:
        # An error would fail the call. Without an announcement, the step only has more inputs.
        pass


def _announce_listing(caller: "FrameType", directory: "Any") -> None:
    """Tells the tracer if Python looks only for path files or for package metadata."""
    module = caller.f_globals["__name__"]
    function = caller.f_code.co_name
    if module == "site" and function == "addsitedir":
        subject = b"path-files"
    elif _is_metadata_module(module) and function == "children":
        # In an egg, the metadata has another name.
        if str(directory).lower().endswith(".egg"):
            return
        if not _is_inside("search_packages"):
            announce(b"all-packages")
        subject = b"packages"
    else:
        return

    # After a failed listing the announcement would apply to another one.
    if posix.access(f"{directory}/.", posix.R_OK):
        announce(subject)


def _announce_mkdir(caller: "FrameType", path: "Any") -> None:
    """Tells the tracer if `Path.mkdir` does not mind an existing directory."""
    is_pathlib = caller.f_globals["__name__"].partition(".")[0] == "pathlib"
    if is_pathlib and caller.f_code.co_name == "mkdir" and caller.f_locals["exist_ok"]:
        if not caller.f_locals["parents"]:
            # If this fails, so does the call, and the step can notice that.
            parent = _absolute(posix.fspath(path)).rpartition("/")[0]
            posix.stat(f"{parent}/", dir_fd=UNOBSERVED)
        _announce_directory(path)


# Wrappers, for calls without audit events


def _wrap_after_import(loader: "Any", wrap: "Callable[[Any], None]") -> None:
    def exec_module(module: "Any") -> None:
        type(loader).exec_module(loader, module)
        wrap(module)

    loader.exec_module = exec_module


def _wrap_os(os: "Any") -> None:
    original = os.makedirs

    # It tests the parent before its first `mkdir`, so the audit hook would be too late.
    def makedirs(name: "Any", mode: int = 0o777, exist_ok: bool = False) -> "Any":
        if exist_ok:
            _announce_directory(name)
        return original(name, mode, exist_ok)

    os.makedirs = _disguise(makedirs, original)
    for name in ("exists", "lexists", "isfile", "isdir", "islink"):
        test = _wrap_type_test(os.path, name)
        # `pickle` looks for a function in the module that has defined it.
        setattr(sys.modules[test.__module__], name, test)


def _wrap_pathlib(pathlib: "Any") -> None:
    for name in ("exists", "is_file", "is_dir", "is_symlink"):
        owner = next(base for base in pathlib.Path.__mro__ if name in vars(base))
        _wrap_type_test(owner, name)


def _wrap_type_test(owner: "Any", name: str) -> "Any":
    """Such a function calls `stat`, which would also tell the size of a file."""
    original = getattr(owner, name)

    def test(*arguments: "Any", **options: "Any") -> "Any":
        try:
            announce(b"type/" + _encode(arguments[0]))
        except Exception:
            # The call itself deals with an argument that is no path.
            pass
        return original(*arguments, **options)

    setattr(owner, name, _disguise(test, original))
    return test


def _encode(path: "Any") -> bytes:
    encoded: bytes = sys.modules["os"].fsencode(path)
    return encoded


def _announce_directory(path: "Any") -> None:
    try:
        name = sys.modules["os"].fsdecode(path)
        if name:
            announce(b"directory" + _encode(_absolute(name)))
    except Exception:
        # The call itself reports what is wrong with the path.
        pass


def _disguise(wrapper: "Any", original: "Any") -> "Any":
    """Like `functools.wraps`, which is not built in."""
    for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(wrapper, attribute, getattr(original, attribute))
    wrapper.__wrapped__ = original
    return wrapper


# Package metadata


def _is_metadata_module(name: str) -> bool:
    # Packages such as setuptools have their own copy of the backport.
    return name == "importlib.metadata" or name.rpartition(".")[2] == "importlib_metadata"


def _is_inside(function: str) -> bool:
    """Whether this thread is in a call of one of the wrappers below."""
    frame: FrameType | None = sys._getframe(1)
    while frame and not (frame.f_code.co_name == function and frame.f_globals is globals()):
        frame = frame.f_back
    return frame is not None


def _wrap_metadata(module: "Any") -> None:
    """Announces what a search is for. The module lists a directory once for all of its searches."""
    search = getattr(getattr(module, "FastPath", None), "search", None)
    if search is None or not hasattr(module, "EntryPoints"):
        # In a module of another design, each listing counts with all packages.
        return
    entry_points = module.entry_points

    def search_packages(directory: "Any", prepared: "Any") -> "Any":
        name = getattr(prepared, "name", None)
        if name:
            _announce_query("package", name)
        elif not _is_inside("collect_entry_points"):
            announce(b"all-packages")
        return search(directory, prepared)

    def collect_entry_points(**selection: "Any") -> "Any":
        found = entry_points(**selection)
        return _announce_selection(found, selection) if selection else _AllEntryPoints(found)

    module.FastPath.search = _disguise(search_packages, search)
    module.entry_points = _disguise(collect_entry_points, entry_points)


def _announce_selection(selected: "Any", selection: "dict[str, Any]") -> "Any":
    _announce_query("entry-points", selection.get("group"))
    if "group" in selection:
        for entry_point in selected:
            # A new package with the same name would hide this one.
            _announce_query("package", getattr(entry_point.dist, "_normalized_name", None))
    return selected


def _announce_query(subject: str, name: object) -> None:
    if isinstance(name, str) and name.isprintable() and len(name) < _PATH_CHARS_MAX:
        announce(f"{subject}/{name}".encode())
    else:
        announce(b"all-packages")


def _forward(method: str) -> "Any":
    """Unlike a function, a property adds no frame between a warning and its caller."""
    return property(lambda self: getattr(self, method))


class _AllEntryPoints:
    """Stands for the result of `entry_points()`, of which most callers select one group.

    Any other use depends on all packages. In a subclass, C code could make that use unnoticed.
    """

    def __init__(self, found: "Any") -> None:
        self.found = found

    def __getattribute__(self, name: str) -> "Any":
        found = object.__getattribute__(self, "found")
        if name == "select":
            return lambda **selection: _announce_selection(found.select(**selection), selection)
        if name != "__class__":
            announce(b"all-packages")
        return getattr(found, name)

    # Operators bypass `__getattribute__`.
    __add__ = _forward("__add__")
    __contains__ = _forward("__contains__")
    __delitem__ = _forward("__delitem__")
    __eq__ = _forward("__eq__")
    __getitem__ = _forward("__getitem__")
    __hash__ = _forward("__hash__")
    __iter__ = _forward("__iter__")
    __len__ = _forward("__len__")
    __or__ = _forward("__or__")
    __repr__ = _forward("__repr__")
    __reversed__ = _forward("__reversed__")
    __ror__ = _forward("__ror__")
    __setitem__ = _forward("__setitem__")


# Bytecode


def is_library(path: str) -> bool:
    """Whether a file belongs to the standard library, an installed package or the SDK."""
    is_package = "/site-packages/" in path or "/dist-packages/" in path
    return is_package or path.startswith(_LIBRARY_PREFIXES)


def read(path: str, dir_fd: "int | None" = None) -> bytes:
    """The content of a file. A file object would call `fstat`, which can stop in the tracer."""
    descriptor = posix.open(path, posix.O_RDONLY, dir_fd=dir_fd)
    try:
        return b"".join(iter(lambda: posix.read(descriptor, _READ_BYTES), b""))
    finally:
        posix.close(descriptor)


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
        cache = _absolute(machinery.cache_from_source(path))
        compiled = posix.stat(cache, dir_fd=UNOBSERVED)
        bytecode = read(cache, UNOBSERVED)
        # This lookup makes the source an input, unless the search for the module has done so.
        source = posix.stat(path, dir_fd=UNOBSERVED if path == _last_found else None)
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
        bytecode = read(_absolute(cache), UNOBSERVED)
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
