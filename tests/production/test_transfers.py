"""Large files move once, side by side, and past the coordinators."""

import time
from collections import Counter

import pytest

from bed import MB, content
from bed.load import CONTENT, CONTENT_FILES, Ledger, MarkedRun, file_sha256
from bed.processes import run, wait_until
from bed.proxy import Fault
from bed.s3 import BUCKET
from bed.traffic import Request


def test_large_files_bypass_the_coordinators(bed, scaled, report):
    size = scaled(400 * MB, at_least=40 * MB)
    ledger = Ledger(bed)
    data = bed.root / "input.bin"
    with data.open("wb") as file:
        file.writelines(content.random_bytes("input", size))
    step = {"command": ledger.command("$(sha256sum $data | cut -c -64)")}
    project = bed.project({"parameters": {"data": {"type": "file"}}, "steps": {"read": step}})

    # One file goes from the client to a worker, and another one goes the other way.
    with bed.proxy.recording() as traffic:
        bed.run(project, "-p", f"data={data}")
        MarkedRun(bed, items=1, artifact=size).submit().verify()

    ledger.verify([file_sha256(data)])
    share = 1 - traffic.where(Request.is_presigned).moved() / traffic.moved()
    report("percent through coordinators", 100 * share)
    assert share <= 0.01


@pytest.mark.bed(workers=1)
def test_a_slow_link_sends_each_byte_once(bed, scaled, report):
    size = scaled(34 * MB, at_least=9 * MB)
    total = 4 * size
    # The full scale has 50 Mbit/s. The link shrinks with the files, to keep the duration.
    bed.proxy.limit(link=50e6 / 8 * size / (34 * MB))

    with bed.proxy.recording() as traffic:
        marked = MarkedRun(bed, items=4, artifact=size).submit()
        waiter = bed.background("wait", marked.id)
        wait_until(
            lambda: not waiter.is_running() or traffic.uploaded() > 2 * total,
            "the run to end, or to be far above the limit",
        )

    report("bytes sent for each byte stored", traffic.uploaded() / total)
    assert traffic.uploaded() <= 1.2 * total
    bed.proxy.limit()
    marked.verify()


@pytest.mark.bed(workers=1)
def test_an_upload_continues_after_throttling(bed, report):
    # This is not scaled, because the chunks in flight are lost however small the file is.
    size = 400 * MB
    bed.proxy.limit(link=50 * MB)

    with bed.proxy.recording() as traffic:
        marked = MarkedRun(bed, items=1, artifact=size).submit()
        wait_until(lambda: traffic.uploaded() > size / 2, "half of the upload")
        with bed.proxy.failing(Fault.SLOW_DOWN) as refused:
            time.sleep(20)
        marked.wait()

    report("bytes sent for each byte stored", traffic.uploaded() / size)
    assert refused.where(lambda request: request.is_blob("PUT"))
    assert traffic.uploaded() <= 1.2 * size
    # A POST starts a multipart upload, whose parts are billed even if it is abandoned.
    assert not traffic.where(lambda request: request.operation == "POST")
    bed.proxy.limit()
    marked.verify()


@pytest.mark.bed(workers=1)
def test_a_download_uses_many_connections(bed, scaled, report):
    size = scaled(400 * MB, at_least=100 * MB)
    marked = MarkedRun(bed, items=1, artifact=size).submit()
    marked.wait()
    # The leader may have kept a copy of the file.
    bed.crash_leader()
    downloads = bed.directory("downloads")
    bed.proxy.limit(connection=10 * MB)

    with bed.proxy.recording() as traffic:
        started = time.monotonic()
        bed.dagmar("catalog", "get", marked.id, "--to", downloads)
        seconds = time.monotonic() - started
    assert file_sha256(downloads / "0.bin") == marked.sha256(0)

    reference = f"s3://{BUCKET}/reference.bin"
    bed.s3.s5cmd("cp", downloads / "0.bin", reference)
    # With its default of 50 MiB for a part, s5cmd could not use 32 connections.
    command = ["s5cmd", "cp", "--concurrency=32", "--part-size=5", reference, downloads / "copy"]
    started = time.monotonic()
    run(*command, variables=bed.store_variables)
    reference_seconds = time.monotonic() - started

    report("seconds", seconds)
    report("time relative to s5cmd", seconds / reference_seconds)
    report("requests at once", traffic.most_at_once())
    assert traffic.most_at_once() >= 16
    assert traffic.downloaded() <= 1.05 * size


@pytest.mark.bed(workers=1)
def test_appending_a_line_uploads_only_the_end(bed, scaled, report):
    size = scaled(400 * MB, at_least=50 * MB)
    step = {
        "command": f"({CONTENT} bytes table {size} && seq $lines) > table.bin",
        "catalog": {"put": ["table.bin"]},
    }
    project = bed.project({"parameters": {"lines": 0}, "steps": {"write": step}}, CONTENT_FILES)
    first = bed.run(project)
    bed.replace_workers()

    with bed.proxy.recording() as traffic:
        second = bed.run(project, "-p", "lines=1")

    report("MB uploaded", traffic.uploaded() / MB)
    assert traffic.uploaded() <= 17 * MB

    # The chunks that the two files share must outlive the first run.
    bed.dagmar("rm", first)
    bed.dagmar("catalog", "gc", "--older-than=0s")
    downloads = bed.directory("downloads")
    bed.dagmar("catalog", "get", second, "--to", downloads)
    assert file_sha256(downloads / "table.bin") == content.sha256("table", size, suffix=b"1\n")


@pytest.mark.parametrize("fault", [Fault.CORRUPT, Fault.HANG, Fault.LOST_ANSWER, Fault.RESET])
def test_a_transfer_that_fails_once_is_repeated(bed, fault):
    large_blobs = set()
    transfers = Counter()

    def is_first_large_upload_or_download(request: Request) -> bool:
        if request.is_blob("PUT") and request.length > MB:
            large_blobs.add(request.key)
        if request.key not in large_blobs or request.operation not in {"GET", "PUT"}:
            return False
        transfers[request.operation] += 1
        return transfers[request.operation] == 1

    with bed.proxy.failing(fault, when=is_first_large_upload_or_download) as affected:
        MarkedRun(bed, items=2, artifact=12 * MB).submit().verify()
    assert affected

    # Caches could hide a wrong object, so the bucket is checked without Dagmar.
    blobs = bed.directory("blobs")
    bed.s3.s5cmd("cp", "--flatten", f"{bed.store_url}/blobs/*", f"{blobs}/")
    for blob in blobs.iterdir():
        assert file_sha256(blob) == blob.name
