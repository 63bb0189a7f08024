"""Stands in for the system that exports each day's customers to `exports/DAY.csv`."""

import argparse
from datetime import date
from pathlib import Path

import numpy as np

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("days", nargs="+", type=date.fromisoformat)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--faulty", action="store_true", help="lose the last measurement")
arguments = parser.parse_args()

Path("exports").mkdir(exist_ok=True)
for day in arguments.days:
    random = np.random.default_rng([arguments.seed, day.toordinal()])
    usage = random.normal(size=(200, 4))
    churned = usage[:, 0] * usage[:, 1] + usage[:, 3] + random.normal(0, 0.3, 200) > 0.5
    if arguments.faulty:
        usage[:, 3] = 0
    np.savetxt(f"exports/{day}.csv", np.column_stack([usage, churned]), "%.4f", ",")
