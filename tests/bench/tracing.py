#!/usr/bin/env python3
"""The CPU time that tracing adds to a step that only imports a library.

    python3 tests/bench/tracing.py DAGMAR [--rounds N] [MODULE...]

Name a Python that has the modules with DAGMAR_PYTHON. Times are user and system time of the whole
process tree, including the engine and the tracer. The output is the table of the benchmarks page.
"""

import argparse
import contextlib
import ctypes
import json
import os
import resource
import shlex
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

PYTHON = os.environ.get("DAGMAR_PYTHON", sys.executable)
PR_SET_CHILD_SUBREAPER = 36

# Dagmar limits the threads of a step, so plain Python must get the same limit.
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
# A run records the Python in PATH. A slow shim there would make the tracer's share look smaller.
ENVIRONMENT["PATH"] = f"{Path(PYTHON).parent}:{os.environ['PATH']}"


def children_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cpu_seconds(argv, project):
    before = children_seconds()
    subprocess.run(
        argv, cwd=project, env=ENVIRONMENT, stdout=subprocess.DEVNULL, check=True
    )
    # A process that outlives its parent counts only after somebody has waited for it.
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    return children_seconds() - before


def table_row(dagmar, module, rounds, project):
    python = [PYTHON, "-c", f"import {module}"]
    pipeline = {"steps": {"load": {"command": shlex.join(python)}}}
    (project / "pipeline.yaml").write_text(json.dumps(pipeline))
    commands = {
        "plain": python,
        "untraced": [dagmar, "run", "--quiet"],
        "traced": [dagmar, "run", "--quiet", "--trace"],
    }

    # This run creates the state directory, and lets Python compile the library.
    cpu_seconds(commands["untraced"], project)
    first = cpu_seconds(commands["traced"], project)

    # The cases take turns, so that a change in the machine's speed affects them all.
    samples = {name: [] for name in commands}
    for _ in range(rounds):
        for name, argv in commands.items():
            samples[name].append(cpu_seconds(argv, project))

    plain, untraced, traced = map(statistics.median, samples.values())
    cells = [
        f"{number:.2f}"
        for number in (plain, untraced, traced, traced / untraced, first)
    ]
    return f"| `import {module}` | {' | '.join(cells)} |"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("dagmar", type=os.path.realpath)
    parser.add_argument("modules", nargs="*", default=["pandas", "torch"])
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_intermixed_args()
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        sys.exit("cannot adopt orphaned processes, so their time would be missing")

    print(
        "| Step | Plain Python | Untraced | Traced | Traced / untraced | First traced run |"
    )
    print("|---|--:|--:|--:|--:|--:|")
    for module in arguments.modules:
        with tempfile.TemporaryDirectory() as directory:
            row = table_row(arguments.dagmar, module, arguments.rounds, Path(directory))
            print(row, flush=True)


if __name__ == "__main__":
    main()
