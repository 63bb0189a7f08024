import pyarrow as pa
import pyarrow.parquet as pq


def main():
    table = pa.table({"year": [2023, 2024, 2024], "amount": [1, 2, 3]})
    pq.write_to_dataset(table, "sales", partition_cols=["year"])
    print(pq.read_table("sales", filters=[("year", "=", 2024)]).to_pydict(), pa.cpu_count())


if __name__ == "__main__":
    main()
