"""A stand-in for a shop's API. Replace it with your own source."""

import calendar
import random
from collections.abc import Iterator
from datetime import date
from typing import NamedTuple

#: On this day of the week the source returns negative amounts, which fail a test of dbt.
BAD_WEEKDAY = calendar.TUESDAY


class Order(NamedTuple):
    order_id: str
    country: str
    status: str
    amount_cents: int


def fetch_orders(day: date) -> Iterator[Order]:
    """Yield the orders of one day. Like many APIs, it returns some of them twice."""
    rng = random.Random(day.toordinal())
    for number in range(rng.randint(900, 1100)):
        sign = -1 if day.weekday() == BAD_WEEKDAY and number < 3 else 1
        order = Order(
            order_id=f"{day:%Y%m%d}-{number}",
            country=rng.choice(["de", "fr", "us"]),
            status="cancelled" if rng.random() < 0.1 else "paid",
            amount_cents=sign * rng.randint(500, 20_000),
        )
        yield order
        if rng.random() < 0.02:
            yield order
