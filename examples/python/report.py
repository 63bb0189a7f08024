"""A pipeline as a Python program: `python examples/python/report.py` runs it.

It loads the sales of three cities in parallel, and reports the city with the highest sales.
"""

from dagmar import Map, Pipeline, PythonTask, ShellTask


def load(city: str) -> int:
    return len(city) * 100


def best(cities: list, sales: list) -> str:
    return max(zip(sales, cities))[1]


pipeline = Pipeline(
    [
        Map(
            "each",
            iterate_on="cities",
            iterate_as="city",
            branch=PythonTask("load", load, returns=["sales"]),
        ),
        PythonTask("best", best, returns=["winner"]),
        ShellTask("report", 'echo "highest sales: $winner"'),
    ],
    parameters={"cities": ["Oslo", "Bergen", "Rome"]},
)

if __name__ == "__main__":
    run = pipeline.run()
    print(run.parameters["winner"])
