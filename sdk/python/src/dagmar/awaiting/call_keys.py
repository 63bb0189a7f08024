"""Gives each call the key by which a later attempt of its function finds it again.

Equal calls share an identity, and are told apart by their occurrence. A function may also repeat a
failed payment until it succeeds. The engine is told so, and then never runs the failed one again.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import NamedTuple

from dagmar.awaiting import fingerprints


class Occurrence(NamedTuple):
    identity: str
    key: str
    #: The key of the unsuccessful call whose effect this one tries again.
    repeats: str | None


class CallKeys:
    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        #: By identity, the unsuccessful calls that have not been repeated yet.
        self._unsuccessful: defaultdict[str, deque[Occurrence]] = defaultdict(deque)
        self._unsent: defaultdict[str, deque[Occurrence]] = defaultdict(deque)

    def take(self, identity: str) -> Occurrence:
        if unsent := self._unsent.get(identity):
            return unsent.popleft()
        key = fingerprints.of_json([identity, self._counts[identity]])
        self._counts[identity] += 1
        unsuccessful = self._unsuccessful.get(identity)
        return Occurrence(identity, key, unsuccessful.popleft().key if unsuccessful else None)

    def expect_repetition(self, call: Occurrence) -> None:
        self._unsuccessful[call.identity].append(call)

    def give_back(self, call: Occurrence) -> None:
        """Leaves the key of a call that the engine has never seen to its repetition."""
        self._unsent[call.identity].append(call)
