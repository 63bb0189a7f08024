"""Work that a parent does once, so that none of its forks has to.

A fork shares the memory of its parent until one of them writes to it. The system then copies the
page, which takes some 4 µs. So a fork that does little costs as much as the pages that it writes
to: Python writes to each object that it uses, and to what it notes of code that runs.
"""

import gc
import os
import sys
from importlib.machinery import PathFinder

import dagmar
from dagmar import _ahead, _child, _compiled, _function, _seeds

try:
    import ctypes
except ImportError:
    # Python was built without it. Forks then cost a little more.
    ctypes = None

#: Python has adapted a function to its work after as many calls.
_REHEARSALS = 20


def nothing():
    """The function of the rehearsal."""


def prepare(changes, sources):
    """Prepares this process, and returns the functions to call before each fork."""
    # The rehearsal imports this module as forks import those of the project.
    _compiled.offer({**sources, **_ahead.sources({__name__: __file__})})
    _renew_finders()
    _resolve_names()
    _rehearse(changes)
    renewals = [_reseeding(), *_seeds.renewals()]
    gc.collect()
    _make_room()
    return renewals


def _renew_finders():
    """Has forks look into the folders of the project again. Finders of packages notice changes by
    themselves."""
    inside = tuple(_ahead.folders())
    for path in [path for path in sys.path_importer_cache if not path.startswith(inside)]:
        del sys.path_importer_cache[path]
    # A finder that knows nothing of its folder yet is there for the first import of each fork.
    PathFinder.find_spec("", [os.getcwd()])
    sys.path_importer_cache[os.getcwd()].invalidate_caches()


def _resolve_names():
    """Looks up the names of Dagmar that are loaded at their first use, if they are loaded."""
    for module, names in dagmar._LATER.items():
        for name in names if f"dagmar.{module}" in sys.modules else ():
            getattr(dagmar, name)


def _rehearse(changes):
    """Runs a function that does nothing, as a fork will run one."""
    arguments, path = sys.argv, sys.path[:]
    gc.freeze()
    # This one would import MLflow, and have it watch this process.
    watched = os.environ.pop("MLFLOW_DAGMAR_AUTOLOG", None)
    for _ in range(_REHEARSALS):
        sys.modules.pop(__name__)
        sys.argv = ["", f"{__name__}:nothing", ""]
        _child.rehearse(changes)
        _function.main()
        sys.argv, sys.path[:] = arguments, path
    _function.has_begun = False
    gc.unfreeze()
    if watched is not None:
        os.environ["MLFLOW_DAGMAR_AUTOLOG"] = watched


def _reseeding():
    """A function that gives the next fork other random numbers from numpy. Those of `random` have
    another state in each fork by themselves."""
    module = sys.modules.get("numpy.random")
    if module is None:
        return lambda: None
    module.seed()
    try:
        generator = module.mtrand._rand._bit_generator
        key = generator.state["state"]["key"].tobytes()
        address = generator.ctypes.state_address
        if ctypes.string_at(address, len(key)) == key:
            # As random as `seed`, which writes to eighty pages.
            return lambda: ctypes.memmove(address, os.urandom(len(key)), len(key))
    except Exception:
        # Another generator, another version of numpy, or no `ctypes`.
        pass
    return module.seed


def _make_room():
    """Takes the free memory between all that the imports have left, and lets the table of variables
    grow. Forks then find their memory in one place."""
    names = [f"DAGMAR_ROOM_{number}" for number in range(100)]
    for name in names:
        os.putenv(name, "")
    for name in names:
        os.unsetenv(name)
    if ctypes is None:
        return
    allocate = ctypes.CDLL(None).malloc
    allocate.argtypes, allocate.restype = [ctypes.c_size_t], ctypes.c_void_p
    highest = 0
    for size in [1 << power for power in range(16, 9, -1)] + list(range(504, 8, -16)):
        # A piece above all others comes from the end of the heap.
        while (piece := allocate(size) or sys.maxsize) < highest:
            pass
        highest = piece
