"""Runs a pipeline as a state machine of AWS: moto interprets it, and each task of ECS really runs.

aws.py DAGMAR RUN PARAMETERS: the pipeline and its configuration lie in the current directory.
"""

import json
import os
import socket
import subprocess
import sys
import threading
import time
import urllib.request

program, run, given = sys.argv[1:]
with socket.socket() as free:
    free.bind(("127.0.0.1", 0))
    port = free.getsockname()[1]
os.environ["MOTO_PORT"] = str(port)
address = f"http://127.0.0.1:{port}"

import boto3  # noqa: E402
from botocore.response import StreamingBody  # noqa: E402
from moto.server import ThreadedMotoServer  # noqa: E402
from moto.stepfunctions.parser.api import HistoryEventType, TaskFailedEventDetails  # noqa: E402
from moto.stepfunctions.parser.asl.component.common.error_name import (  # noqa: E402
    failure_event, states_error_name, states_error_name_type,
)
from moto.stepfunctions.parser.asl.component.state.exec.state_task.service import (  # noqa: E402
    state_task_service_aws_sdk, state_task_service_ecs,
)
from moto.stepfunctions.parser.asl.eval.event.event_detail import EventDetails  # noqa: E402

environment = {
    "PATH": os.environ["PATH"],
    "AWS_ENDPOINT_URL": address,
    "AWS_ACCESS_KEY_ID": "a",
    "AWS_SECRET_ACCESS_KEY": "b",
    "AWS_REGION": "eu-west-1",
}
pods, lock = [], threading.Lock()
Ecs = state_task_service_ecs.StateTaskServiceEcs


def run_task(self, env, normalised_parameters, **_named):
    """Runs the command of a container here. As on AWS, the state fails with it."""
    if len(json.dumps(normalised_parameters["Overrides"], default=str)) > 8192:
        raise ValueError("ECS limits the overrides of a task to 8192 characters")
    (container,) = normalised_parameters["Overrides"]["ContainerOverrides"]
    # For AWS the start of an execution is a text, and for moto an object.
    container["Command"] = [str(word) for word in container["Command"]]
    with lock:
        directory = f"pod-{len(pods)}"
        pod = {"command": container["Command"], "directory": directory}
        pods.append(pod)
        os.mkdir(directory)
    own = {one["Name"]: one["Value"] for one in container["Environment"]}
    ended = subprocess.run(
        [program, *container["Command"]],
        cwd=directory, env={**environment, **own}, capture_output=True, text=True,
    )
    pod.update(code=ended.returncode, out=ended.stdout, err=ended.stderr)
    if ended.returncode:
        kind = states_error_name_type.StatesErrorNameType.StatesTaskFailed
        details = TaskFailedEventDetails(error="States.TaskFailed", cause=ended.stderr)
        raise failure_event.FailureEventException(failure_event.FailureEvent(
            env=env,
            error_name=states_error_name.StatesErrorName(typ=kind),
            event_type=HistoryEventType.TaskFailed,
            event_details=EventDetails(taskFailedEventDetails=details),
        ))
    env.stack.append({"LastStatus": "STOPPED"})


def read_body(self, response, **_named):
    """Turns the content of an object into text, as AWS does."""
    if isinstance(response.get("Body"), StreamingBody):
        response["Body"] = response["Body"].read().decode()


Ecs._eval_service_task = run_task
Ecs._build_sync_resolver = lambda self, env, **_named: lambda result=env.stack.pop(): result
state_task_service_aws_sdk.StateTaskServiceAwsSdk._normalise_response = read_body
ThreadedMotoServer("127.0.0.1", port, verbose=False).start()
config = json.dumps({"stepfunctions": {"execute_state_machine": True}}).encode()
urllib.request.urlopen(urllib.request.Request(f"{address}/moto-api/config", config)).close()


def client(service):
    return boto3.client(
        service, endpoint_url=address, region_name="eu-west-1",
        aws_access_key_id="a", aws_secret_access_key="b",
    )


place = {"LocationConstraint": "eu-west-1"}
client("s3").create_bucket(Bucket="runs", CreateBucketConfiguration=place)
compiled = subprocess.run(
    [program, "compile", "--to", "step-functions", "-c", "aws.yaml", "-o", "machine.json"],
    env=environment, capture_output=True, text=True,
)
if compiled.returncode:
    sys.exit(compiled.stderr)
machines = client("stepfunctions")
with open("machine.json") as file:
    role = "arn:aws:iam::123456789012:role/r"
    machine = machines.create_state_machine(name="m", definition=file.read(), roleArn=role)
execution = machines.start_execution(
    stateMachineArn=machine["stateMachineArn"], name=run, input=given
)["executionArn"]
while True:
    now = machines.describe_execution(executionArn=execution)
    if now["status"] != "RUNNING":
        break
    time.sleep(0.05)
subprocess.run([program, "import", "-c", "aws.yaml"], env=environment, stdout=sys.stderr)
print(json.dumps({"status": now["status"], "error": now.get("cause"), "pods": pods}))
