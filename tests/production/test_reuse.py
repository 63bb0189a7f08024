"""What exists already is used again, and is not deleted while that happens."""

import hashlib
import time
from datetime import timedelta
from pathlib import Path

import pytest

from bed import MB, content
from bed.cluster import Bed
from bed.load import CONTENT, CONTENT_FILES, Ledger, file_sha256, map_pipeline
from bed.processes import wait_until
from bed.proxy import Fault
from bed.traffic import Request

MODEL_SIZE = 20 * MB


def model_project(bed: Bed, *, is_cached: bool) -> Path:
    """Always stores the same file. The time in the output shows whether the step has run again."""
    step = {
        "command": f"date +%s%N; {CONTENT} bytes model {MODEL_SIZE} > model.bin",
        "catalog": {"put": ["model.bin"]},
        "cache": is_cached,
    }
    return bed.project({"steps": {"train": step}}, CONTENT_FILES)


def assert_model_is_stored(bed: Bed, run_id: str) -> None:
    # A copy on a coordinator could hide that the store has lost the file.
    sizes = [size for url, size in bed.s3.objects().items() if "/blobs/" in url]
    assert sum(sizes) >= MODEL_SIZE

    downloads = bed.directory("downloads")
    bed.dagmar("catalog", "get", run_id, "--to", downloads)
    assert file_sha256(downloads / "model.bin") == content.sha256("model", MODEL_SIZE)


@pytest.mark.bed(workers=1)
def test_a_hit_on_an_old_output_does_not_move_it(bed, report):
    project = model_project(bed, is_cached=True)
    first = bed.run(project)
    bed.replace_workers()
    bed.proxy.age_files(timedelta(days=7))

    with bed.proxy.recording() as traffic:
        second = bed.run(project)

    report("MB moved", traffic.moved() / MB)
    is_hit = bed.dagmar("logs", f"{second}/train") == bed.dagmar("logs", f"{first}/train")
    assert is_hit, bed.dagmar("why", "--cache", f"{second}/train")
    assert traffic.moved() < MB

    bed.dagmar("rm", first)
    bed.crash_leader()
    bed.dagmar("catalog", "gc", "--older-than=0s")
    assert_model_is_stored(bed, second)


@pytest.mark.parametrize("leader", ["stays", "crashes"])
def test_reuse_during_a_deletion(bed, leader):
    project = model_project(bed, is_cached=False)
    first = bed.run(project)
    # This keeps the code in the store, so that only the artifact is deleted.
    bed.dagmar("deploy", "--name=train", cwd=project)

    def deletes_blobs(request: Request) -> bool:
        return request.is_blob("DELETE")

    with bed.proxy.failing(Fault.DELAY, when=deletes_blobs) as deletions:
        removal = bed.background("rm", first)
        wait_until(lambda: deletions, "the deletion to begin")
        if leader == "crashes":
            bed.crash_leader()
        reuse = bed.background("run", "train", "--run-id=second")
        # A correct run waits for the deletion. This gives a wrong one the time to go ahead.
        time.sleep(5)

    wait_until(lambda: not removal.is_running() and not reuse.is_running(), "both commands to end")
    wait_until(deletions.has_ended, "the deletion to reach the store")
    bed.wait("second")
    assert_model_is_stored(bed, "second")


@pytest.mark.parametrize("leader", ["stays", "crashes"])
def test_a_deletion_during_reuse(bed, leader):
    step = {
        "command": f"{CONTENT} bytes model {MODEL_SIZE} > model.bin; echo $DAGMAR_RUN > name",
        "catalog": {"put": ["model.bin", "name"]},
    }
    project = bed.project({"steps": {"train": step}}, CONTENT_FILES)
    first = bed.run(project)

    # The step cannot report its outcome until its other artifact is stored.
    def stores_name(request: Request) -> bool:
        return hashlib.sha256(b"second\n").hexdigest() in request.key

    with bed.proxy.failing(Fault.DELAY, when=stores_name) as uploads:
        second = bed.submit(project, "--run-id=second")
        wait_until(lambda: uploads, "the step to store its artifacts")
        if leader == "crashes":
            bed.crash_leader()
        assert bed.json("rm", first)["spared_files"] > 0
        bed.dagmar("catalog", "gc", "--older-than=0s")

    bed.wait(second)
    assert_model_is_stored(bed, second)


@pytest.mark.bed(workers=1)
def test_checkpoints_skip_unchanged_files(bed, report):
    ledger = Ledger(bed)
    # Each attempt changes only a small file, and all but the third fail.
    script = f"""
        if [ $DAGMAR_ATTEMPT = 1 ]; then
            {CONTENT} bytes model {MODEL_SIZE} > $DAGMAR_CHECKPOINT/model.bin
        fi
        cd $DAGMAR_CHECKPOINT
        echo done >> epochs
        {ledger.command("$(wc -l < epochs) $(sha256sum model.bin | cut -c -64)")}
        [ $DAGMAR_ATTEMPT = 3 ]
    """
    project = bed.project({"steps": {"train": {"command": script, "retry": 3}}}, CONTENT_FILES)

    with bed.proxy.recording() as traffic:
        bed.run(project)

    report("uploads of the unchanged file", traffic.uploaded() / MODEL_SIZE)
    sha256 = content.sha256("model", MODEL_SIZE)
    ledger.verify(f"{epoch} {sha256}" for epoch in [1, 2, 3])
    assert traffic.uploaded() <= 1.2 * MODEL_SIZE


@pytest.mark.bed(workers=1, worker_cpus=2)
def test_steps_reuse_clean_copies_of_the_project(bed, scaled, report):
    count = scaled(200, at_least=40)
    copies = Ledger(bed)
    views = Ledger(bed)
    # The inode and the time of birth of a file identify a copy. Some steps leave theirs changed.
    script = f"""
        {copies.command("$(stat -c '%i %w' src/0.txt)")}
        {views.command("$item $(id -un) $(cat src/1.txt) $(ls src | wc -l)")}
        if [ $((item % 10)) = 0 ]; then echo modified > src/1.txt; touch src/extra; fi
    """
    files = {f"src/{number}.txt": "original\n" for number in range(1000)}
    project = bed.project(map_pipeline(count, {"look": {"command": script}}), files)

    started = time.monotonic()
    bed.run(project)
    report("steps per second", count / (time.monotonic() - started))

    copy_count = len(set(copies.marks()))
    report(f"copies for {count} steps", copy_count)
    views.verify(f"{item} nobody original 1000" for item in range(count))
    assert copy_count <= count / 2
