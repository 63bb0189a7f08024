import polars as pl


def main():
    pl.read_csv("sales.csv").write_parquet("sales.parquet")
    print(pl.scan_parquet("sales.parquet").group_by("city").sum().sort("city").collect())
    print(pl.thread_pool_size())


if __name__ == "__main__":
    main()
