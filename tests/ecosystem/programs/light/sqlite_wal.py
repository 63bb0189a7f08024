import sqlite3
from contextlib import closing


def main():
    with closing(sqlite3.connect("shop.db")) as database, database:
        print(database.execute("pragma journal_mode = wal").fetchone())
        database.execute("create table sales (city, amount)")
        database.executemany("insert into sales values (?, ?)", [("Oslo", 2), ("Oslo", 3)])
    with closing(sqlite3.connect("shop.db")) as database:
        print(database.execute("select city, sum(amount) from sales group by city").fetchall())


if __name__ == "__main__":
    main()
