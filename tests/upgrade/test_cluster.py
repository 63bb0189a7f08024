"""A cluster of 0.1.0: one coordinator without a store, or three with a bucket."""

import re
import signal
from collections import Counter

import pytest

from bed.cluster import Bed
from bed.processes import wait_until
from company import Company
from history import assert_old_runs_are_usable, collect_garbage, days_ago, runs_in_sql
from procedure import Installation, Upgrade
from views import assert_nothing_is_lost

#: Its object arrives while the cluster is down. The views have only later days.
LATE_DAY = days_ago(40)


@pytest.fixture
def company(bed: Bed) -> Company:
    company = Company(bed)
    company.deploy_partitioned_pipelines()
    company.add_members()
    company.add_runs()
    company.add_deployments()
    company.build_partitions()
    company.assert_access()
    company.pause()
    return company


def test_an_upgrade_loses_nothing(company: Company, installation: Installation):
    before = company.view()
    builds = company.builds()
    # The page says that the new cluster has no backfills.
    before["sales"]["pipelines"]["orders"]["backfills"] = []

    upgrade = Upgrade(company.bed, installation)
    upgrade.stop_the_old_cluster()
    upgrade.set_the_old_data_aside()
    assert "the ended backfill of orders" in upgrade.restore_the_backup()
    company.deliver_object(LATE_DAY)
    upgrade.start_the_new_cluster()

    # Both come before the first read, which could fill a cache.
    upgrade.confirm()
    for terminal in company.teams.values():
        collect_garbage(terminal)
    assert_nothing_is_lost(before, company.view())
    company.assert_access()
    company.join("invited")

    company.resume()
    for name, terminal in company.teams.items():
        assert_old_runs_are_usable(terminal, name)
    _assert_deployments_work(company)
    _assert_only_new_partitions_are_built(company, builds)

    rows = [(name, "SUCCESS") for name in ["failed", "good", "retried"]]
    wait_until(lambda: runs_in_sql(company.bed.root / "runs.db") == rows, "the rows of the retry")


def test_the_old_cluster_stays_usable(company: Company, installation: Installation):
    before = company.view()

    upgrade = Upgrade(company.bed, installation)
    upgrade.stop_the_old_cluster()
    upgrade.set_the_old_data_aside()
    old_data = upgrade.old_data()
    upgrade.restore_the_backup()
    upgrade.start_the_new_cluster()

    company.default.dagmar("pipeline", "rm", "report")
    for name, terminal in company.teams.items():
        assert_old_runs_are_usable(terminal, name)
        terminal.dagmar("rm", *before[name]["runs"])
        collect_garbage(terminal)
    upgrade.stop_workers()
    upgrade.stop_coordinators()
    assert upgrade.old_data() == old_data

    upgrade.return_to_the_old_version()
    assert_nothing_is_lost(before, company.view())
    company.assert_access()
    for name, terminal in company.teams.items():
        assert_old_runs_are_usable(terminal, name)


def test_a_hasty_upgrade_is_refused(bed: Bed, installation: Installation):
    company = Company(bed)
    company.deploy_partitioned_pipelines()
    company.pause()
    upgrade = Upgrade(bed, installation)

    company.default.dagmar("pool", "set", "warehouse", 1)
    company.default.dagmar("run", "busy.yaml", "--run-id=busy", "--detach")
    wait_until(lambda: "waiting 3600" in company.default.dagmar("logs", "busy"), "a running step")
    company.default.dagmar("run", "review.yaml", "--run-id=unapproved", "--detach")
    bed.dagmar("namespace", "set", "sales", "--runs=0")
    day = f"day={days_ago(2)}"
    company.sales.dagmar("run", "orders", "-p", day, "--run-id=over-quota", "--detach")
    company.sales.dagmar("backfill", "orders", f"{days_ago(6)}..{days_ago(5)}")
    upgrade.take_backup()

    upgrade.stop_workers()
    *others, forgotten = bed.coordinators
    for coordinator in others:
        coordinator.stop()
    # Otherwise it would exit when it notices that its directory has moved.
    forgotten.process.send_signal(signal.SIGSTOP)
    installation.install(installation.new)
    upgrade.set_the_old_data_aside()
    refusal = upgrade.attempt_restore("--abandon-runs")
    assert refusal.returncode != 0
    assert "running" in refusal.stderr

    forgotten.kill()
    old_data = upgrade.old_data()
    refusal = upgrade.attempt_restore()
    assert refusal.returncode != 0
    for word in ["busy", "unapproved", "over-quota", "--abandon-runs"]:
        assert word in refusal.stderr

    output = upgrade.restore_the_backup("--abandon-runs")
    upgrade.start_the_new_cluster()
    assert company.default.json("ls") == []
    # This needs the only slot of the pool, which an abandoned run had.
    company.default.dagmar("run", "busy.yaml", "-p", "delays=[0]")
    bed.dagmar("namespace", "set", "sales", "--runs=unlimited")
    company.resume()

    [backfill] = re.findall(r"dagmar (backfill orders .*)", output)
    bed.dagmar(*backfill.split(), "--wait")
    days = f"{days_ago(6)}..{days_ago(2)}"
    company.sales.dagmar("backfill", "orders", days, "--failed", "--wait")
    counts = {count: company.builds()[f"orders.{days_ago(count)}"] for count in range(2, 7)}
    assert counts == {2: 1, 3: 0, 4: 0, 5: 1, 6: 1}
    assert upgrade.old_data() == old_data


def _assert_deployments_work(company: Company) -> None:
    terminal = company.default
    assert terminal.dagmar("run", "report", "--idempotency-key=order-17", "--quiet") == "webhook\n"

    terminal.dagmar("pipeline", "rollback", "report", "--to=1")
    terminal.dagmar("run", "report", "--run-id=rolled-back")
    assert terminal.dagmar("catalog", "cat", "rolled-back", "report.txt") == "first 7\nBodø,1\n"

    assert re.search(r"training.*keep|keep.*training", company.bed.coordinators[0].output())
    refusal = terminal.attempt("run", "training")
    assert refusal.returncode != 0
    assert "DAGMAR_CHECKPOINT" in refusal.stderr


def _assert_only_new_partitions_are_built(company: Company, old_builds: Counter[str]) -> None:
    """Lets each kind of trigger fire, so that it has had its chance to repeat a build."""
    ticks = ["ls", "--quiet", "--pipeline=clock", "--state=done"]
    earlier_ticks = company.default.dagmar(*ticks)
    wait_until(lambda: company.default.dagmar(*ticks) != earlier_ticks, "a scheduled run")

    days = f"{days_ago(5)}..{days_ago(1)}"
    company.sales.dagmar("backfill", "orders", days, "--missing", "--wait")
    new_builds = [f"orders.{days_ago(5)}", f"revenue.{days_ago(5)}", f"arrivals.{LATE_DAY}"]
    company.wait_for_builds(new_builds)
    company.pause()
    assert company.builds() == old_builds + Counter(new_builds)
