import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import csv


def main():
    table = csv.read_csv("sales.csv")
    pq.write_to_dataset(table, "sales", partition_cols=["city"])
    oslo = pq.read_table("sales", filters=[("city", "=", "Oslo")])
    print(oslo.sort_by("amount").to_pydict(), pa.cpu_count())


if __name__ == "__main__":
    main()
