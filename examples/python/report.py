"""A pipeline as a Python program: `python examples/python/report.py` runs it.

It loads the sales of three cities in parallel, and reports the city with the highest sales.
"""

import dagmar as dg


@dg.task
def load(city: str) -> int:
    return len(city) * 100


@dg.task
def best(cities: list[str], sales: list[int]) -> str:
    return max(zip(sales, cities))[1]


@dg.pipeline
def report(cities: list[str] = ["Oslo", "Bergen", "Rome"]):
    return best(cities, load.map(cities))


if __name__ == "__main__":
    print(report.run().result)
