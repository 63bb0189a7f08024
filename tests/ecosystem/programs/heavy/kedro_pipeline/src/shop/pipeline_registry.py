from pathlib import Path

from kedro.pipeline import Node, Pipeline


def scale(numbers):
    return [2 * number for number in numbers]


def report(numbers):
    Path("total.txt").write_text(str(sum(numbers)))


def register_pipelines():
    nodes = [Node(scale, "params:numbers", "scaled"), Node(report, "scaled", None)]
    return {"__default__": Pipeline(nodes)}
