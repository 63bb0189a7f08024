"""Submits a pipeline to a coordinator, follows it, and prints its output and its results.

Generate the modules from the proto files first (pip install grpcio grpcio-tools):
    python -m grpc_tools.protoc -I proto --python_out=. --grpc_python_out=. \\
        proto/dagmar/v1/*.proto
Then: python submit.py pipeline.yaml, with DAGMAR_ADDR set, and with DAGMAR_TOKEN_FILE for a
coordinator on this machine, or DAGMAR_CERTIFICATE (~/.config/dagmar/contexts/NAME.pem) for others.
"""

import os
import sys
import uuid

import grpc
from dagmar.v1 import run_pb2 as dagmar
from dagmar.v1 import run_pb2_grpc


def connect(address: str) -> tuple[grpc.Channel, list]:
    if path := os.environ.get("DAGMAR_CERTIFICATE"):
        pem = open(path, "rb").read()  # the CA, the key and the certificate in one file
        name = [("grpc.ssl_target_name_override", "coordinator.dagmar")]
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(pem, pem, pem), name), []
    token = open(os.environ["DAGMAR_TOKEN_FILE"]).read().strip()
    return grpc.insecure_channel(address), [("authorization", f"Bearer {token}")]


def main(path: str) -> int:
    channel, call = connect(os.environ["DAGMAR_ADDR"])
    with channel:
        runs = run_pb2_grpc.RunServiceStub(channel)
        # A retry with the same request id returns the same run instead of creating another.
        request = dagmar.SubmitRunRequest(request_id=uuid.uuid4().bytes, pipeline=open(path).read())
        run = runs.SubmitRun(request, metadata=call).run_id
        print("submitted", run, file=sys.stderr)
        for chunk in runs.ReadLogs(dagmar.ReadLogsRequest(run_id=run, follow=True), metadata=call):
            sys.stdout.write(chunk.data.decode(errors="replace"))
        # The first message is the run's record. Its final parameters are the results.
        record = next(runs.GetRun(dagmar.GetRunRequest(run_id=run), metadata=call)).record
        for result in record.final_parameters:
            print(result.name, "=", result.json)
        print(run, dagmar.RunStatus.Name(record.summary.status), file=sys.stderr)
        return 0 if record.summary.status == dagmar.RUN_STATUS_SUCCEEDED else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
