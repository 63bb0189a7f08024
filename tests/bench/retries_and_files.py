#!/usr/bin/env python3
"""Benchmarks of retries, containers, large files and checkpoints.

    python3 tests/bench/retries_and_files.py DAGMAR [BENCHMARK…]

`container` starts an engine of its own, which needs root. `checkpoints` takes twelve minutes.
"""

import base64
import json
import math
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

DAGMAR = os.path.realpath(sys.argv[1])
FINISHED = 1_000_000
FILE_BYTES = 4 << 30
# An image with a shell and its libraries, from this machine.
IMAGE = """
set -e
mkdir -p root/bin root/tmp
for file in $(ldd /bin/sh | grep -o '/[^ ]*'); do
  mkdir -p "root$(dirname "$file")"
  cp -L "$file" "root$file"
done
cp -L /bin/sh root/bin/sh
tar -C root -c . | docker import - shell:1
"""


def run(*argv, text=None, **options):
    """Runs Dagmar on a pipeline; returns the seconds that it took, and its result."""
    if text is not None:
        with open("pipeline.yaml", "w") as file:
            file.write(text)
    started_at = time.time()
    result = subprocess.run([DAGMAR, *argv], capture_output=True, text=True, **options)
    return time.time() - started_at, result


def dev(*arguments):
    command = [DAGMAR, "dev", *arguments, "--data", "cluster"]
    subprocess.run(command, check=True, capture_output=True)


def until(done):
    while not (found := done()):
        time.sleep(0.02)
    return found


def lines(name):
    if not os.path.exists(name):
        return []
    with open(name) as file:
        return file.read().split()


def retry():
    """From `dagmar retry` until the first of three failed items starts, beside a million others."""
    workdir = os.getcwd()
    text = (
        "steps:\n"
        "  done: {type: map, matrix: {a: $side, b: $side},"
        " branch: {steps: {s: {command: [/bin/true]}}}}\n"
        "  bad: {type: map, iterate_on: few, iterate_as: x, branch: {steps: {s: {command:"
        f" 'date +%s.%N >> {workdir}/started; test -e {workdir}/ok'}}}}}}}}\n"
    )
    with open("pipeline.yaml", "w") as file:
        file.write("parameters: {side: [], few: []}\n" + text)
    graph = subprocess.check_output([DAGMAR, "graph", "pipeline.yaml", "-o", "proto"])
    # The worker itself completes the tasks that ran `/bin/true`: a million processes take long.
    argv, noop = b"\x0a\x0b\x0a\x09/bin/true", b"\x1a\x00"
    at = graph.index(argv)
    length = bytes([graph[at - 1] - len(argv) + len(noop)])
    graph = graph[: at - 1] + length + noop + graph[at + len(argv) :]
    # The retry imports a record for each of the finished items.
    os.environ["DAGMAR_STATE_LIMIT"] = "2GB"
    dev("--detach")
    try:
        with open("cluster/cluster.json") as file:
            cluster = json.load(file)
        address, token = cluster["coordinators"][0]["address"], cluster["token_file"]
        with open(token) as file:
            headers = {"authorization": f"Bearer {file.read().strip()}"}
        parameters = [
            {"name": "few", "json": "[1, 2, 3]"},
            {"name": "side", "json": json.dumps(list(range(math.isqrt(FINISHED))))},
        ]
        message = {
            "requestId": base64.b64encode(os.urandom(16)).decode(),
            "runId": "r",
            "graph": base64.b64encode(graph).decode(),
            "parameters": parameters,
        }
        address = f"http://{address}/dagmar.v1.RunService/SubmitRun"
        headers["content-type"] = "application/json"
        request = urllib.request.Request(address, json.dumps(message).encode(), headers)
        try:
            urllib.request.urlopen(request).close()
        except urllib.error.HTTPError as error:
            sys.exit(error.read().decode())
        environment = {**os.environ, "DAGMAR_ADDR": cluster["coordinators"][0]["address"]}
        environment["DAGMAR_TOKEN_FILE"] = token
        elapsed, _ = run("wait", "r", env=environment)
        print(f"{FINISHED:,} finished and 3 failed items took {elapsed:.1f} s")
        # At once, the retry waits until the run is archived.
        locations = ("on a cluster, at once", "on a cluster, 5 s later", "in a directory")
        for name, variables, pause in zip(locations, (environment, environment, os.environ), (0, 5, 0)):
            time.sleep(pause)
            if variables is os.environ:
                elapsed, result = run("import", "r", env=environment)
                print(f"fetched in {elapsed:.1f} s {result.stderr}")
            known, started_at = len(lines("started")), time.time()
            repeated = subprocess.Popen([DAGMAR, "retry", "--quiet", "r"], env=variables)
            until(lambda: len(lines("started")) > known)
            print(f"the first starts after {float(lines('started')[known]) - started_at:.2f} s, {name}")
            repeated.wait()
    finally:
        dev("stop")


def container():
    """A step in a container, beyond `docker run` of the same image."""
    workdir = os.getcwd()
    environment = {**os.environ, "DOCKER_HOST": f"unix://{workdir}/socket"}
    locations = [f"--data-root={workdir}/data", f"--exec-root={workdir}/run", f"--pidfile={workdir}/pid"]
    locations.append(f"--host={environment['DOCKER_HOST']}")
    daemon = subprocess.Popen(
        ["dockerd", *locations, "--bridge=none", "--iptables=false", "--ip6tables=false"],
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )
    options = {"env": environment, "capture_output": True}
    try:
        until(lambda: subprocess.run(["docker", "version"], **options).returncode == 0)
        subprocess.run(["sh", "-c", IMAGE], check=True, **options)
        bare, steps = [], []
        for _ in range(5):
            started_at = time.time()
            for _ in range(10):
                argv = ["docker", "run", "--rm", "--network=none", "shell:1", "/bin/sh", "-c", ":"]
                subprocess.run(argv, check=True, **options)
            bare.append((time.time() - started_at) / 10)
            # What a run costs by itself is the same for one step and for eleven.
            elapsed = []
            for count in (1, 11):
                steps_before = ["", *(f"s{number}" for number in range(count))]
                chain = "".join(
                    f"  s{number}: {{command: ':', needs: [{steps_before[number]}]}}\n"
                    for number in range(count)
                )
                seconds, result = run("run", "-q", text=f"container: shell:1\nsteps:\n{chain}",
                                   env=environment)
                assert result.returncode == 0, result.stderr
                elapsed.append(seconds)
            steps.append((elapsed[1] - elapsed[0]) / 10)
        overhead = [1_000 * (step - one) for step, one in zip(steps, bare)]
        print(f"docker run {1_000 * statistics.median(bare):.0f} ms; a step"
              f" {1_000 * statistics.median(steps):.0f} ms, beyond it"
              f" {statistics.median(overhead):.0f} ms ({min(overhead):.0f} to {max(overhead):.0f})")
    finally:
        daemon.terminate()
        daemon.wait()


def file():
    """A large file into the catalog and out of it, beside `cp` and `sha256sum` in a pipeline."""
    with open("big", "wb") as big:
        block = os.urandom(64 << 20)
        for number in range(FILE_BYTES // len(block)):
            big.write(number.to_bytes(8, "big") + block[8:])
    os.sync()
    text = (
        "steps:\n  make: {command: 'true', catalog: {put: [big]}}\n"
        "  use: {needs: [make], command: 'true', catalog: {get: [big]}}\n"
    )
    for _ in range(3):
        started_at = time.time()
        bare = "tee copy < big | sha256sum > /dev/null; sync copy"
        subprocess.run(bare, shell=True, check=True)
        bare = time.time() - started_at
        os.remove("copy")
        subprocess.run(["rm", "-rf", ".dagmar"], check=True)
        put, result = run("run", "-q", "--run-id", "r", "--step", "make", text=text)
        assert result.returncode == 0, result.stderr
        subprocess.run(["rm", "-rf", ".dagmar"], check=True)
        both, result = run("run", "-q", "--run-id", "r", text=text)
        assert result.returncode == 0, result.stderr
        os.remove("big")
        get, result = run("run", "-q", "--step", "use", "--from", "r")
        assert result.returncode == 0, result.stderr
        os.sync()
        print(f"cp and sha256sum {bare:.1f} s; put {put:.1f} s, {bare / put:.2f} x;"
              f" get {get:.1f} s, {bare / get:.2f} x; put and checked again {both:.1f} s")
    memory = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1_024
    print(f"the largest process had {memory:.0f} MiB")


def worker_and_supervisor():
    with open("cluster/cluster.json") as file:
        pid = json.load(file)["workers"][0]["pid"]
    with open(f"/proc/{pid}/task/{pid}/children") as file:
        return [pid, *map(int, file.read().split())]


def checkpoints():
    """Ten minutes of work in one step, whose worker is killed every three minutes."""
    work = (
        "cd $DAGMAR_CHECKPOINT; i=$(cat i 2>/dev/null || echo 0); while [ $i -lt 600 ]; do "
        "sleep 1; i=$((i + 1)); echo $i > new; mv new i; done"
    )
    text = f"steps: {{work: {{command: '{work}'}}}}\n"
    dev("--detach")
    try:
        with open("cluster/cluster.json") as file:
            cluster = json.load(file)
        worker = cluster["workers"][0]["name"]
        environment = {**os.environ, "DAGMAR_ADDR": cluster["coordinators"][0]["address"]}
        environment["DAGMAR_TOKEN_FILE"] = cluster["token_file"]
        with open("pipeline.yaml", "w") as file:
            file.write(text)
        started_at = time.time()
        step = subprocess.Popen([DAGMAR, "run", "--quiet"], env=environment)
        kills = 0
        while step.poll() is None:
            if time.time() - started_at > 180 * (kills + 1):
                kills += 1
                for pid in worker_and_supervisor():
                    os.kill(pid, signal.SIGKILL)
                dev("start", worker)
            time.sleep(0.1)
        print(f"ten minutes of work took {(time.time() - started_at) / 60:.1f}, with {kills} kills")
    finally:
        dev("stop")


BENCHMARKS = {one.__name__: one for one in (retry, container, file, checkpoints)}

for benchmark in sys.argv[2:] or BENCHMARKS:
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        print(f"== {benchmark}: {BENCHMARKS[benchmark].__doc__}")
        BENCHMARKS[benchmark]()
        os.chdir("/")
