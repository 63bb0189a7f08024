"""Decides in which order a function learns about the ends of its calls.

The engine sends every attempt the same list of ends, called deliveries. A function that starts
again must see them in that order, but it may never repeat some of the calls in the list.

In a reproduction, the list starts with the order of the original run. Each end then takes its
original number and waits for its turn, until the function takes another path.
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
        #: In a reproduction, the numbers that the ends had in the original run, by key.
        self._original_numbers: dict[str, int] = {}
        self._original_keys: list[str] = []
        #: The keys of the calls that this attempt has sent, whose ends are certain to come.
        self._sent: set[str] = set()
        self._follows_original = True

    def add(self, delivery: Delivery) -> None:
        if delivery.status == "expected":
            self._original_numbers[delivery.key] = delivery.number
            self._original_keys.append(delivery.key)
            self._numbers.append(delivery.number)
            return

        is_expected = delivery.key in self._expected
        if delivery.status == "cancelled" and not is_expected:
            # An earlier attempt has cancelled the call. It runs again if this one makes it.
            return
        if delivery.key not in self._original_numbers:
            self._follows_original = False
            self._numbers.append(delivery.number)
        if is_expected and delivery.key not in self._deliveries:
            heapq.heappush(self._ready, (self.position(delivery), delivery.key))
        self._deliveries[delivery.key] = delivery

    def position(self, delivery: Delivery) -> int:
        """The number that decides when it is taken."""
        return self._original_numbers.get(delivery.key, delivery.number)

    def expect_sent(self, key: str, first_number: int) -> None:
        """Like `expect`, for a call that the engine has been asked to run.

        A recorded end below `first_number` is older than something that the function has seen. The
        engine delivers it anew, or replaces the call if its key hides other arguments.
        """
        recorded = self._deliveries.get(key)
        if recorded and recorded.number < first_number and not self._original_numbers:
            del self._deliveries[key]
        self._sent.add(key)
        self.expect(key)

    def expect(self, key: str) -> None:
        if key in self._expected:
            return
        self._expected.add(key)
        if delivery := self._deliveries.get(key):
            heapq.heappush(self._ready, (self.position(delivery), key))

    def leave_original_order(self) -> None:
        self._follows_original = False

    def has_next(self) -> bool:
        if not self._ready:
            return False
        # On another path, the call whose turn it is might wait for something that never happens.
        is_early = self._follows_original and self.would_skip_below(len(self._original_numbers))
        return not (is_early and self._original_keys[self._numbers[0]] in self._sent)

    def would_skip_below(self, end: int) -> bool:
        """Whether `take` would pass over a delivery whose number is lower than `end`."""
        next_number, _ = self._ready[0]
        return bool(self._numbers) and self._numbers[0] < min(next_number, end)

    def take(self) -> Delivery:
        """Removes the first delivery of a call that this attempt has made."""
        if self.would_skip_below(len(self._original_numbers)):
            self._follows_original = False
        number, key = heapq.heappop(self._ready)
        while self._numbers and self._numbers[0] <= number:
            self._numbers.popleft()
        return self._deliveries.pop(key)
