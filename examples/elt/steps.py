"""The steps of the nightly ELT. Each is idempotent, so any day can be retried or backfilled."""

import csv
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path

import dagmar as dg
import duckdb

from source import Order, fetch_orders

OUT = Path("out")

#: DuckDB admits one process, and its file is on one machine. A database server would take a `pool`.
IN_WAREHOUSE = {"mutex": "warehouse", "requires": {"warehouse": "duckdb"}}


@contextmanager
def transaction(warehouse: str, day: date | None = None) -> Iterator[duckdb.DuckDBPyConnection]:
    """Commit all statements or none. SQL reads the day with `getvariable('day')`."""
    if not Path(warehouse).is_absolute():
        # On a cluster, a relative path would be deleted with the step's workspace.
        raise ValueError(f"the warehouse must be an absolute path, found {warehouse}")
    with duckdb.connect(warehouse) as db:
        db.execute("SET VARIABLE day = ?", [day])
        db.begin()
        yield db
        db.commit()


def sql(name: str) -> str:
    return Path("sql", f"{name}.sql").read_text()


@dg.task(retry={"max_attempts": 4, "backoff": "30s"}, timeout="10m")
def extract(day: date) -> dg.File:
    """Download the day's orders."""
    orders = list(fetch_orders(day))
    dg.log(orders=len(orders))
    path = dg.scratch("orders.csv")
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(Order._fields)
        writer.writerows(orders)
    return dg.File(path)


# The retries wait for other programs that have the warehouse open.
@dg.task(retry={"max_attempts": 3, "backoff": "10s"}, **IN_WAREHOUSE)
def load(warehouse: str, day: date, orders: dg.File) -> None:
    """Replace the day's partition of the raw table."""
    with transaction(warehouse, day) as db:
        db.execute(sql("schema"))
        db.execute(sql("load"), [str(orders)])


@dg.task(catalog={"put": ["out/daily_revenue.csv"]}, **IN_WAREHOUSE)
def export(warehouse: str) -> None:
    """Save the revenue table as an artifact."""
    OUT.mkdir(exist_ok=True)
    with transaction(warehouse) as db:
        db.sql("FROM daily_revenue ORDER BY day, country").write_csv(str(OUT / "daily_revenue.csv"))


def report(warehouse: str, day: date) -> None:
    with transaction(warehouse, day) as db:
        for orders, revenue in db.execute(sql("report")).fetchall():
            print(f"{day}: {orders} orders, revenue {revenue}")


def refunds(warehouse: str, object: str) -> None:
    """Record the refunds in a new file. DuckDB reads `s3://` URLs itself."""
    with transaction(warehouse) as db:
        db.execute(sql("schema"))
        [(count,)] = db.execute(sql("refunds"), [object.removeprefix("file://")]).fetchall()
    print(f"{count} new refunds")
