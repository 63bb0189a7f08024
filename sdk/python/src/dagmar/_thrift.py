"""Work that a parent does once, so that none of its forks has to.

A fork shares the memory of its parent until one of them writes to it. The system then copies the
page, which takes some 4 µs. So a fork that does little costs as much as the pages that it writes
to: Python writes to each object that it uses, and to what it notes of code that runs.
"""

import _socket
import gc
import os
import sys
from importlib.machinery import PathFinder
from types import SimpleNamespace

import dagmar
from dagmar import _ahead, _child, _compiled, _function, _parameters, _seeds

try:
    import ctypes
except ImportError:
    # Python was built without it. Forks then cost a little more.
    ctypes = None

#: Python has adapted a function to its work after as many calls.
_REHEARSALS = 10

#: The module of the rehearsal, which lies in no folder of the search path, and its orders.
_MODULE = "_rehearsal"
_HERE = os.path.dirname(__file__)
_ORDERS = ["5", _HERE, "", "_main.py", f"{_MODULE}:double", "", "twice=json", "DAGMAR_FENCE=0"]


def prepare(changes, sources):
    """Prepares this process, and returns the functions to call before each fork."""
    _compiled.offer({**sources, **_ahead.sources({_MODULE: f"{_HERE}/{_MODULE}.py"})})
    _resolve_names()
    # Most steps import further modules in the usual way.
    _rehearse(changes)
    _function.import_module = _compiled.Shortcut().import_module
    _rehearse(changes)
    _renew_finders()
    renewals = [*_reseeding(), *_seeds.renewals()]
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
    """Runs a function without effects, as a fork will run one."""
    arguments, path, directory = sys.argv, sys.path[:], os.getcwd()
    environment = dict(os.environb)
    gc.freeze()
    # The first would import MLflow. The others can be those of a step around this whole run.
    for name in ("MLFLOW_DAGMAR_AUTOLOG", "DAGMAR_OUTPUT", "DAGMAR_PARAMETERS", "DAGMAR_LISTS"):
        os.environ.pop(name, None)
    orders = os.fsencode("\0".join([*_ORDERS, ""]))
    for _ in range(_REHEARSALS):
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        ours.send(len(orders).to_bytes(4, sys.byteorder) + orders)
        ours.send(b"1")
        last = next(reversed(sys.modules))
        _child.run([os.dup(1), os.dup(2), theirs.detach()], changes, SimpleNamespace())
        ours.close()
        _child.has_threads()
        _child.clean_up(last)
        _parameters.forget()
        sys.argv, sys.path[:] = arguments, path
    _function.has_begun = False
    gc.unfreeze()
    os.chdir(directory)
    os.environb.pop(b"PWD")
    os.environb.update(environment.items() - os.environb.items())


def _reseeding():
    """Functions that give the next fork other random numbers from numpy. Those of `random` have
    another state in each fork by themselves."""
    module = sys.modules.get("numpy.random")
    if module is None:
        return []
    module.seed()
    try:
        generator = module.mtrand._rand._bit_generator
        key = generator.state["state"]["key"].tobytes()
        address = generator.ctypes.state_address
        if ctypes.string_at(address, len(key)) == key:
            # As random as `seed`, which writes to eighty pages.
            return [lambda: ctypes.memmove(address, os.urandom(len(key)), len(key))]
    except Exception:
        # Another generator, another version of numpy, or no `ctypes`.
        pass
    return [module.seed]


def _make_room():
    """Takes the free memory between all that the imports have left. Forks then find their memory
    in one place."""
    if ctypes is None:
        return
    allocate = ctypes.CDLL(None).malloc
    allocate.argtypes, allocate.restype = [ctypes.c_size_t], ctypes.c_void_p
    highest = 0
    for size in [1 << power for power in range(16, 9, -1)] + list(range(1016, 8, -16)):
        # A piece above all others comes from the end of the heap.
        while (piece := allocate(size) or sys.maxsize) < highest:
            pass
        highest = piece
