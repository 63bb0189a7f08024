"""The steps of the nightly ELT. Each is idempotent, so any day can be retried or backfilled."""

import csv
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path

import duckdb

from source import Order, fetch_orders

OUT = Path("out")


@contextmanager
def transaction(warehouse: Path, day: date | None = None) -> Iterator[duckdb.DuckDBPyConnection]:
    """Commit all statements or none. SQL reads the day with `getvariable('day')`."""
    if not warehouse.is_absolute():
        # On a cluster, a relative path would be deleted with the step's workspace.
        raise ValueError(f"the warehouse must be an absolute path, found {warehouse}")
    with duckdb.connect(warehouse) as db:
        db.execute("SET VARIABLE day = ?", [day])
        db.begin()
        yield db
        db.commit()


def sql(name: str) -> str:
    return Path("sql", f"{name}.sql").read_text()


def extract(day: date) -> int:
    orders = list(fetch_orders(day))
    OUT.mkdir(exist_ok=True)
    with (OUT / "orders.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(Order._fields)
        writer.writerows(orders)
    return len(orders)


def load(warehouse: Path, day: date) -> None:
    with transaction(warehouse, day) as db:
        db.execute(sql("schema"))
        db.execute(sql("load"))


def check(warehouse: Path, day: date) -> None:
    with transaction(warehouse, day) as db:
        problems = [problem for (problem,) in db.execute(sql("check")).fetchall()]
    if problems:
        sys.exit(f"data quality check failed for {day}: {'; '.join(problems)}")


def transform(warehouse: Path, day: date) -> None:
    OUT.mkdir(exist_ok=True)
    with transaction(warehouse, day) as db:
        db.execute(sql("orders"))
        db.execute(sql("daily_revenue"))
        db.sql("FROM daily_revenue ORDER BY day, country").write_csv(str(OUT / "daily_revenue.csv"))


def report(warehouse: Path, day: date) -> None:
    with transaction(warehouse, day) as db:
        for orders, revenue in db.execute(sql("report")).fetchall():
            print(f"{day}: {orders} orders, revenue {revenue}")


def refunds(warehouse: Path, object: str) -> None:
    """Record the refunds in a new file. DuckDB reads `s3://` URLs itself."""
    with transaction(warehouse) as db:
        db.execute(sql("schema"))
        [(count,)] = db.execute(sql("refunds"), [object.removeprefix("file://")]).fetchall()
    print(f"{count} new refunds")
