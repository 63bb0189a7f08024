"""Prints the results that the cluster has recorded, in the form of plain.py."""

import json

import dagmar as dg


def builds(pipeline: str, first: str) -> list[dg.Run]:
    partitions = dg.partition_status(pipeline, first, "2026-01-05")
    assert all(partition.state == "succeeded" for partition in partitions), partitions
    return [dg.Run(partition.run_id) for partition in partitions]


trainings = builds("train", "2026-01-03")
models = [run["search"].result for run in trainings]
(outreach,) = builds("outreach", "2026-01-05")

results = {
    "models": [[model.C, model.gamma, *model.intercept_] for model in models],
    "accuracies": [run.result for run in trainings],
    "outreach": outreach.result,
}
print(json.dumps(results))
