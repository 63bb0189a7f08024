"""Points `churn@prod` at the most accurate model of a range of days: `promote.py FIRST LAST`."""

import sys

import dagmar as dg

first, last = sys.argv[1:]
# Only the latest model of each day is a candidate, and only if it is not stale.
partitions = dg.partition_status("train", first, last)
runs = [dg.Run(partition.run_id) for partition in partitions if partition.state == "succeeded"]

best = max(runs, key=lambda run: run.result)
best.alias("churn@prod", "search", message=f"accuracy {best.result:.3f}")
print(f"promoted {best.id}, accuracy {best.result:.3f}")
