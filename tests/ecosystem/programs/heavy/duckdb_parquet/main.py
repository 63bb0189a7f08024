import duckdb


def main():
    duckdb.sql("from 'sales.csv'").write_parquet("sales.parquet")
    with duckdb.connect("warehouse.duckdb") as database:
        database.sql("create or replace table sales as from 'sales.parquet'")
        print(database.sql("select city, sum(amount) from sales group by 1 order by 1").fetchall())


if __name__ == "__main__":
    main()
