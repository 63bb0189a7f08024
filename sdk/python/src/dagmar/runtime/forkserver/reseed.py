"""Gives each child its own random numbers, also from generators that imports created."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

#: A numpy seed from the operating system has 128 bits. Handwritten seeds are shorter.
_MAX_HANDWRITTEN_SEED = 1 << 96

#: Weak references to the `random.Random` instances without a fixed seed, by ID.
_UNSEEDED: dict[int, Callable[[], Any]] = {}


@contextlib.contextmanager
def track_generators() -> Iterator[None]:
    """Records which `random.Random` instances get no fixed seed; their state does not show it."""
    import random
    import weakref

    original = random.Random.seed

    def seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        _UNSEEDED.pop(id(self), None)
        if a is None:
            _UNSEEDED[id(self)] = weakref.ref(self)
        original(self, a, version)

    random.Random.seed = seed  # type: ignore[method-assign]
    try:
        yield
    finally:
        random.Random.seed = original  # type: ignore[method-assign]


def reseeders() -> list[Callable[[], object]]:
    """The functions to call before each fork. The global generator of `random` reseeds itself."""
    numpy_random = sys.modules.get("numpy.random")
    found = [_global_numpy_reseeder(numpy_random)] if numpy_random else []
    generators = [reference() for reference in _UNSEEDED.values()]
    found += [generator.seed for generator in generators if generator is not None]
    bit_generator = getattr(numpy_random, "BitGenerator", None)
    if bit_generator is not None:
        for obj in gc.get_objects():
            if issubclass(type(obj), bit_generator):
                entropy = getattr(obj._seed_seq, "entropy", None)
                if isinstance(entropy, int) and entropy > _MAX_HANDWRITTEN_SEED:
                    found.append(partial(_reseed_bit_generator, obj))
    return found


def _reseed_bit_generator(generator: Any) -> None:
    generator.state = type(generator)().state


def _global_numpy_reseeder(numpy_random: Any) -> Callable[[], object]:
    seed: Callable[[], object] = numpy_random.seed
    seed()
    # This fails with another generator, another version of numpy, or without `ctypes`.
    with contextlib.suppress(Exception):
        import ctypes

        generator = numpy_random.mtrand._rand._bit_generator
        key = generator.state["state"]["key"].tobytes()
        address = generator.ctypes.state_address
        if ctypes.string_at(address, len(key)) == key:
            # As random as `seed`, which dirties 80 pages.
            return lambda: ctypes.memmove(address, os.urandom(len(key)), len(key))
    return seed
