"""The workloads on Dagmar: on the cluster at DAGMAR_ADDR if it is set, otherwise locally."""

import json
import os
import sys
import threading

from dagmar import Catalog, Map, Parallel, Pipeline, PythonTask, directory, pickled

import harness
import work
from harness import case

CLUSTER = os.environ.get("DAGMAR_ADDR")
# Provides modules that are installed on the workers instead of being sent with the project.
INSTALLED = {"PYTHONPATH": os.path.expanduser("~/installed")}


def run(steps, parameters, **options):
    pipeline = Pipeline(steps, parameters=parameters, **options)
    return pipeline.run(on=CLUSTER) if CLUSTER else pipeline.run(jobs=2)


def map_step(function, **options):
    item = PythonTask("item", function, returns=["ys"], **options)
    return Map("each", item, iterate_on="xs", iterate_as="x")


def total_step():
    return PythonTask("total", work.total, returns=["sum"])


def write_step(**options):
    return PythonTask("write", work.write_files, returns=["xs"], **options)


def read_step(**options):
    return PythonTask("read", work.read_files, returns=["sum"], **options)


def four_readers(function, **options):
    readers = {f"b{i}": PythonTask("sum", function, returns=[f"y{i}"], **options) for i in range(4)}
    return Parallel("readers", branches=readers)


def sum_branches(result):
    return sum(value for name, value in result.parameters.items() if name.startswith("y"))


@case("hello", "chain")
def chain(n):
    return run([PythonTask(f"s{i}", work.add, returns=["x"]) for i in range(n)], {"x": 0})["x"]


@case("fan")
def fan(n):
    return run([map_step(work.add), total_step()], {"xs": list(range(n))})["sum"]


@case("model")
def model(n):
    return harness.model_result(run([map_step(work.predict)], {"xs": list(range(n))})["ys"])


@case("model/batch")
def model_batch(n):
    half = PythonTask("half", work.predict_all, returns=["ys"])
    each = Map("each", half, iterate_on="all", iterate_as="xs", batch=(n + 1) // 2)
    result = run([each], {"all": list(range(n))})
    return harness.model_result([y for ys in result["ys"] for y in ys])


@case("frame")
def frame(n):
    make = PythonTask("make", work.make_array, returns=[pickled("array")])
    return sum_branches(run([make, four_readers(work.sum_array)], {"n": n}))


@case("files", "files-many")
def files(n):
    steps = [write_step(catalog=Catalog(put=["data"])), read_step(catalog=Catalog(get=["data"]))]
    return run(steps, {"n": n})["sum"]


@case("files/shared", "files-many/shared")
def files_shared(n):
    """Leaves the files in the shared directory, as the other engines do."""
    return run([write_step(), read_step()], {"n": n})["sum"]


@case("files-map")
def files_map(n):
    write = PythonTask("write", "variants:write_directory", returns=[directory("data")])
    item = PythonTask("item", "variants:read_path", returns=["ys"])
    each = Map("each", item, iterate_on="data", iterate_as="path")
    return run([write, each, total_step()], {"n": n})["sum"]


@case("files-map/shared")
def files_map_shared(n):
    return run([write_step(), map_step(work.read_file), total_step()], {"n": n})["sum"]


@case("edit")
def edit(n):
    steps = [PythonTask(f"s{i}", work.stamp, returns=["stamps"], cache=True) for i in range(n - 1)]
    last = PythonTask("last", "last:last", returns=["stamps", "constant"], cache=True)
    result = run([*steps, last], {"stamps": []})
    return harness.edit_result(result["stamps"], result["constant"])


@case("runs")
def runs(n):
    """Submits runs of an installed function through the JSON API."""
    import base64
    import http.client

    with open(os.environ["DAGMAR_TOKEN_FILE"]) as file:
        token = file.read().strip()
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    client = threading.local()

    def call(method, **request):
        if not hasattr(client, "connection"):
            client.connection = http.client.HTTPConnection(CLUSTER)
        path = f"/dagmar.v1.RunService/{method}"
        client.connection.request("POST", path, json.dumps(request).encode(), headers)
        response = client.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} returned {response.status}: {body.decode()}")
        return body

    add = {
        "command_type": "python",
        "command": "installed_work.add",
        "returns": ["y"],
        "env": INSTALLED,
    }
    pipeline = json.dumps({"python": sys.executable, "parameters": {"x": 0}, "steps": {"add": add}})

    def run_once(x):
        submitted = call(
            "SubmitRun",
            requestId=base64.b64encode(os.urandom(16)).decode(),
            pipeline=pipeline,
            parameters=[{"name": "x", "json": str(x)}],
        )
        run_id = json.loads(submitted)["runId"]
        call("WatchRun", runId=run_id)  # The stream ends when the run does.
        record = json.loads(call("GetRun", runId=run_id).splitlines()[0])["record"]
        return next(int(y["json"]) for y in record["finalParameters"] if y["name"] == "y")

    return harness.measure_runs(run_once, n)


@case("runs/sdk")
def runs_sdk(n):
    def run_once(x):
        return run([PythonTask("add", work.add, returns=["y"])], {"x": x})["y"]

    return harness.measure_runs(run_once, n)


if __name__ == "__main__":
    harness.main()
