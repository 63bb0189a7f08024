#!/usr/bin/env python3
"""Failover of three coordinators that lose processes or disks.

    python3 tests/bench/failover.py DAGMAR BENCHMARK

BENCHMARK is `kills [CYCLES [SEED]]` or `disks`. Runs are submitted without a pause. With `kills` one
coordinator or worker gets SIGKILL in each cycle, and starts again. With `disks` all coordinators
lose theirs, and the cluster is restored from its store. At the end every run that a coordinator has
accepted has to be done, and each of its steps has to have run once. DAGMAR_ELECT_AFTER=300ms in the
environment sets the timers of the coordinators.
"""

import bisect
import datetime
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time

DAGMAR = os.path.realpath(sys.argv[1])
PIPELINE = """
steps:
  one: {command: "echo $name one $(date +%s.%N) >> $workdir/marks"}
  two: {needs: [one], command: "sleep 0.2; echo $name two $(date +%s.%N) >> $workdir/marks"}
"""
# The files of a coordinator that its owner keeps in a safe place.
KEYS = ("authority.pem", "authority.key", "token")


def main():
    benchmark, *numbers = sys.argv[2:] or ["kills"]
    with tempfile.TemporaryDirectory() as workdir:
        os.chdir(workdir)
        os.mkdir("project")
        with open("project/p.yaml", "w") as file:
            file.write(PIPELINE)
        dev("--nodes", "3", "--workers", "3", "--detach")
        try:
            load = Load(workdir)
            passed = {"kills": kills, "disks": disks}[benchmark](load, *map(int, numbers))
        finally:
            dev("stop")
    sys.exit(not passed)


def dev(*arguments):
    command = [DAGMAR, "dev", *arguments, "--data", "cluster"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Load:
    """Submits runs without a pause, until it is stopped."""

    def __init__(self, workdir):
        with open("cluster/cluster.json") as file:
            self.cluster = json.load(file)
        addresses = ",".join(one["address"] for one in self.cluster["coordinators"])
        token = self.cluster["token_file"]
        self.environment = {**os.environ, "DAGMAR_ADDR": addresses, "DAGMAR_TOKEN_FILE": token}
        # The time at which the client of each run was told that it is accepted.
        self.accepted = {}
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.submit, args=[workdir, name]) for name in "abc"]
        for thread in self.threads:
            thread.start()

    def submit(self, workdir, name):
        number = 0
        while not self.stopping.is_set():
            number += 1
            run = f"{name}{number}"
            command = [DAGMAR, "run", "p.yaml", "--detach", "--run-id", run]
            command += ["-p", f"name={run}", "-p", f"workdir={workdir}"]
            result = subprocess.run(
                command, cwd="project", env=self.environment, capture_output=True)
            if result.returncode == 0:
                self.accepted[run] = time.time()

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def dagmar(self, *arguments):
        command = [DAGMAR, *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True)

    def entries(self):
        """Returns the times of the log entries with which runs begin."""
        runs = json.loads(self.dagmar("ls", "--all", "-o", "json").stdout)
        return sorted(seconds(run["submitted"]) for run in runs)

    def kill_leader(self):
        """Kills the leader, and returns its name and the time of its death."""
        while True:
            members = json.loads(self.dagmar("cluster", "members", "-o", "json").stdout or "[]")
            leaders = [it["address"] for it in members if it["role"] == "leader"]
            with open("cluster/cluster.json") as file:
                coordinators = json.load(file)["coordinators"]
            for one in coordinators:
                if one["address"] in leaders:
                    os.kill(one["pid"], signal.SIGKILL)
                    return one["name"], time.time()
            time.sleep(0.1)

    def check(self, runs, since=0):
        """Waits for the end of runs. None of their steps may be missing, or have run again after
        it had ended before `since`."""
        ended = self.dagmar("wait", "--timeout", "300s", *runs)
        times = {}
        with open("marks") as file:
            for line in file:
                run, step, at = line.split()
                times.setdefault((run, step), []).append(float(at))
        missing = [(run, step) for run in runs for step in ("one", "two") if (run, step) not in times]
        repeated = [mark for mark, all in times.items() if len(all) > 1 and min(all) < since]
        output = ended.stdout + ended.stderr
        print(f"runs that did not succeed: {output if ended.returncode else 'none'}")
        print(f"steps that never ran: {missing}; that ran twice: {repeated}")
        return not (ended.returncode or missing or repeated)


def seconds(text):
    return datetime.datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()


def kills(load, cycles=200, seed=1):
    rng, deaths = random.Random(seed), []
    names = [one["name"] for one in load.cluster["coordinators"] + load.cluster["workers"]]
    for cycle in range(cycles):
        time.sleep(rng.uniform(0.1, 1.5))
        if cycle % 4 == 0:
            name, died = load.kill_leader()
            deaths.append(died)
        else:
            name = rng.choice(names)
            dev("kill", name)
        time.sleep(rng.uniform(0.1, 1))
        dev("start", name)
    load.stop()
    entries = load.entries()
    outages = [entries[bisect.bisect(entries, died)] - died for died in deaths]
    print(f"{cycles} processes were killed; {len(load.accepted)} runs were accepted")
    median, longest = statistics.median(outages), max(outages)
    print(f"{len(outages)} leaders died; the next run began after {median:.2f} s, "
          f"at most {longest:.2f} s")
    return load.check(list(load.accepted), since=time.time())


def disks(load):
    time.sleep(30)
    names = [one["name"] for one in load.cluster["coordinators"]]
    started_at = time.time()
    for name in names:
        dev("kill", name)
    for name in names:
        for entry in os.scandir(f"cluster/{name}"):
            if entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name not in KEYS:
                os.remove(entry)
    before = dict(load.accepted)
    store = f"file://{os.path.realpath('cluster/store')}"
    restored = load.dagmar("coordinator", "restore", store, "--take-over", "--data", f"cluster/{names[0]}")
    print((restored.stdout + restored.stderr).strip())
    # It prints `only changes made after TIME are lost`.
    since = seconds(restored.stdout.split("changes made after ")[1].split()[0])
    for name in names:
        dev("start", name)
    while load.dagmar("cluster", "members").stdout.count("✓ ready") < len(names):
        time.sleep(0.1)
    ready_after = time.time() - started_at
    time.sleep(5)
    load.stop()
    accepting_after = min(entry for entry in load.entries() if entry > started_at) - started_at
    known = [run for run in load.accepted if load.dagmar("show", run).returncode != 7]
    lost = [run for run in before if run not in known]
    print(f"{started_at - since:.1f} s of the log were lost, with {len(lost)} of {len(before)} runs")
    print(f"the next run began after {accepting_after:.1f} s, "
          f"and three coordinators were ready after {ready_after:.1f} s")
    late = [run for run in lost if before[run] < since]
    print(f"lost runs that were accepted before: {late}")
    # The outcome of a step is in the log a moment after its mark.
    return load.check(known, since=since - 1) and not late


main()
