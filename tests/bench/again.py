#!/usr/bin/env python3
"""The figures of runs that go on, and of files: python3 tests/bench/again.py DAGMAR [FIGURE…]

`container` starts an engine of its own, which needs root. `keep` takes twelve minutes.
"""

import base64
import json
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


def run(*words, text=None, **options):
    """Runs Dagmar on a pipeline; returns the seconds that it took, and what it said."""
    if text is not None:
        with open("pipeline.yaml", "w") as file:
            file.write(text)
    began = time.time()
    ran = subprocess.run([DAGMAR, *words], capture_output=True, text=True, **options)
    return time.time() - began, ran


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
    room = os.getcwd()
    text = (
        "steps:\n"
        "  done: {type: map, iterate_on: many, iterate_as: x,"
        " branch: {steps: {s: {command: [/bin/true]}}}}\n"
        "  bad: {type: map, iterate_on: few, iterate_as: x, branch: {steps: {s: {command:"
        f" 'date +%s.%N >> {room}/began; test -e {room}/ok'}}}}}}}}\n"
    )
    with open("pipeline.yaml", "w") as file:
        file.write("parameters: {many: [], few: []}\n" + text)
    graph = subprocess.check_output([DAGMAR, "graph", "pipeline.yaml", "-o", "proto"])
    # The worker itself completes the tasks that ran `/bin/true`: a million processes take long.
    words, noop = b"\x0a\x0b\x0a\x09/bin/true", b"\x1a\x00"
    at = graph.index(words)
    length = bytes([graph[at - 1] - len(words) + len(noop)])
    graph = graph[: at - 1] + length + noop + graph[at + len(words) :]
    dev("--detach")
    try:
        with open("cluster/cluster.json") as file:
            cluster = json.load(file)
        address, token = cluster["coordinators"][0]["address"], cluster["token_file"]
        with open(token) as file:
            headers = {"authorization": f"Bearer {file.read().strip()}"}
        parameters = [
            {"name": "few", "json": "[1, 2, 3]"},
            {"name": "many", "json": json.dumps(list(range(FINISHED)))},
        ]
        message = {
            "requestId": base64.b64encode(os.urandom(16)).decode(),
            "runId": "r",
            "graph": base64.b64encode(graph).decode(),
            "parameters": parameters,
        }
        address = f"http://{address}/dagmar.v1.RunService/Submit"
        headers["content-type"] = "application/json"
        request = urllib.request.Request(address, json.dumps(message).encode(), headers)
        try:
            urllib.request.urlopen(request).close()
        except urllib.error.HTTPError as refused:
            sys.exit(refused.read().decode())
        environment = {**os.environ, "DAGMAR_ADDR": cluster["coordinators"][0]["address"]}
        environment["DAGMAR_TOKEN_FILE"] = token
        took, _ = run("wait", "r", env=environment)
        print(f"{FINISHED:,} finished and 3 failed items took {took:.1f} s")
        # At once, the retry waits until the run is archived.
        places = ("on a cluster, at once", "on a cluster, 5 s later", "in a directory")
        for name, more, pause in zip(places, (environment, environment, os.environ), (0, 5, 0)):
            time.sleep(pause)
            if more is os.environ:
                took, ran = run("import", "r", env=environment)
                print(f"fetched in {took:.1f} s {ran.stderr}")
            known, began = len(lines("began")), time.time()
            again = subprocess.Popen([DAGMAR, "retry", "--quiet", "r"], env=more)
            until(lambda: len(lines("began")) > known)
            print(f"the first starts after {float(lines('began')[known]) - began:.2f} s, {name}")
            again.wait()
    finally:
        dev("stop")


def cached():
    """A second run of 1,000 steps, all of which take their results from the first."""
    steps = "".join(f"  s{number}: {{cache: true, command: 'true'}}\n" for number in range(1_000))
    text = f"steps:\n{steps}"
    first, ran = run("run", "-q", text=text)
    assert ran.returncode == 0, ran.stderr
    again = [run("run", "-q")[0] for _ in range(5)]
    taken = [run("run", "-q", "--use-cached", "@latest")[0] for _ in range(5)]
    print(f"1,000 steps {first:.2f} s; all cached {statistics.median(again):.2f} s;"
          f" with --use-cached {statistics.median(taken):.2f} s")


def container():
    """A step in a container, beyond `docker run` of the same image."""
    here = os.getcwd()
    environment = {**os.environ, "DOCKER_HOST": f"unix://{here}/socket"}
    places = [f"--data-root={here}/data", f"--exec-root={here}/run", f"--pidfile={here}/pid"]
    places.append(f"--host={environment['DOCKER_HOST']}")
    daemon = subprocess.Popen(
        ["dockerd", *places, "--bridge=none", "--iptables=false", "--ip6tables=false"],
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )
    options = {"env": environment, "capture_output": True}
    try:
        until(lambda: subprocess.run(["docker", "version"], **options).returncode == 0)
        subprocess.run(["sh", "-c", IMAGE], check=True, **options)
        bare, steps = [], []
        for _ in range(5):
            began = time.time()
            for _ in range(10):
                words = ["docker", "run", "--rm", "--network=none", "shell:1", "/bin/sh", "-c", ":"]
                subprocess.run(words, check=True, **options)
            bare.append((time.time() - began) / 10)
            # What a run costs by itself is the same for one step and for eleven.
            took = []
            for count in (1, 11):
                steps_before = ["", *(f"s{number}" for number in range(count))]
                chain = "".join(
                    f"  s{number}: {{command: ':', needs: [{steps_before[number]}]}}\n"
                    for number in range(count)
                )
                seconds, ran = run("run", "-q", text=f"container: shell:1\nsteps:\n{chain}",
                                   env=environment)
                assert ran.returncode == 0, ran.stderr
                took.append(seconds)
            steps.append((took[1] - took[0]) / 10)
        beyond = [1_000 * (step - one) for step, one in zip(steps, bare)]
        print(f"docker run {1_000 * statistics.median(bare):.0f} ms; a step"
              f" {1_000 * statistics.median(steps):.0f} ms, beyond it"
              f" {statistics.median(beyond):.0f} ms ({min(beyond):.0f} to {max(beyond):.0f})")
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
        began = time.time()
        bare = "tee copy < big | sha256sum > /dev/null; sync copy"
        subprocess.run(bare, shell=True, check=True)
        bare = time.time() - began
        os.remove("copy")
        subprocess.run(["rm", "-rf", ".dagmar"], check=True)
        put, ran = run("run", "-q", "--run-id", "r", "--step", "make", text=text)
        assert ran.returncode == 0, ran.stderr
        subprocess.run(["rm", "-rf", ".dagmar"], check=True)
        both, ran = run("run", "-q", "--run-id", "r", text=text)
        assert ran.returncode == 0, ran.stderr
        os.remove("big")
        get, ran = run("run", "-q", "--step", "use", "--from", "r")
        assert ran.returncode == 0, ran.stderr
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


def keep():
    """Ten minutes of work in one step, whose worker is killed every three minutes."""
    work = (
        "mkdir -p ckpt; i=$(cat ckpt/i 2>/dev/null || echo 0); while [ $i -lt 600 ]; do "
        "sleep 1; i=$((i + 1)); echo $i > ckpt/new; mv ckpt/new ckpt/i; done"
    )
    text = f"steps: {{work: {{keep: [ckpt/], command: '{work}'}}}}\n"
    dev("--detach")
    try:
        with open("cluster/cluster.json") as file:
            cluster = json.load(file)
        worker = cluster["workers"][0]["name"]
        environment = {**os.environ, "DAGMAR_ADDR": cluster["coordinators"][0]["address"]}
        environment["DAGMAR_TOKEN_FILE"] = cluster["token_file"]
        with open("pipeline.yaml", "w") as file:
            file.write(text)
        began = time.time()
        step = subprocess.Popen([DAGMAR, "run", "--quiet"], env=environment)
        kills = 0
        while step.poll() is None:
            if time.time() - began > 180 * (kills + 1):
                kills += 1
                for pid in worker_and_supervisor():
                    os.kill(pid, signal.SIGKILL)
                dev("start", worker)
            time.sleep(0.1)
        print(f"ten minutes of work took {(time.time() - began) / 60:.1f}, with {kills} kills")
    finally:
        dev("stop")


FIGURES = {one.__name__: one for one in (retry, cached, container, file, keep)}

for figure in sys.argv[2:] or FIGURES:
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        print(f"== {figure}: {FIGURES[figure].__doc__}")
        FIGURES[figure]()
        os.chdir("/")
