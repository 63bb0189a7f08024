"""Gives each child its own random numbers, also from generators that imports created."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

#: A numpy seed from the operating system has 128 bits. Handwritten seeds are shorter.
_MAX_HANDWRITTEN_SEED = 1 << 96
#: The same for torch, whose own seeds have 64 bits.
_MAX_HANDWRITTEN_TORCH_SEED = 1 << 40

#: Weak references to the `random.Random` instances without a fixed seed, by ID.
_UNSEEDED: dict[int, Callable[[], Any]] = {}


@contextlib.contextmanager
def track_generators() -> Iterator[None]:
    """Records which `random.Random` instances get no fixed seed; their state does not show it."""
    import random
    import weakref

    # Leaves a spare value in the global generator, which seeding discards. See `fixed_seed`.
    random.gauss(0, 1)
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


def fixed_seed() -> str:
    """A hazard if a tracked import has seeded a global generator: reseeding would undo that."""
    *_, spare_value = sys.modules["random"].getstate()
    if spare_value is None:
        return "an import seeds `random`"

    numpy_random = sys.modules.get("numpy.random")
    if numpy_random and numpy_random.mtrand._rand._bit_generator._seed_seq is None:
        return "an import seeds NumPy"

    torch = sys.modules.get("torch")
    if torch and torch.initial_seed() < _MAX_HANDWRITTEN_TORCH_SEED:
        return "an import seeds torch"
    return ""


def reseeders() -> list[Callable[[], object]]:
    """The functions to call before each fork. The global generator of `random` reseeds itself."""
    found: list[Callable[[], object]] = []
    if torch := sys.modules.get("torch"):
        # The generators of GPUs are created later, with seeds of their own.
        found.append(torch.default_generator.seed)
    if numpy_random := sys.modules.get("numpy.random"):
        # This drops its seed sequence, so that the search below does not find it again.
        numpy_random.seed()
        found.append(numpy_random.seed)

    generators = [reference() for reference in _UNSEEDED.values()]
    found += [generator.seed for generator in generators if generator is not None]
    if symbols := sys.modules.get("sympy.core.symbol"):
        found.append(partial(_renumber_dummies, symbols.Dummy))
    bit_generator = getattr(numpy_random, "BitGenerator", None)
    if bit_generator is not None:
        for obj in gc.get_objects():
            if issubclass(type(obj), bit_generator):
                entropy = getattr(obj._seed_seq, "entropy", None)
                if isinstance(entropy, int) and entropy > _MAX_HANDWRITTEN_SEED:
                    found.append(partial(_reseed_bit_generator, obj))
    return found


def _renumber_dummies(dummy: Any) -> None:
    """SymPy, which torch imports, draws this to tell apart the symbols of different processes."""
    dummy._base_dummy_index = dummy._prng.randint(10**6, 9 * 10**6)


def _reseed_bit_generator(generator: Any) -> None:
    generator.state = type(generator)().state
