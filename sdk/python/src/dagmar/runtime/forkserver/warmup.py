"""Work that the server does once so that its children dirty fewer pages."""

from __future__ import annotations

import _socket
import gc
import os
import sys
from importlib.machinery import PathFinder

import dagmar
from dagmar.runtime import libraries, parameters, relaunch, tracing
from dagmar.runtime.forkserver import child

#: The interpreter has specialized the bytecode of a function after this many calls.
_ITERATIONS = 20

_DIRECTORY = os.path.dirname(__file__)
_MODULE = "_warmup_step"
_ARGV = ["", "main.py", "function", f"{_MODULE}:double", "", "text", "twice=value"]
_REQUEST = [str(len(_ARGV)), _DIRECTORY, *_ARGV, "DAGMAR_FENCE=0"]
#: The first would import MLflow. The others may belong to a step that started this whole run.
_WITHHELD_VARIABLES = (
    "MLFLOW_DAGMAR_AUTOLOG",
    "DAGMAR_ARGUMENTS",
    "DAGMAR_LISTS",
    "DAGMAR_OUTPUT",
    "DAGMAR_PARAMETERS",
)


def prepare(state: child.ProcessState) -> None:
    """Prepares this process for forking."""
    _resolve_lazy_exports()
    # A traced step announces each name once in a process, so none may run before it.
    if not tracing.IS_TRACED:
        _run_dummy_steps(state)
    _reset_finders()
    gc.collect()
    # The server loads no module for this alone. Large packages, which leave the gaps, bring it.
    if "ctypes" in sys.modules:
        _fill_heap_gaps()


def _reset_finders() -> None:
    """Makes children rescan the project. Finders for packages detect changes themselves."""
    library_dirs = tuple(libraries.library_dirs())
    # The standard library can be an archive such as `python312.zip`. It is usually missing, which
    # takes each child long to find out.
    archive = f"python{sys.version_info.major}{sys.version_info.minor}.zip"
    archive = os.path.join(os.path.dirname(os.path.dirname(os.__file__)), archive)
    for path in list(sys.path_importer_cache):
        if path != archive and not path.startswith(library_dirs):
            del sys.path_importer_cache[path]
    # Leaves a finder with an empty cache, ready for the first import of each child.
    PathFinder.find_spec("", [os.getcwd()])
    sys.path_importer_cache[os.getcwd()].invalidate_caches()  # type: ignore[union-attr]


def _resolve_lazy_exports() -> None:
    for module, names in dagmar._LAZY_EXPORTS.items():
        if f"dagmar.{module}" in sys.modules:
            for name in names:
                getattr(dagmar, name)


def _run_dummy_steps(state: child.ProcessState) -> None:
    """Runs a step without side effects, through the same code as a child."""
    argv, search_path, directory = sys.argv, sys.path[:], os.getcwd()
    environment = dict(os.environb)
    gc.freeze()
    for name in _WITHHELD_VARIABLES:
        os.environ.pop(name, None)
    request = os.fsencode("\0".join([*_REQUEST, ""]))
    for _ in range(_ITERATIONS):
        supervisor_end, child_end = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        supervisor_end.send(len(request).to_bytes(4, sys.byteorder) + request)
        supervisor_end.send(b"1")
        last_module = next(reversed(sys.modules))
        child.run([os.dup(1), os.dup(2), child_end.detach()], state, None)
        supervisor_end.close()
        child.has_imported_package(last_module)
        child.has_threads()
        child.clean_up(last_module)
        parameters.reset()
        sys.argv, sys.path[:] = argv, search_path
    gc.unfreeze()
    os.chdir(directory)
    os.environb.pop(b"PWD")
    os.environb.pop(relaunch.CALL)
    os.environb.update(environment.items() - os.environb.items())


def _fill_heap_gaps() -> None:
    """Leaks the free chunks that the imports left, so that children allocate contiguously."""
    import ctypes

    malloc = ctypes.CDLL(None).malloc
    malloc.argtypes, malloc.restype = [ctypes.c_size_t], ctypes.c_void_p
    highest = 0
    for size in [1 << power for power in range(16, 9, -1)] + list(range(1016, 8, -16)):
        # An address above all earlier ones comes from the top of the heap.
        while (address := malloc(size) or sys.maxsize) < highest:
            pass
        highest = address
