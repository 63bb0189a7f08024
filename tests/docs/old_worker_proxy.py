"""A proxy to the coordinator on c1 that makes workers report version 0.0.9 and protocol 0."""

import asyncio
import ctypes
import re

# The fields 9 and 13 of the message `Hello`.
VERSIONS = re.compile(rb"\x4a.(\d+\.\d+\.\d+(?:-[a-z]+\.\d+)?)\x68.", re.DOTALL)


async def main():
    server = await asyncio.start_server(connect, "127.0.0.1", 7420)
    with open("/proc/1/ns/net") as network_of_c1:
        assert ctypes.CDLL(None).setns(network_of_c1.fileno(), 0) == 0
    print("listens", flush=True)
    await server.serve_forever()


async def connect(from_worker, to_worker):
    from_coordinator, to_coordinator = await asyncio.open_connection("127.0.0.1", 7420)
    await asyncio.gather(copy(from_worker, to_coordinator), copy(from_coordinator, to_worker))


def old_versions(match):
    # The message must keep its length, so the varint of the protocol is padded.
    padding = b"\x80" * (len(match[1]) - len("0.0.9"))
    return b"\x4a\x050.0.9\x68" + padding + b"\x00"


async def copy(reader, writer):
    while chunk := await reader.read(1 << 16):
        writer.write(VERSIONS.sub(old_versions, chunk))
    writer.close()


asyncio.run(main())
