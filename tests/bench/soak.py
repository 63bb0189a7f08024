#!/usr/bin/env python3
"""Prints the memory of three coordinators and a worker while they execute many one-step runs."""

import argparse
import base64
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scale import Cluster, wait_until

BATCH = 100
PIPELINE = """
parameters: {number: 0}
steps:
  greet: {command: 'echo "run $number"'}
"""


def anonymous_megabytes(pid):
    """Leaves out mapped files, which the kernel can drop."""
    status = Path(f"/proc/{pid}/status").read_text()
    return round(int(status.split("RssAnon:")[1].split()[0]) * 1024 / 1e6, 1)


def submit(leader, number):
    request = {
        "requestId": base64.b64encode(os.urandom(16)).decode(),
        "pipeline": PIPELINE,
        "parameters": [{"name": "number", "json": str(number)}],
    }
    leader.request("/dagmar.v1.RunService/SubmitRun", json.dumps(request))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dagmar", type=Path)
    parser.add_argument("runs", type=int, nargs="?", default=300_000)
    options = parser.parse_args()

    with Cluster(options.dagmar.resolve(), None) as cluster, ThreadPoolExecutor(16) as pool:
        cluster.start_coordinators()
        [worker] = cluster.start_real_workers(1, cpus=8)
        leader = cluster.leader()
        processes = {"leader": leader.process, "worker": worker}
        for number, coordinator in enumerate(cluster.coordinators):
            if coordinator is not leader:
                processes[f"follower {number}"] = coordinator.process

        started = time.monotonic()
        for first in range(0, options.runs, BATCH):
            runs = first + BATCH
            list(pool.map(submit, [leader] * BATCH, range(first, runs)))
            wait_until("the runs end", lambda first=first: leader.succeeded_steps() >= first)
            if runs % 2_000 == 0:
                memory = {name: anonymous_megabytes(it.child.pid) for name, it in processes.items()}
                seconds = round(time.monotonic() - started)
                print(json.dumps({"runs": runs, "seconds": seconds, **memory}), flush=True)


if __name__ == "__main__":
    main()
