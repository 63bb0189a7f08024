import duckdb


def main():
    duckdb.sql("select range as n from range(1000)").write_parquet("numbers.parquet")
    with duckdb.connect("warehouse.duckdb") as database:
        database.sql("create table numbers as from 'numbers.parquet'")
        print(database.sql("select n % 3, sum(n) from numbers group by 1 order by 1").fetchall())


if __name__ == "__main__":
    main()
