#!/usr/bin/env python3
"""Measures the limits in docs/reference/tested-limits.md, with the program in load_test/.

Each measurement starts three coordinators with their default settings, and prints one line of JSON.
A case then compares its figures with their targets. The exit code is 1 if one was missed.
"""

import argparse
import collections
import contextlib
import http.client
import json
import math
import operator
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

# A worker has a connection to each coordinator, and a process has a limit on open files.
WORKERS_PER_PROCESS = 5_000
COMPARISONS = {"<=": operator.le, ">=": operator.ge, "==": operator.eq}
PAGE_REQUESTS = 1_000


def wait_until(what, poll, timeout=300):
    deadline = time.monotonic() + timeout
    while not (result := poll()):
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.2)
    return result


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


class Process:
    """A process whose output goes to the files NAME.out and NAME.err."""

    def __init__(self, command, name):
        self.out = name.with_suffix(".out")
        self.err = name.with_suffix(".err")
        environment = {**os.environ, "TMPDIR": str(name.parent)}
        with self.out.open("w") as out, self.err.open("w") as err:
            self.child = subprocess.Popen(command, stdout=out, stderr=err, env=environment)
        self.proc = Path(f"/proc/{self.child.pid}")

    def fail(self):
        sys.exit(
            f"{self.err.stem} exited with {self.child.poll()}:\n{self.err.read_text()[-4000:]}"
        )

    def check_alive(self):
        if self.child.poll() is not None:
            self.fail()

    def has_printed(self, text):
        self.check_alive()
        return text in self.err.read_text()

    def stop(self, kind=signal.SIGKILL):
        self.child.send_signal(kind)
        self.child.wait()

    def cpu_seconds(self):
        # This is the id that clock_getcpuclockid(3) returns. Its clock includes ended threads.
        return time.clock_gettime(~self.child.pid << 3 | 2)

    def thread_seconds(self):
        """The CPU time of the living threads, by id and name."""
        seconds = collections.Counter()
        for task in (self.proc / "task").iterdir():
            with contextlib.suppress(OSError):
                name, fields = (task / "stat").read_text().split("(", 1)[1].rsplit(") ", 1)
                user, system = fields.split()[11:13]
                seconds[task.name, name] = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
        return seconds

    def peak_megabytes(self):
        kibibytes = (self.proc / "status").read_text().split("VmHWM:")[1].split()[0]
        return round(int(kibibytes) * 1024 / 1e6)


@dataclass
class Coordinator:
    process: Process
    address: str
    token_file: Path

    def request(self, path, body=None, namespace="default", times=1):
        headers = {
            "authorization": f"Bearer {self.token_file.read_text().strip()}",
            "content-type": "application/json",
            "dagmar-namespace": namespace,
        }
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            for _ in range(times):
                connection.request("POST" if body else "GET", path, body, headers)
                response = connection.getresponse()
                text = response.read().decode()
                if response.status != 200:
                    raise OSError(f"{path}: {text}")
        return text

    def metric(self, name, label=""):
        """The sum of the series of a metric whose labels contain `label`."""
        total = 0
        for line in self.request("/metrics").splitlines():
            if line.startswith((name + " ", name + "{")) and label in line:
                total += float(line.split()[-1])
        return total

    def succeeded_steps(self):
        return self.metric("dagmar_steps_ended_total", "succeeded")


@dataclass
class Usage:
    """What the leader did and used during one measurement."""

    seconds: float
    steps: float
    elections: float
    leader_cores: float
    leader_cores_by_thread: dict
    leader_peak_megabytes: int
    generator_cores: float
    generator_peak_megabytes: int

    def milliseconds_per_step(self, idle_cores=0):
        if self.elections or not self.steps:
            sys.exit("cannot attribute the CPU time: there was an election, or no step has ended")
        return (self.leader_cores - idle_cores) * self.seconds / self.steps * 1e3


class Cluster(contextlib.ExitStack):
    """Three coordinators in a temporary directory, and the processes that load them."""

    def __init__(self, dagmar, load_test):
        super().__init__()
        self.dagmar = dagmar
        self.load_test = load_test
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="scale-")))
        self.addresses = free_addresses(3)
        self.members = ",".join(self.addresses)
        self.as_admin = ["--on", self.members, "--token-file", self.directory / "c0/token"]
        self.coordinators = []
        self.generators = []

    def run(self, *arguments):
        return subprocess.check_output([self.dagmar, *arguments], text=True)

    def spawn(self, name, *arguments, program=None, stop_with=signal.SIGKILL):
        process = Process([program or self.dagmar, *arguments], self.directory / name)
        self.callback(process.stop, stop_with)
        return process

    def start_coordinators(self):
        (self.directory / "store").mkdir()
        secrets = self.directory / "secrets"
        init = self.spawn("init", "coordinator", "init", "--data", secrets)
        if init.child.wait() != 0:
            init.fail()
        # With one local token, the admin's connection can move to any coordinator.
        (secrets / "token").touch(0o600)
        (secrets / "token").write_text(os.urandom(32).hex())
        for number, address in enumerate(self.addresses):
            data = shutil.copytree(secrets, self.directory / f"c{number}")
            flags = ["--data", data, "--listen", address, "--members", self.members]
            flags += ["--store", f"file://{self.directory}/store"]
            process = self.spawn(data.name, "coordinator", *flags)
            self.coordinators.append(Coordinator(process, address, data / "token"))
        self.leader()

    def leader(self):
        def find():
            for coordinator in self.coordinators:
                coordinator.process.check_alive()
                with contextlib.suppress(OSError):
                    if coordinator.metric("dagmar_raft_is_leader"):
                        return coordinator
            return None

        return wait_until("there is a leader", find)

    def start_real_workers(self, count, cpus):
        token = self.directory / "join-token"
        token.touch(0o600)
        token.write_text(
            self.run("token", "create", "worker", "-q", f"--uses={count}", *self.as_admin)
        )
        # Workers that run as root give the steps to other users.
        self.directory.chmod(0o755)
        workers = []
        for number in range(count):
            data = self.directory / f"w{number}"
            flags = ["--join", self.members, "--token-file", token, "--data", data]
            flags += [f"--name={data.name}", f"--cpus={cpus}", f"--resource=memory={cpus}GiB"]
            if os.geteuid() != 0:
                flags.append("--mix-namespaces")
            workers.append(self.spawn(data.name, "worker", *flags, stop_with=signal.SIGINT))
        leader = self.leader()
        wait_until(
            "all have joined", lambda: leader.metric("dagmar_workers", '"connected"') == count
        )
        return workers

    def start_load(self, *flags, **totals):
        """Starts load tests that each have `flags`, and their share of the counts in `totals`."""
        processes = max(1, math.ceil(totals.get("workers", 0) / WORKERS_PER_PROCESS))
        for number in range(processes):
            arguments = ["--duration=1d", "-o", "json", *self.as_admin, *flags]
            for name, total in totals.items():
                share = (total + number) // processes
                arguments.append(f"--{name.replace('_', '-')}={share}")
            # The workers of the first process share one address. The others get several, because
            # binding a socket is slow once an address has few free ports.
            if number > 0:
                arguments += [f"--source-address=127.0.{number}.{host}" for host in range(1, 9)]
            self.generators.append(self.spawn(f"load{number}", *arguments, program=self.load_test))

        def is_measuring():
            return all(generator.has_printed("measuring") for generator in self.generators)

        wait_until("the load is complete", is_measuring, timeout=4 * 3600)

    def measure(self, seconds):
        leader = self.leader()
        term = leader.metric("dagmar_raft_term")
        steps = leader.succeeded_steps()
        threads = leader.process.thread_seconds()
        leader_cpu = leader.process.cpu_seconds()
        generator_cpu = sum(map(Process.cpu_seconds, self.generators))
        time.sleep(seconds)

        for process in [leader.process, *self.generators]:
            process.check_alive()
        leader_cpu = leader.process.cpu_seconds() - leader_cpu
        generator_cpu = sum(map(Process.cpu_seconds, self.generators)) - generator_cpu
        by_name = collections.Counter()
        for (_, name), used in (leader.process.thread_seconds() - threads).items():
            by_name[name] += used / seconds
        usage = Usage(
            seconds=seconds,
            steps=leader.succeeded_steps() - steps,
            elections=self.leader().metric("dagmar_raft_term") - term,
            leader_cores=leader_cpu / seconds,
            leader_cores_by_thread={name: round(cores, 4) for name, cores in by_name.most_common()},
            leader_peak_megabytes=leader.process.peak_megabytes(),
            generator_cores=generator_cpu / seconds,
            generator_peak_megabytes=sum(map(Process.peak_megabytes, self.generators)),
        )
        print(json.dumps(asdict(usage)), flush=True)
        return usage

    def stop_load(self, clean_up=False):
        """Returns the reports of the load tests."""
        for generator in self.generators:
            generator.child.send_signal(signal.SIGINT)
            # A second signal skips the cleanup, which a cluster that is deleted does not need.
            if not clean_up:
                generator.child.send_signal(signal.SIGTERM)
        reports = []
        for generator in self.generators:
            code = generator.child.wait()
            output = generator.out.read_text()
            if not output or (clean_up and code != 128 + signal.SIGINT):
                generator.fail()
            reports.append(json.loads(output))
            print(json.dumps(reports[-1]), flush=True)
        return reports

    def kill_leader(self):
        leader = self.leader()
        leader.process.stop()
        self.coordinators.remove(leader)


class Bench:
    """The options of the command line, and whether a target was missed."""

    def __init__(self, options):
        self.options = options
        self.has_missed = False

    def size(self, full):
        return math.ceil(full * self.options.scale)

    def seconds(self, default):
        return self.options.seconds or default

    @contextlib.contextmanager
    def cluster(self, title):
        with Cluster(self.options.dagmar.resolve(), self.options.load_test.resolve()) as cluster:
            cluster.start_coordinators()
            leader = cluster.leader().process.child.pid
            print(
                f"== {title} (in {cluster.directory}; the leader is process {leader})", flush=True
            )
            yield cluster

    def expect(self, name, value, comparison, target):
        is_met = COMPARISONS[comparison](value, target)
        self.has_missed |= not is_met
        verdict = "met" if is_met else "MISSED"
        print(f"{verdict}: {name}: {value:g} (target {comparison} {target:g})", flush=True)


def total(reports, name):
    return sum(report["simulated"][name] for report in reports)


def count(reports, latency):
    return sum(report["simulated"][latency]["count"] for report in reports)


def longest(reports, latency):
    return max(report["simulated"][latency]["max_seconds"] or math.inf for report in reports)


def failed_requests(reports):
    return sum(method["failed"] for report in reports for method in report["requests"].values())


def start_full_load(bench, cluster, **totals):
    flags = ["--step-time=5m", "--shapes=10", "--priorities=3", "--namespaces=2"]
    size = bench.size(10_000)
    cluster.start_load(*flags, workers=size, runs=size, viewers=bench.size(100), **totals)


def full(bench):
    """10,000 workers, 150,000 running steps, 10,000 open runs and 100 viewers."""
    with bench.cluster("full load") as cluster:
        term = cluster.leader().metric("dagmar_raft_term")
        start_full_load(bench, cluster, churn=bench.size(20))
        usage = cluster.measure(bench.seconds(600))
        elections = cluster.leader().metric("dagmar_raft_term") - term
        reports = cluster.stop_load()
    bench.expect(
        "running steps", total(reports, "mean_running_steps"), ">=", 0.97 * bench.size(150_000)
    )
    bench.expect("elections, also while the load grew", elections, "==", 0)
    bench.expect("peak MB of the leader", usage.leader_peak_megabytes, "<=", 2_000)
    bench.expect("repeated steps", total(reports, "repeated_steps"), "==", 0)
    bench.expect("failed requests", failed_requests(reports), "==", 0)


def step_cost(bench, workers, *flags):
    """The leader's CPU time for a step, at 500 steps a second, beyond what idle workers cost."""
    size = bench.size(workers)
    with bench.cluster(f"{size} idle workers") as cluster:
        cluster.start_load(workers=size, runs=0)
        idle = cluster.measure(bench.seconds(20))
    with bench.cluster(" ".join([f"{size} busy workers", *flags])) as cluster:
        cluster.start_load(f"--step-time={workers * 30}ms", *flags, workers=size, runs=size)
        # Submitting and archiving runs is part of the cost, so wait until the first ones end.
        wait_until("a run ends", lambda: cluster.leader().metric("dagmar_runs_ended_total"), 900)
        cost = cluster.measure(bench.seconds(60)).milliseconds_per_step(idle.leader_cores)
        cluster.stop_load()
    print(f"{cost:.3f} ms of the leader's CPU for a step")
    return cost


def compare_step_cost(bench, workers, *flags):
    ratio = step_cost(bench, workers, *flags) / step_cost(bench, 100)
    bench.expect("CPU for a step, against the small cluster", ratio, "<=", 1.5)


def cpu_workers(bench):
    """The CPU time for a step with 10,000 workers and runs, against 100."""
    compare_step_cost(bench, 10_000)


def cpu_shapes(bench):
    """The same with 1,000 different resource requests on 1,000 workers."""
    compare_step_cost(bench, 1_000, f"--shapes={bench.size(1_000)}")


def cpu_removed(bench):
    """The same on 100 workers, after 100,000 were removed."""
    compare_step_cost(bench, 100, f"--removed-workers={bench.size(100_000)}")


def page_cost(bench, workers):
    with bench.cluster(f"pages of runs with {workers * 64} running steps") as cluster:
        flags = ["--cpus=64", "--width=16", "--step-time=1d", "--spread=0"]
        cluster.start_load(*flags, workers=workers, runs=4 * bench.size(250))
        idle = cluster.measure(bench.seconds(10))
        leader = cluster.leader()
        listed = json.loads(leader.request("/dagmar.v1.NamespaceService/ListNamespaces", "{}"))
        namespace = listed["namespaces"][-1]["name"]

        started_at = time.monotonic()
        before = leader.process.cpu_seconds()
        pages = bench.size(PAGE_REQUESTS)
        leader.request("/dagmar.v1.RunService/ListRuns", '{"pageSize": 50}', namespace, pages)
        used = leader.process.cpu_seconds() - before
        used -= idle.leader_cores * (time.monotonic() - started_at)
        cluster.stop_load()
    print(f"{used / pages * 1e3:.3f} ms of the leader's CPU for a page")
    return used


def page(bench):
    """The CPU time for a page of runs with 16,000 running steps, against none."""
    ratio = page_cost(bench, bench.size(250)) / page_cost(bench, 0)
    bench.expect("CPU for a page, against no running steps", ratio, "<=", 2)


def oversized(bench):
    """How busy 1,000 workers are behind 1,000 resource requests that fit nowhere."""
    size = bench.size(1_000)
    with bench.cluster("oversized steps") as cluster:
        cluster.start_load("--cpus=4", "--width=8", workers=size, runs=size, oversized=size)
        cluster.measure(bench.seconds(60))
        reports = cluster.stop_load()
    bench.expect("percent of CPUs busy", total(reports, "busy_percent") / len(reports), ">=", 97)


def urgent(bench):
    """When 50 urgent steps that each need a whole worker start on 1,000 busy workers."""
    size = bench.size(1_000)
    steps = bench.size(50)
    longest_step = 30
    with bench.cluster("urgent steps") as cluster:
        flags = ["--cpus=8", "--width=16", "--step-time=20s", "--spread=50"]
        cluster.start_load(*flags, workers=size, runs=size, urgent=steps)
        cluster.measure(bench.seconds(2 * longest_step + 5))
        reports = cluster.stop_load()
    bench.expect("urgent steps started", count(reports, "urgent_starts"), "==", steps)
    bench.expect(
        "seconds until the last", longest(reports, "urgent_starts"), "<=", 2 * longest_step
    )


def failover(bench):
    """The leader is killed under the full load, with exclusive steps on 1% of the workers."""
    with bench.cluster("failover") as cluster:
        start_full_load(bench, cluster, exclusive=bench.size(100))
        cluster.measure(bench.seconds(30))
        cluster.kill_leader()
        usage = cluster.measure(bench.seconds(90))
        reports = cluster.stop_load()
    bench.expect("further elections", usage.elections, "==", 0)
    bench.expect("repeated steps", total(reports, "repeated_steps"), "==", 0)
    bench.expect("workers that are not back", total(reports, "disconnected_workers"), "==", 0)
    bench.expect(
        "seconds for exclusive workers", longest(reports, "exclusive_reconnects"), "<=", 20
    )
    bench.expect("seconds for all workers", longest(reports, "reconnects"), "<=", 60)


def real(bench):
    """The same load on 100 real workers and on 100 simulated ones."""
    size = bench.size(100)
    flags = ["--step-time=4s", "--width=8"]
    with bench.cluster("real workers") as cluster:
        cluster.start_real_workers(size, cpus=4)
        cluster.start_load(*flags, "--real-workers", runs=size)
        # A real worker prepares itself for a namespace when it gets the first step of it.
        wait_until("steps end", lambda: cluster.leader().succeeded_steps() >= 8 * size)
        actual = cluster.measure(bench.seconds(60))
        cluster.stop_load(clean_up=True)
    with bench.cluster("simulated workers") as cluster:
        cluster.start_load(*flags, "--cpus=4", "--spread=0", workers=size, runs=size)
        wait_until("steps end", lambda: cluster.leader().succeeded_steps() >= 8 * size)
        simulated = cluster.measure(bench.seconds(60))
    cpu = simulated.milliseconds_per_step() / actual.milliseconds_per_step()
    memory = simulated.leader_peak_megabytes / actual.leader_peak_megabytes
    print(f"simulated against real workers: {simulated.steps / actual.steps:.2f} x the steps,")
    print(f"{cpu:.2f} x the leader's CPU for a step, {memory:.2f} x its memory")


def tiny(bench):
    """A few workers through a failover and the cleanup. No target depends on speed."""
    with bench.cluster("tiny") as cluster:
        flags = ["--cpus=2", "--width=3", "--step-time=500ms", "--priorities=2"]
        cluster.start_load(*flags, workers=5, runs=5, viewers=4)
        cluster.measure(bench.seconds(3))
        cluster.kill_leader()
        leader = cluster.leader()
        steps = leader.succeeded_steps()
        wait_until("steps end again", lambda: leader.succeeded_steps() > steps + 30)
        reports = cluster.stop_load(clean_up=True)
    bench.expect("repeated steps", total(reports, "repeated_steps"), "==", 0)
    bench.expect("reconnects", count(reports, "reconnects"), ">=", 1)


def main():
    functions = [
        full,
        cpu_workers,
        cpu_shapes,
        cpu_removed,
        page,
        oversized,
        urgent,
        failover,
        real,
        tiny,
    ]
    cases = {function.__name__.replace("_", "-"): function for function in functions}
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"{name:12} {function.__doc__}" for name, function in cases.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("dagmar", type=Path, help="a release build")
    parser.add_argument("load_test", type=Path, help="a release build of `load-test`")
    parser.add_argument("cases", nargs="+", choices=cases, metavar="CASE")
    parser.add_argument("--scale", type=float, default=1, help="multiplies all sizes")
    parser.add_argument("--seconds", type=float, help="the length of each measurement")
    options = parser.parse_args()

    # Exiting with an exception stops the processes that were started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    bench = Bench(options)
    for case in options.cases:
        cases[case](bench)
    sys.exit(bench.has_missed)


if __name__ == "__main__":
    main()
