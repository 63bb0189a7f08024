# ruff: noqa: E402
import logging

# Kedro logs the time to standard output, even while it is imported.
logging.disable()

from kedro.io import DataCatalog, MemoryDataset
from kedro.pipeline import Node, Pipeline
from kedro.runner import ThreadRunner


def double(numbers):
    return [2 * number for number in numbers]


def add(numbers):
    return sum(numbers)


def main():
    catalog = DataCatalog({"numbers": MemoryDataset([1, 2, 3]), "total": MemoryDataset()})
    pipeline = Pipeline([Node(double, "numbers", "doubled"), Node(add, "doubled", "total")])
    ThreadRunner().run(pipeline, catalog)
    print(catalog.load("total"))


if __name__ == "__main__":
    main()
