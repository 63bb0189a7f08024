"""Awaited calls, streams and multi-node steps give the result of plain Python, while the workers
and the leader are killed."""

import json
import shutil
import threading
from collections import Counter

import pytest

from faults import Cluster, SlowServer, wait_until
from harness import REPOSITORY, SUITE, Project

#: The machines are killed after this many requests have been answered.
ANSWERED = 15


class Run:
    """A run of one of the programs in `programs/durable`, which has stopped at the server."""

    def __init__(self, user, cluster, server, program):
        self._user = user
        self._variables = cluster.variables | {"PYTHONPATH": str(user.home / "sdk")}
        self._root = Project(user, SUITE / "programs/durable" / program).root

        server.hold_after(ANSWERED)
        self._dagmar("run", "main.py", "--detach", "--run-id", "it", "-p", f"url={server.url}")
        wait_until("the server holds a request", server.is_holding)

    def recorded_calls(self, step):
        statuses = self.evaluate(f"[call.status for call in dg.Run('it')[{step!r}]]")
        return statuses.count("succeeded")

    def result(self):
        return self.evaluate("dg.Run('it').wait().result")

    def in_plain_python(self, *arguments):
        return self.evaluate(f"__import__('main').in_plain_python(*{arguments!r})")

    def evaluate(self, expression):
        script = f"import json, dagmar as dg; print(json.dumps({expression}))"
        return json.loads(self._user.run(["python", "-c", script], self._root, self._variables))

    def _dagmar(self, *arguments):
        return self._user.run(["dagmar", *arguments], self._root, self._variables)


@pytest.fixture
def owner(user):
    """A user who has the SDK, and room for a cluster of their own."""
    owner = user.with_new_home()
    shutil.copytree(REPOSITORY / "sdk/python/src", owner.home / "sdk")
    return owner


@pytest.fixture
def machines(owner):
    cluster = Cluster(owner)
    yield cluster
    cluster.stop()


@pytest.fixture
def server():
    with SlowServer() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.release()
        server.shutdown()


def kill_everything_once_recorded(run, step, machines, server):
    wait_until("the answered calls are recorded", lambda: run.recorded_calls(step) == ANSWERED)
    machines.kill_leader()
    machines.reboot("worker-1", "worker-2")
    server.release()


def assert_only_lost_calls_were_repeated(server):
    counts = Counter(server.paths)
    assert [counts[path] for path in server.paths[:ANSWERED]] == [1] * ANSWERED
    assert counts[server.paths[ANSWERED]] == 2


@pytest.mark.heavy
def test_optuna_search(owner, machines, server):
    run = Run(owner, machines, server, "search.py")
    kill_everything_once_recorded(run, "tune_steps", machines, server)

    result = run.result()
    assert result["losses"] == run.in_plain_python(result["events"])
    # A function that had seen the recorded calls end in another order would have made other calls.
    assert len(set(server.paths)) == len(result["losses"])
    assert_only_lost_calls_were_repeated(server)


def test_streamed_evaluation(owner, machines, server):
    run = Run(owner, machines, server, "evaluation.py")
    kill_everything_once_recorded(run, "judge", machines, server)

    result = run.result()
    assert_only_lost_calls_were_repeated(server)
    assert result == run.in_plain_python(server.url)


@pytest.mark.heavy
@pytest.mark.parametrize("worker", ["worker-1", "worker-2"])
def test_distributed_training(owner, machines, server, worker):
    run = Run(owner, machines, server, "training.py")
    machines.kill_leader()
    machines.reboot(worker)
    server.release()

    assert run.result() == pytest.approx(run.in_plain_python(), rel=1e-9)
