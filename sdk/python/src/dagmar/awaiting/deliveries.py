"""Decides in which order a function learns about the ends of its calls.

The engine sends every attempt the same list of ends, called deliveries. A function that starts
again must see them in that order, but it may never repeat some of the calls in the list.
"""

from __future__ import annotations

import heapq
from collections import deque

from dagmar.runtime.step_channel import Delivery


class DeliveryQueue:
    def __init__(self) -> None:
        #: The keys of the calls that this attempt has made.
        self._expected: set[str] = set()
        #: The deliveries that have not been taken, by key.
        self._deliveries: dict[str, Delivery] = {}
        #: A heap of the numbers and keys of those that are expected.
        self._ready: list[tuple[int, str]] = []
        #: The numbers that are higher than that of any taken delivery, in order.
        self._numbers: deque[int] = deque()

    def add(self, delivery: Delivery) -> None:
        is_expected = delivery.key in self._expected
        if delivery.status == "cancelled" and not is_expected:
            # An earlier attempt has cancelled the call. It runs again if this one makes it.
            return
        if is_expected and delivery.key not in self._deliveries:
            heapq.heappush(self._ready, (delivery.number, delivery.key))
        self._deliveries[delivery.key] = delivery
        self._numbers.append(delivery.number)

    def expect(self, key: str) -> None:
        if key in self._expected:
            return
        self._expected.add(key)
        if delivery := self._deliveries.get(key):
            heapq.heappush(self._ready, (delivery.number, key))

    def has_next(self) -> bool:
        return bool(self._ready)

    def would_skip_below(self, end: int) -> bool:
        """Whether `take` would pass over a delivery whose number is lower than `end`."""
        next_number, _ = self._ready[0]
        return bool(self._numbers) and self._numbers[0] < min(next_number, end)

    def take(self) -> Delivery:
        """Removes the first delivery of a call that this attempt has made."""
        number, key = heapq.heappop(self._ready)
        while self._numbers and self._numbers[0] <= number:
            self._numbers.popleft()
        return self._deliveries.pop(key)
