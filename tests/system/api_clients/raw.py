"""A client without our proto files: asks the coordinator for its methods, and uses them."""

import sys
import uuid

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

PIPELINE = "steps:\n  a: {command: 'echo 0123456789'}\n  b: {needs: [a], command: 'echo b'}\n"


class Server:
    def __init__(self, channel):
        self.channel = channel
        self.database = ProtoReflectionDescriptorDatabase(channel)
        self.pool = DescriptorPool(self.database)

    def call(self, method: str, **fields):
        """Calls `Service/Method` with a request made of `fields`."""
        service, name = method.split("/")
        found = self.pool.FindServiceByName(service).FindMethodByName(name)
        kind = "unary_stream" if found.server_streaming else "unary_unary"
        ask = getattr(self.channel, kind)(
            f"/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=GetMessageClass(found.output_type).FromString,
        )
        return ask(GetMessageClass(found.input_type)(**fields), timeout=60)

    def runs(self, method: str, **fields):
        return self.call(f"dagmar.v1.RunService/{method}", **fields)


def refused(code: grpc.StatusCode, call):
    try:
        call()
    except grpc.RpcError as error:
        assert error.code() == code, error
        return error.details()
    raise AssertionError(f"not refused with {code}")


def main(address: str, certificate: str):
    pem = open(certificate, "rb").read()
    name = [("grpc.ssl_target_name_override", "coordinator.dagmar")]
    known = grpc.ssl_channel_credentials(pem, pem, pem)
    server = Server(grpc.secure_channel(address, known, name))
    services = set(server.database.get_services())
    assert {"dagmar.v1.RunService", "grpc.health.v1.Health"} <= services, services
    assert server.call("grpc.health.v1.Health/Check").status == 1

    # The same request twice is one run.
    request = uuid.uuid4().bytes
    first, again = (
        server.runs("SubmitRun", request_id=request, pipeline=PIPELINE).run_id for _ in range(2)
    )
    assert first == again
    list(server.runs("WatchRun", run_id=first, after_index=0))
    for run in ("x1", "x2", "x3"):
        server.runs("SubmitRun", request_id=uuid.uuid4().bytes, run_id=run, pipeline=PIPELINE)
        changes = list(server.runs("WatchRun", run_id=run, after_index=0))
        assert changes[-1].ended.status == 2, changes
        steps = [change.step for change in changes if change.HasField("step")]
        assert [step.path for step in steps] == ["a", "b"], steps
        # Cut off after the first change, a client gets that one again, and then the second.
        rest = list(server.runs("WatchRun", run_id=run, after_index=steps[0].index))
        assert [change.step.path for change in rest[:-1]] == ["a", "b"], rest

    pieces = list(server.runs("ReadLogs", run_id="x1", path="a", attempt=1, offset=4))
    assert b"".join(piece.data for piece in pieces) == b"456789\n", pieces
    assert pieces[-1].next_offset == 11, pieces

    listed, token = [], ""
    while True:
        page = server.runs("ListRuns", page_size=1, page_token=token, statuses=[2])
        listed += [run.run_id for run in page.runs]
        token = page.next_page_token
        if not token:
            break
    # A run that ends just then can be on two pages, and is never on none.
    assert list(dict.fromkeys(listed)) == ["x3", "x2", "x1", first], listed

    status = server.call("dagmar.v1.ClusterService/GetStatus")
    assert status.ready_worker_count == 1 and status.log_index > 0 and status.version, status

    denied = grpc.StatusCode.PERMISSION_DENIED
    said = refused(denied, lambda: server.call("dagmar.v1.AccessService/CreateToken", role=4))
    assert "needs the role admin" in said, said
    stranger = Server(grpc.secure_channel(address, grpc.ssl_channel_credentials(pem), name))
    stranger.pool = server.pool
    said = refused(denied, lambda: stranger.runs("ListRuns"))
    assert "no valid token" in said or "no certificate or token" in said, said
    print("all is well")


main(*sys.argv[1:])
