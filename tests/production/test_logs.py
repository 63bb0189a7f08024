"""Logs stay live and complete when the store or the hosts that have them fail."""

from bed import MB, content
from bed.load import CONTENT, CONTENT_FILES, Gate
from bed.processes import wait_until
from bed.proxy import Fault


def test_a_follower_outlasts_an_outage(bed):
    # This is more than a coordinator holds for one worker.
    size = 45 * MB
    start = Gate(bed)
    end = Gate(bed)
    command = f"echo ready; {start.command}; {CONTENT} text flood {size}; {end.command}"
    run_id = bed.submit(bed.project({"steps": {"talk": {"command": command}}}, CONTENT_FILES))
    expected = b"ready\n" + b"".join(content.random_text("flood", size))
    follower = bed.background("logs", "--follow", f"{run_id}/talk")
    follower.wait_until(lambda: "ready" in follower.output(), "the step to start")

    def doctor_names_the_logs() -> bool:
        result = bed.attempt("doctor")
        return "step logs cannot be stored" in result.stdout + result.stderr

    with bed.proxy.failing(Fault.EXPIRED):
        start.open()
        follower.wait_until(lambda: follower.log.stat().st_size >= 25 * MB, "live output")
        wait_until(doctor_names_the_logs, "`doctor` to report the logs")
        end.open()
        bed.wait(run_id)

    wait_until(lambda: not follower.is_running(), "`logs --follow` to end")
    shown = follower.log.read_bytes()
    is_intact = shown == expected
    assert is_intact, f"{len(shown)} of {len(expected)} bytes, ending with {shown[-300:]!r}"


def test_unstored_output_survives_the_loss_of_its_worker_with_the_leader(bed):
    steps = {"say": {"command": "echo said"}, "hold": {"needs": ["say"], "type": "approval"}}
    run_id = bed.submit(bed.project({"steps": steps}))
    wait_until(lambda: "dagmar approve" in bed.dagmar("why", run_id), "the step to end")
    assert bed.dagmar("logs", f"{run_id}/say") == "said\n"

    with bed.proxy.failing(Fault.EXPIRED, when=lambda request: request.operation == "PUT"):
        leader = bed.leader()
        for worker in bed.workers:
            worker.kill()
        leader.kill()

    assert bed.dagmar("logs", f"{run_id}/say") == "said\n"
