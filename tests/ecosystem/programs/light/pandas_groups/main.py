import pandas as pd


def main():
    days = pd.date_range("2024-03-30", periods=3)
    pd.read_csv("sales.csv").assign(day=days).to_csv("sales.csv.gz", index=False)
    sales = pd.read_csv("sales.csv.gz", parse_dates=["day"])
    print(sales.groupby(sales.day.dt.month_name()).amount.describe())


if __name__ == "__main__":
    main()
