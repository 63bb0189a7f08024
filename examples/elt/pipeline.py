"""The nightly ELT. `dagmar run -p warehouse=PATH` runs it for yesterday."""

from datetime import date, datetime

import dagmar as dg

import steps
from dbt_steps import add_models


@dg.pipeline(
    partition={"day": {"every": "day", "from": "2026-01-01", "time_zone": "Europe/Oslo"}},
    on={"schedule": "0 3 * * *"},
    max_runs=4,
    deadline="4h",
    notify=[{"on": ["failure", "recovery", "late", "missed"], "to": "team"}],
    python={"requirements": "requirements.txt"},
)
def elt(day: date, day_end: datetime, warehouse: str) -> None:
    """Loads one day of orders into DuckDB and updates the daily revenue with dbt."""
    ended = dg.wait(at=day_end, name="day_ended")
    orders = steps.extract.options(after=ended)(day)
    loaded = steps.load(warehouse, day, orders)
    models = add_models(warehouse, day, after=loaded)
    steps.export.options(after=models)(warehouse)
