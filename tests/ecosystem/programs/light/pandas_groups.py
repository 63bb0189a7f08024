import pandas as pd


def main():
    days = pd.date_range("2024-03-28", periods=8)
    pd.DataFrame({"day": days, "amount": range(8)}).to_csv("sales.csv.gz", index=False)
    sales = pd.read_csv("sales.csv.gz", parse_dates=["day"])
    print(sales.groupby(sales.day.dt.month_name()).amount.describe())


if __name__ == "__main__":
    main()
