"""Submits a pipeline to a coordinator, follows it, and prints its output and its result.

First generate the package `dagmar_api` beside this file, as `dagmar help api-clients` shows.
Then: python submit.py pipeline.yaml, with DAGMAR_ADDR set, and with DAGMAR_TOKEN_FILE for a
coordinator on this machine, or DAGMAR_CERTIFICATE (~/.config/dagmar/contexts/NAME.pem) for others.
"""

import os
import sys
import uuid

import grpc
from dagmar_api.v1 import run_pb2, run_pb2_grpc


def connect(address: str) -> tuple[grpc.Channel, list]:
    if path := os.environ.get("DAGMAR_CERTIFICATE"):
        pem = open(path, "rb").read()  # the CA, the key and the certificate in one file
        name = [("grpc.ssl_target_name_override", "coordinator.dagmar")]
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(pem, pem, pem), name), []
    token = open(os.environ["DAGMAR_TOKEN_FILE"]).read().strip()
    return grpc.insecure_channel(address), [("authorization", f"Bearer {token}")]


def main(path: str) -> int:
    # The variable can list several coordinators, and any of them will do.
    channel, call = connect(os.environ["DAGMAR_ADDR"].split(",")[0])
    with channel:
        runs = run_pb2_grpc.RunServiceStub(channel)
        # A retry with the same request id returns the same run instead of creating another.
        pipeline = open(path).read()
        request = run_pb2.SubmitRunRequest(request_id=uuid.uuid4().bytes, pipeline=pipeline)
        run = runs.SubmitRun(request, metadata=call).run_id
        print("submitted", run, file=sys.stderr)
        logs = runs.ReadLogs(run_pb2.ReadLogsRequest(run_id=run, follow=True), metadata=call)
        for chunk in logs:
            sys.stdout.write(chunk.data.decode(errors="replace"))
        # The first message is the run's record.
        record = next(runs.GetRun(run_pb2.GetRunRequest(run_id=run), metadata=call)).record
        if record.HasField("result_json"):
            print("result:", record.result_json)
        print(run, run_pb2.RunStatus.Name(record.summary.status), file=sys.stderr)
        return 0 if record.summary.status == run_pb2.RUN_STATUS_SUCCEEDED else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
