"""Resident processes: `reuse: true`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness import Project, wait_until

#: Steps have the project as `HOME_DIR`, also where they run in a copy of it.
PRELUDE = """\
import atexit, os, signal, subprocess, sys, time
import dagmar as dg

HOME_DIR = {root!r}

def note(text):
    with open(os.path.join(HOME_DIR, "notes"), "a") as file:
        file.write(f"{{text}}\\n")

def wait_for(name):
    while not os.path.exists(os.path.join(HOME_DIR, name)):
        time.sleep(0.01)

def touch(name):
    open(os.path.join(HOME_DIR, name), "w").close()

def is_first_attempt():
    return os.environ["DAGMAR_ATTEMPT"] == "1"

def pid():
    return os.getpid()
"""

#: The local runs of a host compete for GPUs of the same name, so each test process has its own.
GPUS = [f"GPU-{os.getpid()}-{name}" for name in "ab"]

Step = dict[str, Any]


def call(function: str, returns: str = "", needs: str = "", **keys: Any) -> Step:
    """A step as a class task or a function with `reuse` compiles to it. `args` is its `with`."""
    return {
        "command_type": "python",
        "command": f"work:{function}",
        "reuse": True,
        "convert_values": False,
        "with": keys.pop("args", {}),
        "returns": returns.split(),
        "needs": needs.split(),
        **keys,
    }


def each(step: Step, **keys: Any) -> Step:
    """A map over the parameter `xs`."""
    branch = {"steps": {"item": step}}
    return {"type": "map", "iterate_on": "xs", "iterate_as": "x", "branch": branch, **keys}


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


class Runs:
    """Runs a pipeline with two CPUs and two GPUs."""

    def __init__(self, project: Project, flags: list[str]) -> None:
        self.project, self.flags = project, flags
        self.on = flags if "--on" in flags else []

    def write(self, code: str, steps: dict[str, Step], **parameters: Any) -> None:
        prelude = PRELUDE.format(root=str(self.project.root))
        self.project.write("work.py", prelude + textwrap.dedent(code))
        self.project.write("pipeline.yaml", json.dumps({"parameters": parameters, "steps": steps}))

    def run(self, code: str, steps: dict[str, Step], expect: int = 0, **parameters: Any) -> Any:
        """The final parameters of the run."""
        self.write(code, steps, **parameters)
        self.project.dagmar("run", "--run-id", "r", *self.flags, expect=expect)
        return self.log()["parameters"]

    def start(self, code: str, steps: dict[str, Step], **parameters: Any) -> subprocess.Popen[str]:
        self.write(code, steps, **parameters)
        return self.project.start("run", "--run-id", "r", *self.flags)

    def log(self) -> Any:
        return json.loads(self.project.dagmar("show", "r", "-o", "json", *self.on).stdout)

    def output(self, step: str) -> str:
        result = self.project.dagmar("logs", f"r/{step}", *self.on)
        return result.stdout + result.stderr

    def attempts(self, name: str = "each") -> list[int]:
        """The number of attempts of a step, or of each item of a map."""
        step = self.log()["steps"][name]
        items = [step["branches"][f"{name}.{index}"] for index in range(len(step["branches"]))]
        tasks = [task for item in items for task in item["steps"].values()] or [step]
        return [len(task["attempts"]) for task in tasks]

    def notes(self) -> list[str]:
        return self.project.read("notes").splitlines()


class Servers:
    """A coordinator and a worker that can be restarted."""

    def __init__(self, project: Project) -> None:
        self.project = project
        self.address = project.start_coordinator()
        self.start_worker()

    def start_worker(self) -> None:
        flags = ["--join", self.address, "--task-user", str(os.geteuid()), "--cpus", "2"]
        self.worker = self.project.start("worker", "--data", "w", *flags, log="w.log")


@pytest.fixture(autouse=True)
def _gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(GPUS))


@pytest.fixture
def servers(
    project: Project, make_project: Callable[[str], Project], monkeypatch: pytest.MonkeyPatch
) -> Servers:
    servers = Servers(make_project("cluster"))
    monkeypatch.setenv("DAGMAR_TOKEN_FILE", str(servers.project / "c/token"))
    return servers


def runs_at(place: str, request: pytest.FixtureRequest) -> Runs:
    project = request.getfixturevalue("project")
    if place == "cluster":
        return Runs(project, ["--on", request.getfixturevalue("servers").address])
    return Runs(project, ["--jobs", "2", *(["--isolated"] if place == "isolated" else [])])


@pytest.fixture
def local(request: pytest.FixtureRequest) -> Runs:
    return runs_at("in place", request)


@pytest.fixture(params=["isolated", "cluster"])
def in_copies(request: pytest.FixtureRequest) -> Runs:
    return runs_at(request.param, request)


@pytest.fixture(params=["in place", "isolated", "cluster"])
def anywhere(request: pytest.FixtureRequest) -> Runs:
    return runs_at(request.param, request)


# Sharing


def test_a_class_is_constructed_once_for_each_cpu(anywhere: Runs) -> None:
    code = """
        class Model:
            def __init__(self, factor):
                note("load")
                self.factor = factor

            def __call__(self, x):
                # The first item is slow. No other may be stuck behind it.
                if x == 0:
                    wait_for("last")
                if x == 39:
                    touch("last")
                return x * self.factor
    """
    step = call("Model", "y", args={"_init_factor": 3, "x": "$x"})
    found = anywhere.run(code, {"each": each(step)}, xs=list(range(40)))
    assert found["y"] == [3 * x for x in range(40)]
    assert anywhere.notes() == ["load", "load"]


def test_steps_share_a_process_unless_it_would_differ(anywhere: Runs) -> None:
    code = """
        class Model:
            def __init__(self, name):
                self.name = name

            def __call__(self, **_):
                return [pid(), self.name]
    """
    computed = {"dagmar_expression": "parameter", "of": ["_name"]}
    variants: list[Step] = [
        {"args": {"_init_name": "a"}},
        {"args": {"_init_name": "b"}},
        {"args": {"_init_name": "a"}, "env": {"MODE": "fast"}},
        {"args": {"_init_name": computed, "_name": "c"}},
        {"args": {"_init_name": computed, "_name": "d"}},
        {"args": {"_init_name": "a", "other": "x" * 100_000}, "timeout": "1h"},
        {"args": {"_init_name": "a"}, "env": {"MODE": "fast"}},
    ]
    steps = {
        f"s{index}": call("Model", f"r{index}", f"s{index - 1}" if index else "", **keys)
        for index, keys in enumerate(variants)
    }
    found = anywhere.run(code, steps)
    pids, names = zip(*(found[f"r{index}"] for index in range(len(variants))))
    assert "".join(names) == "abacdaa"
    assert [pids.index(pid) for pid in pids] == [0, 1, 2, 3, 4, 0, 2]


def test_items_have_their_own_state(local: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "tok-4f9a2c")
    code = """
        import io, logging
        logging.basicConfig(format="%(message)s")
        os.environ["AT_IMPORT"] = "kept"

        def f(x):
            assert os.environ["ITEM"] == x
            names = "AT_IMPORT", "LEAK", "DAGMAR_ITEM"
            seen = [pid(), os.getcwd(), os.listdir(os.environ["DAGMAR_SCRATCH"])]
            seen += [*map(os.environ.get, names), "mine" in dg.get_parameters()]
            print("out", x, os.environ["TOKEN"])
            logging.warning("err %s", x)
            subprocess.run("echo child $DAGMAR_STEP", shell=True)
            open(os.path.join(os.environ["DAGMAR_SCRATCH"], "left"), "w").close()
            dg.set_parameter(mine=1)
            os.environ["LEAK"] = "1"
            os.chdir("/")
            sys.stdout = io.StringIO()
            return seen
    """
    step = call("f", "seen", env={"ITEM": "${x}"}, secrets=["TOKEN"])
    # A function of a YAML pipeline, which sees all parameters, and some as large variables.
    del step["with"], step["convert_values"]
    xs = ["a", "b" * 90_000, "c"]
    seen = local.run(code, {"each": each(step, max_parallel=1)}, xs=xs)["seen"]
    root = str(local.project.root)
    assert seen == [[seen[0][0], root, [], "kept", None, index, False] for index in "012"]
    lines = local.output("each[2].item").splitlines()
    assert sorted(lines) == ["child each[2].item", "err c", "out c ***"]


def test_the_output_of_buffered_streams_stays_with_its_item(local: Runs) -> None:
    code = """
        import ctypes

        def f(x):
            print("python", x)
            ctypes.CDLL(None).puts(b"native %d" % x)
    """
    step = call("f", args={"x": "$x"}, env={"PYTHONUNBUFFERED": ""})
    local.run(code, {"each": each(step, max_parallel=1)}, xs=[0, 1])
    assert local.output("each[0].item") == "python 0\nnative 0\n"


def test_helper_processes_live_as_long_as_their_resident(local: Runs) -> None:
    code = """
        class Loader:
            def __init__(self):
                self.helper = subprocess.Popen(
                    ["sh", "-c", "while read line; do echo helper $line >&2; echo; done"],
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0,
                )
                daemon = "setsid sleep 600 >/dev/null 2>&1 & echo $!"
                self.daemon = int(subprocess.check_output(daemon, shell=True))

            def __call__(self, x):
                self.helper.stdin.write(f"{x}\\n".encode())
                self.helper.stdout.readline()
                os.kill(self.daemon, 0)
                return [self.helper.pid, self.daemon]

        def check(pids):
            assert not any(os.path.exists(f"/proc/{pid}/cwd") for pid in pids)
    """
    gpus = {"gpus": 2}
    steps = {
        "a": call("Loader", "first", args={"x": 1}, resources=gpus),
        # Orphans are swept when a process ends.
        "between": {"command": "true", "needs": ["a"]},
        "b": call("Loader", "pids", "between", args={"x": 2}, resources=gpus),
        "check": call("check", "", "b", args={"pids": "$pids"}, resources=gpus, reuse=False),
    }
    found = local.run(code, steps)
    assert found["first"] == found["pids"]
    assert local.output("b") == "helper 2\n"


# Failures


@pytest.mark.parametrize(
    ("failure", "processes"),
    [
        ("raise ValueError", 1),
        ("sys.exit(3)", 1),
        ("os._exit(3)", 2),
        ("os.kill(pid(), signal.SIGKILL)", 2),
    ],
)
def test_a_failure_costs_only_its_item_an_attempt(
    anywhere: Runs, failure: str, processes: int
) -> None:
    code = f"""
        note("import")

        def f(x):
            if x == 1 and is_first_attempt():
                {failure}
    """
    step = call("f", args={"x": "$x"}, retry=2, resources={"cpus": 2})
    anywhere.run(code, {"each": each(step)}, xs=[0, 1, 2, 3])
    assert anywhere.attempts() == [1, 2, 1, 1]
    assert len(anywhere.notes()) == processes


def test_a_timeout_ends_the_process(local: Runs) -> None:
    code = """
        def f(hangs):
            if hangs:
                time.sleep(600)
            return pid()
    """
    steps = {
        "a": call("f", "before", args={"hangs": False}),
        "b": call("f", "", "a", args={"hangs": True}, timeout="200ms", on_failure="c"),
        "c": call("f", "after", args={"hangs": False}),
    }
    del steps["c"]["needs"]
    found = local.run(code, steps)
    assert found["before"] != found["after"]
    assert "time" in local.log()["steps"]["b"]["attempts"][0]["message"]


def test_the_timeout_starts_after_the_constructor(local: Runs) -> None:
    code = """
        class Model:
            def __init__(self):
                time.sleep(0.3)
                note("loaded")

            def __call__(self):
                time.sleep(600)
    """
    local.run(code, {"a": call("Model", timeout="50ms")}, expect=1)
    assert local.notes() == ["loaded"]
    assert "time" in local.log()["steps"]["a"]["attempts"][0]["message"]


def test_a_failed_constructor_is_tried_again(local: Runs) -> None:
    code = """
        class Model:
            def __init__(self):
                note(pid())
                if is_first_attempt():
                    raise OSError("no weights")

            def __call__(self):
                pass
    """
    local.run(code, {"a": call("Model", retry=2)})
    first, second = local.notes()
    assert first == second
    error = local.log()["steps"]["a"]["attempts"][0]["last_lines"]
    assert "OSError: no weights" in error
    assert "calls.py" not in error


def test_a_process_that_dies_while_idle_costs_no_attempt(local: Runs) -> None:
    code = """
        def stop(victim):
            os.kill(victim, signal.SIGSTOP)
            note(victim)
    """
    steps = {
        "a": call("pid", "first"),
        "stop": call("stop", "", "a", args={"victim": "$first"}, reuse=False),
        "b": call("pid", "second", "stop"),
    }
    run = local.start(code, steps)
    victim = int(wait_until("the process is stopped", local.notes)[0])

    def has_started() -> bool:
        attempts = local.log()["steps"].get("b", {}).get("attempts", [])
        return any(attempt["start_time"] for attempt in attempts)

    wait_until("the next step was sent to it", has_started)
    os.kill(victim, signal.SIGKILL)
    assert run.wait() == 0
    assert local.attempts("b") == [1]


def test_cancelling_leaves_nothing_behind(anywhere: Runs) -> None:
    code = """
        def f():
            note(f"{pid()} {subprocess.Popen(['sleep', '600'], start_new_session=True).pid}")
            time.sleep(600)
    """
    run = anywhere.start(code, {"a": call("f")})
    pids = [int(pid) for pid in wait_until("the step runs", anywhere.notes)[0].split()]
    anywhere.project.dagmar("cancel", "r", *anywhere.on)
    run.wait()
    wait_until("its processes are gone", lambda: not any(map(is_alive, pids)))


def test_a_process_shuts_down_normally(local: Runs) -> None:
    code = """
        atexit.register(note, "atexit")

        class Model:
            def __call__(self):
                pass

            def __del__(self):
                note("del")
    """
    local.run(code, {"a": call("Model")})
    assert local.notes() == ["del", "atexit"]


def test_a_new_worker_adopts_the_running_item(project: Project, servers: Servers) -> None:
    runs = Runs(project, ["--on", servers.address])
    code = """
        def slow():
            note(pid())
            wait_for("restarted")
            import lazy
            with open("out.txt", "w") as file:
                file.write(lazy.TEXT)
            return dg.File("out.txt")

        def read(file):
            return file.read_text()
    """
    project.write("lazy.py", "TEXT = 'adopted'")
    steps = {
        "idle": call("pid", "idle_pid"),
        "slow": call("slow", "file", "idle"),
        "read": call("read", "text", "slow", args={"file": "$file"}),
        "again": call("pid", "next_pid", "read"),
    }
    run = runs.start(code, steps)
    busy = int(wait_until("the step runs", runs.notes)[0])
    idle = runs.log()["steps"]["idle"]["outputs"]["idle_pid"]
    servers.worker.kill()
    servers.worker.wait()
    servers.start_worker()
    wait_until("the idle process of the old worker has exited", lambda: not is_alive(idle))
    project.write("restarted")
    assert run.wait() == 0
    assert runs.log()["parameters"]["text"] == "adopted"
    assert runs.notes() == [str(busy)]
    wait_until("the adopted process has exited", lambda: not is_alive(busy))


# Resources


def test_a_process_keeps_its_gpu_until_other_work_needs_it(anywhere: Runs) -> None:
    code = """
        def f(x):
            if x < 2:
                touch(f"gpu-{x}")
                wait_for(f"gpu-{1 - x}")
                # Slow to exit, so that a step that did not wait would find the process.
                atexit.register(time.sleep, 0.2)
            return [pid(), os.environ["CUDA_VISIBLE_DEVICES"]]

        def train(seen):
            assert not any(os.path.exists(f"/proc/{pid}") for pid, _ in seen)
            return os.environ["CUDA_VISIBLE_DEVICES"]
    """
    one, both = {"gpus": 1}, {"gpus": 2}
    steps = {
        "each": each(call("f", "seen", args={"x": "$x"}, resources=one)),
        "train": call("train", "all", "each", args={"seen": "$seen"}, resources=both, reuse=False),
        # There is more work for the function.
        "again": call("f", "", "train", args={"x": 9}, resources=one),
    }
    found = anywhere.run(code, steps, xs=list(range(8)))
    assert sorted(gpu for _, gpu in {tuple(item) for item in found["seen"]}) == GPUS
    assert found["all"] == ",".join(GPUS)
    assert anywhere.attempts("train") == [1]


# Files


def test_items_take_turns_in_the_directory_of_their_process(in_copies: Runs) -> None:
    code = """
        class Writer:
            def __init__(self, weights):
                self.weights = weights
                with open("downloaded", "w") as file:
                    file.write("d")

            def __call__(self, x):
                lazy = __import__(f"lazy{x}")
                assert os.path.dirname(lazy.__file__) == os.path.dirname(__file__) == os.getcwd()
                # Large enough to be linked into the store, if nothing were to write it again.
                with open("out.txt", "w") as file:
                    text = f"{x}{open('downloaded').read()}{self.weights.read_text()}"
                    file.write(text.ljust(2 << 20))
                return dg.File("out.txt")

        def weights():
            with open("weights", "w") as file:
                file.write("w")
            return dg.File("weights")

        def read(files):
            return [file.read_text().strip() for file in files]
    """
    for x in range(6):
        in_copies.project.write(f"lazy{x}.py")
    step = call("Writer", "file", args={"_init_weights": "$weights", "x": "$x"})
    steps = {
        "weights": call("weights", "weights"),
        "each": each(step, needs=["weights"]),
        "read": call("read", "texts", "each", args={"files": "$file"}),
    }
    assert in_copies.run(code, steps, xs=list(range(6)))["texts"] == [f"{x}dw" for x in range(6)]


def test_an_item_finds_only_its_own_artifacts_and_checkpoint(in_copies: Runs) -> None:
    code = """
        from pathlib import Path

        def f(x):
            found = sorted(str(path) for path in Path().glob("*/*.txt"))
            checkpoint = Path(os.environ["DAGMAR_CHECKPOINT"])
            found += os.listdir(checkpoint)
            note(f"{x} {pid()} {Path('out/old.txt').read_text()} {' '.join(found)}")
            for path in (f"out/{x}.txt", "out/old.txt", checkpoint / f"saved-{x}"):
                Path(path).parent.mkdir(exist_ok=True)
                Path(path).write_text(x)
            assert x == "b" or not is_first_attempt()
    """
    in_copies.project.write("out/old.txt", "submitted")
    catalog = {"get": ["in/${x}.txt"], "put": ["out/*.txt"]}
    keys: Step = {"catalog": catalog, "retry": 2, "resources": {"cpus": 2}}
    steps = {
        "make": {"command": "mkdir in; touch in/a.txt in/b.txt", "catalog": {"put": ["in/"]}},
        "each": each(call("f", args={"x": "$x"}, **keys), needs=["make"], max_parallel=1),
        "list": {"command": "ls out", "catalog": {"get": ["out/*.txt"]}, "needs": ["each"]},
    }
    in_copies.run(code, steps, xs=["a", "b"])
    pid = in_copies.notes()[0].split()[1]
    assert in_copies.notes() == [
        f"a {pid} submitted in/a.txt out/old.txt",
        f"a {pid} submitted in/a.txt out/old.txt saved-a",
        f"b {pid} submitted in/b.txt out/old.txt",
    ]
    assert in_copies.output("list").split() == ["a.txt", "b.txt", "old.txt"]


def test_traced_items_share_a_process(anywhere: Runs) -> None:
    code = """
        def f(x):
            return pid()
    """
    step = call("f", "pids", args={"x": "$x"}, cache=True)
    pids = anywhere.run(code, {"each": each(step, max_parallel=1)}, xs=[1, 2, 3])["pids"]
    assert len(set(pids)) == 1


def test_items_share_an_event_loop(local: Runs) -> None:
    code = """
        import asyncio

        async def leave():
            sys.exit(3)

        class Client:
            def __init__(self):
                self.requests = asyncio.Queue()
                self.server = asyncio.get_event_loop().create_task(self.serve())

            async def serve(self):
                try:
                    while True:
                        (await self.requests.get()).set_result(None)
                finally:
                    note("closed")

            async def __call__(self, x):
                assert asyncio.get_running_loop() is self.server.get_loop()
                if x == 2 and is_first_attempt():
                    await asyncio.wait([asyncio.create_task(leave())])
                self.requests.put_nowait(reply := asyncio.Future())
                await reply
                note(x)
    """
    step = call("Client", args={"x": "$x"}, retry=2)
    local.run(code, {"each": each(step, max_parallel=1)}, xs=[1, 2, 3])
    wait_until("the loop is closed", lambda: "closed" in local.notes())
    assert local.notes() == ["1", "2", "3", "closed"]
