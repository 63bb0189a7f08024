#!/usr/bin/env python3
"""Benchmarks of the CLI.

    python3 tests/bench/cli.py DAGMAR [BENCHMARK…]
"""

import contextlib
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time

DAGMAR = os.path.realpath(sys.argv[1])
STEPS = 100_000


def dagmar(*argv):
    subprocess.run([DAGMAR, *argv], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)


def ls():
    dagmar("run", "--run-id", "one", "--", "true")
    # Rows and empty directories are all that a list reads.
    with contextlib.closing(sqlite3.connect(".dagmar/index")) as index, index:
        copy = """INSERT INTO runs SELECT NULL, ?, generation, pipeline, stem, tag, partition_key, status,
            submitted - ?, ended, data FROM runs WHERE id = 'one'"""
        for number in range(1, STEPS):
            index.execute(copy, (f"run-{number:06}", number))
            os.mkdir(f".dagmar/runs/run-{number:06}")
    print(f"`dagmar ls` over {STEPS} ended runs: {times('ls')} ms")
    print(f"`dagmar ls --state failed`: {times('ls', '--state', 'failed')} ms")


def diagram():
    steps = [f"  s{n}: {{type: stub, needs: [s{n - 40}, s{n - 41 if n % 3 else n - 39}]}}"
             if n > 40 else f"  s{n}: {{type: stub}}" for n in range(2000)]
    with open("picture.yaml", "w") as file:
        file.write("steps:\n" + "\n".join(steps))
    print(f"SVG of 2,000 steps: {times('graph', 'picture.yaml', '-o', 'svg')} ms")


def binary():
    print(f"`dagmar --help`: {times('--help')} ms")
    subprocess.run(["strip", "-o", "stripped", DAGMAR], check=True)
    print(f"the program, stripped: {os.path.getsize('stripped') / 1e6:.1f} MB")


def times(*argv):
    durations = []
    for _ in range(7):
        started_at = time.time()
        dagmar(*argv)
        durations.append((time.time() - started_at) * 1000)
    return spread(durations)


def spread(numbers):
    return f"{statistics.median(numbers):.0f} ({min(numbers):.0f} to {max(numbers):.0f})"


BENCHMARKS = {"ls": ls, "diagram": diagram, "binary": binary}

if __name__ == "__main__":
    for name in sys.argv[2:] or BENCHMARKS:
        with tempfile.TemporaryDirectory() as directory:
            os.chdir(directory)
            BENCHMARKS[name]()
            os.chdir("/")
