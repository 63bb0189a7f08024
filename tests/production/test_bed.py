"""Checks the test bed itself, because a blind oracle would let every other scenario pass."""

from contextlib import closing

import pytest

from bed.load import MarkedRun
from bed.power import Machine
from bed.traffic import Request, Traffic


def test_marked_load_survives_a_failover(bed, load):
    run = MarkedRun(bed).submit()
    bed.crash_leader()
    run.verify()


def test_the_oracle_notices_lost_and_doubled_steps(bed):
    run = MarkedRun(bed, items=1).submit()
    run.verify()
    produce, consume = run.ledger.marks()

    for marks in [[produce], [produce, produce, consume], [produce, "consume 0 other-hash"]]:
        run.ledger.path.write_text("\n".join(marks))
        with pytest.raises(AssertionError, match="lost steps"):
            run.verify()


def test_no_process_sees_the_disk_fail_in_a_power_cut(scratch):
    ledger = scratch / "ledger"
    # The idle processes prolong the search for processes, so that new readers start during it.
    script = f"""
        for _ in $(seq 100); do sleep 600 & done
        read_often() {{ for _ in 1 2 3 4 5; do echo "read $(cat file)" >> {ledger}; done; }}
        while true; do (read_often); done &
        wait
    """

    with closing(Machine(scratch, "xfs")) as machine:
        (machine.path / "file").write_text("data")
        machine.sync()
        for _ in range(20):
            ledger.write_text("")
            loop = machine.start("sh", "-c", script, cwd=machine.path)
            loop.wait_until(ledger.read_text, "a mark")
            machine.cut_power()
            loop.kill()
            assert set(ledger.read_text().splitlines()) == {"read data"}


def test_overlapping_requests_are_not_in_series():
    def request(started: float, ended: float) -> Request:
        return Request("GET", "key", signature=None, length=0, started=started, ended=ended)

    traffic = Traffic([request(0, 9), request(1, 2), request(3, 4), request(5, 6)])
    assert traffic.most_at_once() == 2
    assert traffic.most_in_series() == 3
