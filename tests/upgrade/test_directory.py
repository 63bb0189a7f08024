"""A project directory of 0.1.0."""

import shutil
from pathlib import Path

import pytest

from bed.processes import run
from history import (
    assert_old_runs_are_usable,
    collect_garbage,
    copy_project,
    fill_history,
    runs_in_sql,
)
from procedure import Installation, block
from views import Terminal, assert_nothing_is_lost, history_view, record_view, run_view


@pytest.fixture
def terminal(installation: Installation, scratch: Path) -> Terminal:
    project = copy_project(scratch)
    store = f"run_log_store: {{type: database, url: 'sqlite:{scratch}/runs.db'}}"
    (project / "sql.yaml").write_text(store)

    terminal = Terminal(installation.program, project, {"HOME": str(scratch)})
    fill_history(terminal, "laptop", "--config=sql.yaml")
    return terminal


def test_a_directory_keeps_its_runs(terminal: Terminal, installation: Installation, scratch: Path):
    before = history_view(terminal)
    run("bash", "-ec", block("upgrade-copy-project"), cwd=terminal.directory)
    installation.install(installation.new)

    collect_garbage(terminal)
    assert_nothing_is_lost(before, history_view(terminal))
    assert_old_runs_are_usable(terminal, "laptop")
    terminal.dagmar("reproduce", "good")
    changes = ["report.yaml", "--config=sql.yaml", "-p", "team=desktop"]
    terminal.dagmar("retry", "retried", *changes, "--step=extract")
    assert terminal.dagmar("catalog", "cat", "retried", "report.txt").startswith("desktop 7")
    terminal.dagmar("run", "report.yaml", "--run-id=new", "--config=sql.yaml", "-p", "team=laptop")
    terminal.dagmar("rm", "good", "failed", "retried")

    shutil.rmtree(terminal.directory / ".dagmar")
    Path(f"{terminal.directory}.dagmar-0.1.0").rename(terminal.directory / ".dagmar")
    installation.install(installation.old)
    assert history_view(terminal) == before
    assert_old_runs_are_usable(terminal, "laptop")

    terminal.dagmar("run", "report.yaml", "--run-id=old", "--config=sql.yaml")
    names = ["failed", "good", "new", "old", "retried"]
    assert runs_in_sql(scratch / "runs.db") == [(name, "SUCCESS") for name in names]


def test_an_exported_run_is_readable(terminal: Terminal, installation: Installation, scratch: Path):
    terminal.dagmar("export", "retried")
    bundle = str(terminal.directory / "retried.tar")
    record = record_view(terminal, bundle)
    original = run_view(terminal, "retried")
    # 0.1.0 exported the environments, but did not show those of a bundle.
    record["show"]["environments"] = original["show"]["environments"]

    installation.install(installation.new)
    terminal.directory = scratch / "colleague"
    terminal.directory.mkdir()
    assert_nothing_is_lost(record, record_view(terminal, bundle))
    terminal.dagmar("import", bundle)
    assert run_view(terminal, "retried")["files"] == original["files"]
