#!/usr/bin/env python3
"""Many small runs on three coordinators and two workers, first without a history and then with one.

    python3 tests/bench/history.py DAGMAR GENERATOR

GENERATOR is the example `history` of dagmar-history. The environment sets the sizes: RUNS is the
length of the history (at least 200,000; by default 4,000,000, which needs 20 GB), and LOAD_SECONDS that of the load (600).
"""

import base64
import concurrent.futures
import glob
import http.client
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

DAGMAR, GENERATOR = map(os.path.realpath, sys.argv[1:3])
RUNS = int(os.environ.get("RUNS", 4_000_000))
LOAD_SECONDS = int(os.environ.get("LOAD_SECONDS", 600))
CLIENTS = 32
ONE_STEP = json.dumps({"name": "one", "steps": {"say": {"command": ["echo", "done"]}}})
APPROVAL = json.dumps({"name": "gate", "steps": {"gate": {"type": "approval"}}})
COORDINATORS = ["coordinator-1", "coordinator-2", "coordinator-3"]
FILTERS = {
    "none": {},
    "pipeline": {"pipeline": "pipeline-77"},
    "status": {"statuses": ["RUN_STATUS_FAILED"]},
    "pipeline and status": {"pipeline": "pipeline-77", "statuses": ["RUN_STATUS_FAILED"]},
    "tag": {"tag": "release"},
    "text that matches nothing": {"search": "nothing"},
    "none, with parameters": {"includeParameters": True},
}


def main():
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(directory)
        try:
            report("empty", measure_runs(cluster, LOAD_SECONDS / 10 if RUNS else LOAD_SECONDS))
            if RUNS:
                measure_history(cluster)
        finally:
            cluster.dev("stop")


def measure_runs(cluster, seconds):
    latencies = [timed(cluster.run) for _ in range(200)]
    deadline, backlogs, cpu = time.time() + seconds, [], cluster.cpu_seconds()

    def client(_):
        count = 0
        while time.time() < deadline:
            cluster.run()
            count += 1
        return count

    with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        counts = pool.map(client, range(CLIENTS))
        while time.time() < deadline:
            time.sleep(1)
            backlogs.append(cluster.metric("dagmar_archive_backlog_age_seconds"))
        count = sum(counts)
    return (
        f"submit to result {statistics.median(latencies) * 1000:.1f} ms (target: 10); "
        f"{count / seconds:.0f} runs/s (300) with a backlog of at most {max(backlogs):.1f} s (5); "
        f"{(cluster.cpu_seconds() - cpu) / count * 1000:.2f} ms of coordinator CPU for each run; "
        f"{cluster.memory_mb():.0f} MB in the largest coordinator (300)"
    )


def measure_history(cluster):
    for name in COORDINATORS:
        cluster.dev("kill", name)
    seconds = timed(subprocess.check_call, [GENERATOR, cluster.store, str(RUNS)])
    segments = glob.glob(f"{cluster.data}/store/history/*")
    size = sum(map(os.path.getsize, segments)) / 1e9
    report("history", f"{RUNS} runs in {len(segments)} objects of {size:.1f} GB, written in {seconds:.0f} s")
    started = time.time()
    cluster.start_all()
    wait_until(lambda: all("rebuilt the index" in cluster.log(name) for name in COORDINATORS))
    size = os.path.getsize(f"{cluster.data}/coordinator-1/index") / 1e9
    report("index", f"{size:.1f} GB, built on all three coordinators at once in {time.time() - started:.0f} s")

    report("with the history", measure_runs(cluster, LOAD_SECONDS))
    # The coordinator has closed this thread's idle connection.
    cluster.connect()
    for name, request in FILTERS.items():
        times = [timed(cluster.call, "RunService/ListRuns", pageSize=50, **request) for _ in range(21)]
        report(f"page, filter: {name}", f"{statistics.median(times) * 1000:.1f} ms (target: 50)")

    for name in COORDINATORS:
        cluster.dev("kill", name)
    started = time.time()
    cluster.start_all()
    wait_until(cluster.run)
    report("restart of all coordinators, until a run has ended", f"{time.time() - started:.1f} s (target: 5)")
    report("restore", measure_restore(cluster))


def measure_restore(cluster):
    live = cluster.submit(APPROVAL)
    for _ in range(2):
        backups = set(os.listdir(f"{cluster.data}/store/backups"))
        cluster.run()
        wait_until(lambda old=backups: {it for it in os.listdir(f"{cluster.data}/store/backups") if "#" not in it} - old)
    for name in COORDINATORS:
        cluster.dev("kill", name)
        for path in glob.glob(f"{cluster.data}/{name}/*"):
            if not os.path.basename(path).startswith(("authority.", "token")):
                (shutil.rmtree if os.path.isdir(path) else os.remove)(path)
    started = time.time()
    data = f"{cluster.data}/coordinator-1"
    restore = [DAGMAR, "coordinator", "restore", cluster.store, "--take-over", "--data", data]
    subprocess.run(restore, check=True, stdout=subprocess.DEVNULL)
    cluster.start_all()
    wait_until(lambda: cluster.dagmar("approve", live) or True)
    cluster.dagmar("wait", live)
    continued = time.time() - started
    wait_until(cluster.run)
    return f"a live run has ended after {continued:.1f} s (target: 60), a new one after {time.time() - started:.0f} s"


class Cluster:
    def __init__(self, directory):
        self.directory, self.data = directory, f"{directory}/cluster"
        self.store = f"file://{self.data}/store"
        self.dev("--nodes", "3", "--workers", "2", "--detach")
        self.connect()

    def dev(self, *arguments):
        command = [DAGMAR, "dev", *arguments, "--data", "cluster"]
        subprocess.run(command, check=True, cwd=self.directory, stdout=subprocess.DEVNULL)

    def dagmar(self, *arguments):
        environment = {**os.environ, "DAGMAR_ADDR": self.address, "DAGMAR_TOKEN_FILE": self.token_file}
        subprocess.run([DAGMAR, *arguments], check=True, env=environment, capture_output=True)

    def start_all(self):
        for name in COORDINATORS:
            self.dev("start", name)
        self.connect()

    def connect(self):
        """Clients call the leader, as the CLI and the SDKs do."""
        with open(f"{self.data}/cluster.json") as file:
            description = json.load(file)
        self.coordinators = description["coordinators"]
        self.token_file = os.path.join(self.directory, description["token_file"])

        def leader():
            for coordinator in self.coordinators:
                self.address = coordinator["address"]
                if self.metric("dagmar_raft_is_leader"):
                    return True
            return False

        wait_until(leader)
        self.local = threading.local()

    def headers(self):
        with open(self.token_file) as file:
            return {"content-type": "application/json", "authorization": f"Bearer {file.read().strip()}"}

    def call(self, method, **request):
        connection, headers = self.local.__dict__.pop("idle", None) or (
            http.client.HTTPConnection(self.address),
            self.headers(),
        )
        connection.request("POST", f"/dagmar.v1.{method}", json.dumps(request).encode(), headers)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} returned {response.status}: {body.decode()}")
        self.local.idle = connection, headers
        return body

    def submit(self, pipeline):
        request_id = base64.b64encode(os.urandom(16)).decode()
        return json.loads(self.call("RunService/SubmitRun", requestId=request_id, pipeline=pipeline))["runId"]

    def run(self):
        changes = self.call("RunService/WatchRun", runId=self.submit(ONE_STEP))
        if b"RUN_STATUS_SUCCEEDED" not in changes:
            raise RuntimeError(f"a run has not succeeded: {changes.decode()}")
        return True

    def metric(self, name):
        request = urllib.request.Request(f"http://{self.address}/metrics", headers=self.headers())
        with urllib.request.urlopen(request) as response:
            lines = response.read().decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def log(self, name):
        with open(f"{self.data}/{name}.log") as file:
            return file.read()

    def statuses(self):
        """The fields of /proc/PID/stat after the command's name, for each coordinator."""
        for coordinator in self.coordinators:
            with open(f"/proc/{coordinator['pid']}/stat") as file:
                yield file.read().rpartition(")")[2].split()

    def cpu_seconds(self):
        return sum(int(it[11]) + int(it[12]) for it in self.statuses()) / os.sysconf("SC_CLK_TCK")

    def memory_mb(self):
        return max(int(it[21]) for it in self.statuses()) * os.sysconf("SC_PAGE_SIZE") / 1e6


def timed(function, *arguments, **keywords):
    started = time.perf_counter()
    function(*arguments, **keywords)
    return time.perf_counter() - started


def wait_until(poll, timeout=3600):
    deadline, error = time.time() + timeout, None
    while time.time() < deadline:
        try:
            if poll():
                return
        except (OSError, RuntimeError, subprocess.CalledProcessError) as failure:
            error = failure
        time.sleep(0.05)
    sys.exit(f"no result within {timeout} s: {error}")


def report(name, result):
    print(f"{name}: {result}", flush=True)


if __name__ == "__main__":
    main()
