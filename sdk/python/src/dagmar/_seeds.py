"""Generators of random numbers that imports have made: each fork needs numbers of its own."""

import contextlib
import gc
import sys

#: A seed of numpy that comes from the system has 128 bits. People write shorter ones.
_WRITTEN_SEED_MAX = 1 << 96

#: The instances of `random.Random` whose last seed came from the system, by their ids.
_UNSEEDED = {}


@contextlib.contextmanager
def watched():
    """Notes meanwhile which generators get no fixed seed: their state does not tell."""
    import random
    import weakref

    seed = random.Random.seed

    def noting(self, a=None, version=2):
        _UNSEEDED.pop(id(self), None)
        if a is None:
            _UNSEEDED[id(self)] = weakref.ref(self)
        seed(self, a, version)

    random.Random.seed = noting
    try:
        yield
    finally:
        random.Random.seed = seed


def renewals():
    """A function for each generator without a fixed seed, which gives it another state."""
    alive = [reference() for reference in _UNSEEDED.values()]
    found = [one.seed for one in alive if one is not None]
    kind = getattr(sys.modules.get("numpy.random"), "BitGenerator", None)
    for one in gc.get_objects() if kind else ():
        if issubclass(type(one), kind):
            seed = getattr(one._seed_seq, "entropy", None)
            if isinstance(seed, int) and seed > _WRITTEN_SEED_MAX:
                found.append(lambda one=one: setattr(one, "state", type(one)().state))
    return found
