"""The order in which a reproduced function learns about the ends of its calls."""

from __future__ import annotations

import itertools

import pytest

from dagmar.awaiting.deliveries import DeliveryQueue
from dagmar.runtime.step_channel import Delivery


def seen_order(original: str, ends: str, calls_after: dict[str, str]) -> str:
    """Each letter is a call. The function starts with the calls after the empty key."""
    queue = DeliveryQueue()
    for key in calls_after[""]:
        queue.expect_sent(key, first_number=0)
    for number, key in enumerate(original):
        queue.add(Delivery(number, key, "expected", {}))

    seen = ""
    for number, key in enumerate(ends, len(original)):
        queue.add(Delivery(number, key, "succeeded", {}))
        while queue.has_next():
            seen += queue.take().key
            for call in calls_after.get(seen[-1], ""):
                queue.expect_sent(call, first_number=0)
    return seen


def test_any_order_becomes_the_original() -> None:
    for ends in itertools.permutations("abcd"):
        assert seen_order("cadb", "".join(ends), {"": "abcd"}) == "cadb"


def test_an_end_waits_for_a_call_that_is_made_later() -> None:
    assert seen_order("acb", "bac", {"": "ab", "a": "c"}) == "acb"


@pytest.mark.parametrize(("original", "ends"), [("ab", "xb"), ("xbac", "bc")])
def test_on_another_path_nothing_waits_for_an_endless_call(original: str, ends: str) -> None:
    assert seen_order(original, ends, {"": "a" + ends}) == ends


def test_an_end_that_is_older_than_what_the_function_has_seen_is_awaited_anew() -> None:
    queue = DeliveryQueue()
    queue.add(Delivery(0, "old", "succeeded", {}))
    queue.expect_sent("old", first_number=1)
    assert not queue.has_next()

    queue.add(Delivery(2, "old", "succeeded", {}))
    assert queue.take().number == 2
