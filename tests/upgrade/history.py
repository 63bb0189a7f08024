"""The runs that 0.1.0 leaves in a namespace or a directory, and what users then do with them."""

import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

from views import Terminal

_STARTED = datetime.now(UTC)
#: It is about noon there, so no partition ends during a test.
_TIME_ZONE = f"Etc/GMT{_STARTED.hour - 12:+}"


def days_ago(count: int) -> str:
    return str(_STARTED.date() - timedelta(days=count))


def copy_project(scratch: Path) -> Path:
    project = scratch / "project"
    shutil.copytree(Path(__file__).with_name("project"), project)
    for file in project.glob("*.yaml"):
        text = file.read_text().replace("TIME_ZONE", _TIME_ZONE)
        file.write_text(text.replace("INBOX_URL", f"file://{scratch}/inbox"))
    return project


def fill_history(terminal: Terminal, team: str, *flags: str) -> None:
    terminal.dagmar("pool", "set", "warehouse", len(team))
    report = ["run", "report.yaml", "-p", f"team={team}", *flags]
    terminal.dagmar(*report, "--run-id=good", "--tag=weekly")
    for run_id in ["failed", "retried"]:
        result = terminal.attempt(*report, f"--run-id={run_id}", "-p", "fail=true")
        assert result.returncode == 1, result.stderr
    terminal.dagmar("retry", "retried", "-p", "fail=false")

    terminal.dagmar("run", "squares.py", "--run-id=python")
    terminal.dagmar("run", "training.yaml", "--run-id=checkpointed")

    terminal.dagmar("run", "review.yaml", "--run-id=cancelled", "--detach")
    terminal.dagmar("cancel", "cancelled", "--reason=not today")
    assert terminal.attempt("wait", "cancelled").returncode == 3

    terminal.dagmar("run", "clock.yaml", "--run-id=removed")
    terminal.dagmar("rm", "removed")


def assert_old_runs_are_usable(terminal: Terminal, team: str) -> None:
    """Runs the recorded code on the recorded files and values."""
    terminal.dagmar("retry", "failed")
    report = terminal.dagmar("catalog", "cat", "failed", "report.txt")
    assert report == f"{team} 7\nOslo,4\nBergen,7\n"

    terminal.dagmar("retry", "python", "--step=total")
    assert terminal.dagmar("logs", "python/total:2") == "total 14\n"


def collect_garbage(terminal: Terminal) -> None:
    terminal.dagmar("catalog", "gc", "--older-than=0s")


def runs_in_sql(database: Path) -> list[tuple[str, str]]:
    with closing(sqlite3.connect(database, timeout=60)) as connection:
        return connection.execute("SELECT run, status FROM runs ORDER BY run").fetchall()
