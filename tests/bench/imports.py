#!/usr/bin/env python3
"""Time and memory of a map whose items import pandas, with and without `warm`.

    python3 tests/bench/imports.py DAGMAR [ITEMS [JOBS]]

Python with pandas runs the functions; name it with DAGMAR_PYTHON. Memory is the proportional set
size of all processes of the run, while JOBS items that have done their work are held alive.
"""

import argparse
import contextlib
import fcntl
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PYTHON = os.environ.get("DAGMAR_PYTHON", sys.executable)

CASES = {
    "default": {},
    "warm: false": {"warm": False},
    "warm: [pandas]": {"warm": ["pandas"]},
}

WORK = """
import fcntl
import pandas

def total(item, first_held):
    pandas.DataFrame({"amount": [item, 1]}).amount.sum()
    if item >= first_held:
        open(f"held-{item}", "w").close()
        with open("lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
"""


def write_project(project, keys, items, jobs):
    step = {"command_type": "python", "command": "work.total", **keys}
    each = {
        "type": "map",
        "matrix": {"item": list(range(items))},
        "branch": {"steps": {"total": step}},
    }
    pipeline = {
        "python": PYTHON,
        "parameters": {"first_held": items - jobs},
        "steps": {"each": each},
    }
    (project / "pipeline.yaml").write_text(json.dumps(pipeline))
    (project / "work.py").write_text(WORK)


def tree_kib(root):
    """The proportional set size of a process and its descendants, so shared pages count once."""
    children = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parent = int(stat.read_text().rpartition(")")[2].split()[1])
            children.setdefault(parent, []).append(int(stat.parent.name))

    total = 0
    pending = [root]
    while pending:
        pid = pending.pop()
        pending += children.get(pid, [])
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            total += int(rollup.partition("\nPss:")[2].split()[0])
    return total


def cpu_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(dagmar, project, jobs):
    cpu_before = cpu_seconds()
    started_at = time.monotonic()
    with open(project / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        argv = [dagmar, "run", "--quiet", "--jobs", str(jobs)]
        run = subprocess.Popen(argv, cwd=project, stdout=subprocess.DEVNULL)
        while run.poll() is None and len(list(project.glob("held-*"))) < jobs:
            time.sleep(0.01)
        kib = tree_kib(run.pid)
    if run.wait() != 0:
        sys.exit("the run failed")

    elapsed = time.monotonic() - started_at
    return f"{elapsed:.2f} s, {cpu_seconds() - cpu_before:.2f} s of CPU, {kib / 1024:.0f} MiB"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("dagmar", type=os.path.realpath)
    parser.add_argument("items", type=int, nargs="?", default=200)
    parser.add_argument("jobs", type=int, nargs="?", default=os.cpu_count())
    arguments = parser.parse_args()
    jobs = min(arguments.jobs, arguments.items)

    print(f"{arguments.items} items, {jobs} at once")
    for name, keys in CASES.items():
        with tempfile.TemporaryDirectory() as directory:
            project = Path(directory)
            write_project(project, keys, arguments.items, jobs)
            print(f"{name}: {measure(arguments.dagmar, project, jobs)}", flush=True)


if __name__ == "__main__":
    main()
