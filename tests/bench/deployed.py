#!/usr/bin/env python3
"""The cost and the latency of deployed pipelines.

    python3 tests/bench/deployed.py DAGMAR [BENCHMARK…]

BENCHMARK is `idle`, `schedules`, `trigger`, `partitions` or `waits`. Each starts its own cluster of one
coordinator and one worker. SCALE=0.1 in the environment makes them smaller. Needs Linux.
"""

import base64
import concurrent.futures
import contextlib
import datetime
import http.client
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time

DAGMAR = os.path.realpath(sys.argv[1])
SCALE = float(os.environ.get("SCALE", "1"))
STEPS = {"work": {"command": ["true"]}}


def main():
    benchmarks = {"idle": idle, "schedules": schedules, "trigger": trigger, "partitions": partitions, "waits": waits}
    for name in sys.argv[2:] or benchmarks:
        with start_cluster() as cluster:
            print(f"{name}: {benchmarks[name](cluster)}", flush=True)


def idle(cluster):
    count = scaled(10_000)
    cluster.deploy("first", steps=STEPS)
    cpu_before, memory_before = cluster.cpu_percent(10), cluster.memory_mb()
    hour = (time.gmtime().tm_hour + 12) % 24
    started = time.time()
    cluster.deploy_many(count, lambda number: f"{number % 60} {hour} * * *")
    deploying = time.time() - started
    time.sleep(10)
    return (
        f"{count} pipelines, deployed in {deploying:.0f} s, use {cluster.cpu_percent(60):.2f} % of a core "
        f"({cpu_before:.2f} % without them) and {cluster.memory_mb() - memory_before:.0f} MB more memory "
        "(target: 1 %, 100 MB)"
    )


def schedules(cluster):
    count = scaled(1_000)
    due = (int(time.time() + 10 + count / 25) // 60 + 1) * 60
    at = time.gmtime(due)
    cluster.deploy_many(count, lambda _: f"{at.tm_min} {at.tm_hour} * * *")
    if time.time() >= due:
        sys.exit("the pipelines were due before all of them were deployed")
    # Polling earlier would compete with what is measured.
    time.sleep(due + 10 - time.time())
    runs = wait_until(lambda: cluster.ended_runs(count))
    started = max(seconds(run["submitTime"]) for run in runs) - due
    ended = max(seconds(run["endTime"]) for run in runs) - due
    return f"{len(runs)} runs have started after {started:.2f} s (target: 10 s) and ended after {ended:.2f} s"


def trigger(cluster):
    return downstream_latency(cluster, [{}] * max(scaled(100), 2))


def partitions(cluster):
    first = datetime.date(2025, 1, 1)
    days = [{"day": str(first + datetime.timedelta(days))} for days in range(max(scaled(100), 2))]
    return downstream_latency(cluster, days, partition={"day": {"every": "day", "from": str(first)}})


def downstream_latency(cluster, parameters_of_runs, **settings):
    def mark(name):
        return {"mark": {"command": f"date +%s.%N >> {cluster.directory}/{name}"}}

    cluster.deploy("upstream", steps=mark("upstream"), **settings)
    cluster.deploy("downstream", on={"success": ["upstream"]}, steps=mark("downstream"), **settings)
    for done, parameters in enumerate(parameters_of_runs):
        cluster.call("PipelineService/StartPipeline", name="upstream", parameters=parameters)
        wait_until(lambda: len(cluster.lines("downstream")) > done)
    pairs = zip(cluster.lines("upstream"), cluster.lines("downstream"))
    millis = sorted(1000 * (float(after) - float(before)) for before, after in pairs)
    return (
        f"from the last upstream step to the first downstream one: median {statistics.median(millis):.0f} ms, "
        f"95th percentile {millis[len(millis) * 95 // 100]:.0f} ms, longest {millis[-1]:.0f} ms (target: 100 ms)"
    )


def waits(cluster):
    count = scaled(10_000)
    poll = f"echo >> {cluster.directory}/polls; false"
    steps = {f"w{number}": {"type": "wait", "needs": [], "until": poll, "every": "1h"} for number in range(count)}
    # The worker may start its supervisor with the first step.
    cluster.call("RunService/SubmitRun", requestId=request_id(), pipeline=json.dumps({"steps": STEPS}))
    wait_until(lambda: cluster.ended_runs(1))
    processes, memory = cluster.worker_processes(), cluster.memory_mb()
    started = time.time()
    cluster.call("RunService/SubmitRun", requestId=request_id(), pipeline=json.dumps({"steps": steps}))
    wait_until(lambda: len(cluster.lines("polls")) >= count)
    polling = time.time() - started
    time.sleep(5)
    return (
        f"{count} steps have polled in {polling:.0f} s; until the next poll they have "
        f"{len(cluster.worker_processes() - processes)} processes (target: 0), and the coordinator uses "
        f"{cluster.cpu_percent(20):.2f} % of a core and {cluster.memory_mb() - memory:.0f} MB more memory"
    )


@contextlib.contextmanager
def start_cluster():
    with tempfile.TemporaryDirectory() as directory:

        def dev(*arguments):
            command = [DAGMAR, "dev", *arguments, "--data", "cluster"]
            subprocess.run(command, check=True, cwd=directory, stdout=subprocess.DEVNULL)

        dev("--nodes", "1", "--workers", "1", "--detach")
        try:
            yield Cluster(directory)
        finally:
            dev("stop")


class Cluster:
    def __init__(self, directory):
        self.directory = directory
        with open(f"{directory}/cluster/cluster.json") as file:
            description = json.load(file)
        self.coordinator, self.worker = description["coordinators"][0], description["workers"][0]
        with open(os.path.join(directory, description["token_file"])) as file:
            self.headers = {"content-type": "application/json", "authorization": f"Bearer {file.read().strip()}"}

    def call(self, method, **request):
        with contextlib.closing(http.client.HTTPConnection(self.coordinator["address"])) as connection:
            connection.request("POST", f"/dagmar.v1.{method}", json.dumps(request).encode(), self.headers)
            response = connection.getresponse()
            body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} returned {response.status}: {body.decode()}")
        return json.loads(body)

    def deploy(self, name, **pipeline):
        submission = {"pipeline": json.dumps({"name": name, **pipeline}), "requestId": request_id()}
        self.call("PipelineService/DeployPipeline", name=name, submission=submission)

    def deploy_many(self, count, cron):
        def deploy(number):
            self.deploy(f"p{number}", on={"schedule": cron(number)}, steps=STEPS)

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            list(pool.map(deploy, range(count)))

    def ended_runs(self, count):
        """All runs, once `count` of them have ended."""
        runs, token = [], ""
        while True:
            page = self.call("RunService/ListRuns", pageSize=1000, pageToken=token)
            runs += [run for run in page.get("runs", []) if run.get("endTime")]
            token = page.get("nextPageToken")
            if not token:
                return runs if len(runs) >= count else None

    def lines(self, name):
        with contextlib.suppress(FileNotFoundError), open(f"{self.directory}/{name}") as file:
            return file.readlines()
        return []

    def cpu_percent(self, duration):
        def used():
            fields = process_status(self.coordinator["pid"])
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

        before = used()
        time.sleep(duration)
        return 100 * (used() - before) / duration

    def memory_mb(self):
        return int(process_status(self.coordinator["pid"])[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6

    def worker_processes(self):
        """The worker and its descendants."""
        parents = {}
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                parents[int(pid)] = int(process_status(pid)[1])
        found = {self.worker["pid"]}
        while children := {pid for pid, parent in parents.items() if parent in found} - found:
            found |= children
        return found


def process_status(pid):
    """The fields of /proc/PID/stat after the command's name."""
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(")")[2].split()


def scaled(count):
    return max(1, int(count * SCALE))


def seconds(timestamp):
    whole, _, fraction = timestamp.removesuffix("Z").removesuffix("+00:00").partition(".")
    return datetime.datetime.fromisoformat(f"{whole}+00:00").timestamp() + float(f"0.{fraction}")


def wait_until(poll, timeout=600):
    deadline = time.time() + timeout
    while not (result := poll()):
        if time.time() > deadline:
            sys.exit(f"no result within {timeout} s")
        time.sleep(0.1)
    return result


def request_id():
    return base64.b64encode(os.urandom(16)).decode()


if __name__ == "__main__":
    main()
