"""The workloads on Dagmar: on the cluster at DAGMAR_ADDR if it is set, otherwise locally.

Each pipeline has a module of its own, which is written as the README teaches. That matters, because
every step imports its module, with the decorators and whatever else is at its top.
"""

import importlib
import os
import sys

import harness
from harness import case

# Provides modules that are installed on the workers instead of being sent with the project.
INSTALLED = {"PYTHONPATH": os.path.expanduser("~/installed")}
# The cases whose module is not named after them.
MODULES = {
    "hello": "chain",
    "lightning": "training",
    "files-many": "files",
    "files/shared": "shared_files",
    "files-many/shared": "shared_files",
    "runs/sdk": "runs",
}
# The variants that only set `reuse` on the workload's pipeline.
REUSE = {"reuse": True, "no-reuse": False}


def load_pipeline():
    workload, _, variant = harness.CASE.partition("/")
    name = workload if variant in REUSE else harness.CASE
    module = importlib.import_module(MODULES.get(name, name.replace("-", "_")))
    return module.flow.options(reuse=REUSE[variant]) if variant in REUSE else module.flow


@case("hello", "hello/no-reuse", "chain", "chain/no-reuse")
def chain(n):
    return flow.run().result


@case("fan", "fan/reuse", "fan/no-reuse", "ml-map", "ml-map/no-reuse")
def fan(n):
    return flow.run(xs=list(range(n))).result


@case("lightning")
def lightning(n):
    return flow.run(n=n).result


@case("model")
def model(n):
    return harness.model_result(flow.run(xs=list(range(n))).result)


@case("frame")
def frame(n):
    return sum(flow.run(n=n).result)


@case("files", "files/shared", "files-many", "files-many/shared")
@case("files-map", "files-map/no-reuse")
def files(n):
    return flow.run(n=n).result


@case("edit")
def edit(n):
    return harness.edit_result(*flow.run().result)


@case("awaits", "awaits/no-reuse")
def awaits(n):
    return flow.run(n=n).result


@case("stream", "stream/no-reuse")
def stream(n):
    return harness.stream_result(flow.run(n=n).result)


@case("inference")
def inference(n):
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"  # Makes a local run offer a GPU.
    return harness.inference_result(flow.run(xs=list(range(n))).result)


@case("slow-calls")
def slow_calls(n):
    return harness.slow_calls_result(flow.run(xs=list(range(n))).result)


@case("long-stream")
def long_stream(n):
    return harness.measure_memory(lambda: flow.run(n=n).result)


@case("runs")
def runs(n):
    """Submits runs of an installed function through the JSON API."""
    import base64
    import http.client
    import json
    import threading

    with open(os.environ["DAGMAR_TOKEN_FILE"]) as file:
        token = file.read().strip()
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    client = threading.local()

    def call(method, **request):
        if not hasattr(client, "connection"):
            client.connection = http.client.HTTPConnection(os.environ["DAGMAR_ADDR"])
        path = f"/dagmar.v1.RunService/{method}"
        client.connection.request("POST", path, json.dumps(request).encode(), headers)
        response = client.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} returned {response.status}: {body.decode()}")
        return body

    add = {
        "command_type": "python",
        "command": "installed_runs.add",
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
    return harness.measure_runs(lambda x: flow.run(x=x).result, n)


if __name__ == "__main__":
    flow = load_pipeline()
    harness.main()
