import csv
import sqlite3
from contextlib import closing


def main():
    with open("sales.csv") as file:
        rows = list(csv.DictReader(file))
    with closing(sqlite3.connect("shop.db")) as database, database:
        print(database.execute("pragma journal_mode = wal").fetchone())
        database.execute("create table if not exists sales (city, amount)")
        database.executemany("insert into sales values (:city, :amount)", rows)
    with closing(sqlite3.connect("shop.db")) as database:
        print(database.execute("select city, sum(amount) from sales group by city").fetchall())


if __name__ == "__main__":
    main()
