"""Gives each call the key by which a later attempt of its function finds it again.

Equal calls share an identity, and are told apart by their occurrence. But a function may repeat a
failed payment until it succeeds, and then fail itself. The engine withdraws the failures, so the
next attempt would pay again with the first occurrence. It is given the successful one instead.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque

from dagmar.awaiting import fingerprints
from dagmar.runtime.step_channel import Delivery

#: The second half of a key is that of its identity, so a delivery tells which calls are equal.
_HALF = 32


class CallKeys:
    def __init__(self) -> None:
        self._occurrences: Counter[str] = Counter()
        self._used: set[str] = set()
        self._recorded: set[str] = set()
        #: By identity, the calls that may have had the effect of an equal one that would run again.
        self._repetitions: defaultdict[str, deque[str]] = defaultdict(deque)

    def add_recorded(self, delivery: Delivery) -> None:
        """Must be called with the deliveries of earlier attempts, in order."""
        if delivery.status == "cancelled":
            return
        self._recorded.add(delivery.key)
        if delivery.status in ("succeeded", "unknown"):
            self._repetitions[delivery.key[_HALF:]].append(delivery.key)

    def take(self, identity: str, *, has_explicit_key: bool) -> str:
        key = self._first_unused(identity)
        if has_explicit_key and key not in self._recorded:
            # The first occurrence stays unused: if it is still running, the next call joins it.
            key = self._unused_repetition(identity) or key
        self._used.add(key)
        return key

    def _first_unused(self, identity: str) -> str:
        while True:
            digest = fingerprints.of_json([identity, self._occurrences[identity]])
            key = digest[:_HALF] + identity[_HALF:]
            if key not in self._used:
                return key
            self._occurrences[identity] += 1

    def _unused_repetition(self, identity: str) -> str | None:
        keys = self._repetitions.get(identity[_HALF:])
        while keys:
            key = keys.popleft()
            if key not in self._used:
                return key
        return None
