"""Imports the pinned modules of a local run as they were when it started.

`standalone/src/pinned_modules.rs` writes their copies. Until one of the files has changed, this
only watches their directories, and Python imports them as usual.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# A step has these modules in the SDK's package, and its children have them under their plain names.
_imports: "Any" = __import__("_dagmar_imports", globals(), level=1 if __package__ else 0)
_machinery = _imports.machinery

_COPIES = os.environ.get("DAGMAR_PINNED_MODULES", "")
_CHILDREN_DIR = os.path.join(os.path.dirname(__file__), "children")

#: Whether a module has come from its copy, so that its file shows other lines.
has_used_copy = False
_are_loaders_redirected = False


def _read_index() -> "tuple[str, dict[str, int]]":
    """The project, and by the path of each module the ctime with which it equals its copy."""
    try:
        index = _imports.read(f"{_COPIES}/.index", _imports.UNOBSERVED)
    except OSError:
        # An executor plugin has started the step on another host.
        return "", {}
    root, *fields = os.fsdecode(index).split("\0")
    return root, {f"{root}/{name}": int(time) for name, time in zip(fields[::2], fields[1::2])}


_ROOT, _MODULES = _read_index() if _COPIES else ("", {})


def _find_directories() -> "set[str]":
    """The directories from the project down to each module."""
    found = {_ROOT}
    for path in _MODULES:
        directory = os.path.dirname(path)
        while directory not in found:
            found.add(directory)
            directory = os.path.dirname(directory)
    return found


_DIRECTORIES = _find_directories()


def install() -> None:
    """Call this before the project's modules are imported."""
    if not _MODULES:
        return
    # An edit can come at any time, such as while a slow package is imported.
    for directory in _DIRECTORIES:
        _watch(directory)
    if any(map(_has_changed, _MODULES)):
        _redirect_loaders()


def python_path_for_children() -> str:
    """The `PYTHONPATH` with which a new interpreter calls `install`; "" if it needs none."""
    if not _MODULES:
        return ""
    inherited = os.environ.get("PYTHONPATH", "")
    if not inherited or inherited.startswith(_CHILDREN_DIR):
        return inherited or _CHILDREN_DIR
    return _CHILDREN_DIR + os.pathsep + inherited


def pinned_source(real_path: str) -> "bytes | None":
    """None unless this is a pinned module."""
    if real_path not in _MODULES:
        return None
    source: bytes = _imports.read(_COPIES + real_path[len(_ROOT) :], _imports.UNOBSERVED)
    return source


def source_if_changed(path: str) -> "bytes | None":
    """The source to import in place of a file; None if the file itself is right."""
    global has_used_copy
    real_path = os.path.realpath(path)
    source = pinned_source(real_path) if _has_changed(real_path) else None
    if source is not None:
        import linecache

        # Compilers such as Triton get the source of a function from `inspect`.
        lines = [f"{line}\n" for line in _machinery.decode_source(source).split("\n")]
        linecache.cache[path] = len(source), None, lines, path
        has_used_copy = True
    return source


def _has_changed(real_path: str) -> bool:
    """The tracer does not see this test, or each step would depend on all pinned modules."""
    if real_path not in _MODULES:
        return False
    try:
        if os.stat(real_path, dir_fd=_imports.UNOBSERVED).st_ctime_ns == _MODULES[real_path]:
            return False
        current: bytes = _imports.read(real_path, _imports.UNOBSERVED)
    except OSError:
        return True
    return current != pinned_source(real_path)


def _watch(directory: str) -> None:
    """Makes the finder of a directory check a pinned module just before it is imported."""
    # The path hooks would refuse a directory that has been removed.
    finder_class = (_imports if "DAGMAR_TRACED" in os.environ else _machinery).FileFinder
    finder: Any = sys.path_importer_cache.get(directory)
    finder = finder or finder_class(directory, *_machinery._get_supported_file_loaders())
    find_on_disk = finder.find_spec

    def find_spec(fullname: str, target: "Any" = None) -> "Any":
        spec = find_on_disk(fullname, target)
        stem = f"{directory}/{fullname.rpartition('.')[2]}"
        for path in (f"{stem}/__init__.py", f"{stem}.py"):
            if _has_changed(path):
                _redirect_loaders()
                # The file may be gone, as after a checkout.
                return _machinery.spec_from_file_location(fullname, path)
        if spec is None and stem in _DIRECTORIES:
            spec = _machinery._bootstrap.ModuleSpec(fullname, None)
            spec.submodule_search_locations = [stem]
        return spec

    finder.find_spec = find_spec
    sys.path_importer_cache[directory] = finder


def _redirect_loaders() -> None:
    """A loader of our own would miss `spec_from_file_location`, and with it editable packages."""
    global _are_loaders_redirected
    if _are_loaders_redirected:
        return
    _are_loaders_redirected = True
    loader_class = _machinery.SourceFileLoader
    read_from_disk, stats_from_disk = loader_class.get_data, loader_class.path_stats

    def get_data(loader: "Any", path: str) -> "Any":
        source = source_if_changed(path)
        if source is None:
            return read_from_disk(loader, path)
        _announce(path, source)
        return source

    def path_stats(loader: "Any", path: str) -> "Any":
        if _has_changed(os.path.realpath(path)):
            # Python then uses no bytecode, which it would take for that of the edited file.
            raise OSError
        return stats_from_disk(loader, path)

    loader_class.get_data, loader_class.path_stats = get_data, path_stats


def _announce(path: str, source: bytes) -> None:
    """Tells the tracer about a module that does not count by its fingerprint."""
    _imports.announce_module(os.path.realpath(path), source)
    # Only reading the file rules a fingerprint out. No later state of it matches both versions.
    try:
        _imports.read(path)
    except OSError:
        pass
