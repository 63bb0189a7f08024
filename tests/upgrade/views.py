"""What users see, as the results of commands. The results of 0.1.0 are the oracle."""

import hashlib
import json
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bed.processes import attempt, run

View = dict[str, Any]


@dataclass
class Terminal:
    program: Path
    directory: Path
    variables: dict[str, str]

    def dagmar(self, *arguments: object) -> str:
        return run(self.program, *arguments, variables=self.variables, cwd=self.directory)

    def attempt(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return attempt(self.program, *arguments, variables=self.variables, cwd=self.directory)

    def json(self, *arguments: object) -> Any:
        return json.loads(self.dagmar(*arguments, "-o", "json"))


def file_hashes(root: Path) -> dict[str, str]:
    return {
        str(path.relative_to(root)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in root.rglob("*")
        if path.is_file()
    }


def record_view(terminal: Terminal, run_or_bundle: str) -> View:
    logs = terminal.attempt("logs", run_or_bundle)
    assert logs.returncode == 0, logs.stderr
    return {
        "show": terminal.json("show", run_or_bundle),
        "metrics": terminal.json("metrics", run_or_bundle),
        "stdout": logs.stdout.splitlines(),
        "stderr": logs.stderr.splitlines(),
    }


def run_view(terminal: Terminal, run_id: str) -> View:
    view = record_view(terminal, run_id)
    view["catalog"] = terminal.json("catalog", "ls", "--recursive", run_id)
    if view["catalog"]:
        with tempfile.TemporaryDirectory() as directory:
            terminal.dagmar("catalog", "get", run_id, "--to", directory)
            view["files"] = sorted(file_hashes(Path(directory)).items())
    return view


def history_view(terminal: Terminal) -> View:
    """What both a namespace and a project directory have."""
    runs = terminal.json("ls", "--all")
    return {
        "ls": runs,
        "search": terminal.dagmar("ls", "--quiet", "--tag=weekly", "-p", "fail=false"),
        "lineage": terminal.json("catalog", "lineage", "good:report.txt"),
        "runs": {entry["run_id"]: run_view(terminal, entry["run_id"]) for entry in runs},
        "pools": terminal.json("pool", "ls"),
    }


def namespace_view(terminal: Terminal, *show_flags: str) -> View:
    pipelines = terminal.json("pipeline", "ls")
    view = history_view(terminal)
    view["pipeline ls"] = pipelines
    view["pipelines"] = {
        entry["name"]: terminal.json("pipeline", "show", entry["name"], *show_flags)
        for entry in pipelines
    }
    return view


def admin_view(terminal: Terminal) -> View:
    audit = terminal.json("cluster", "audit", "--all")
    return {
        "namespaces": terminal.json("namespace", "ls"),
        "members": terminal.json("member", "ls"),
        "tokens": terminal.json("token", "ls"),
        # By ID, because later records may be added.
        "audit": {record["id"]: record for record in audit},
    }


def assert_nothing_is_lost(before: View, after: View) -> None:
    differences = list(_differences(before, after, ""))
    assert not differences, "\n".join(differences)


def _differences(before: Any, after: Any, path: str) -> Iterator[str]:
    """Objects may gain fields, as the compatibility policy says. All else must be equal."""
    if isinstance(before, dict) and isinstance(after, dict):
        for key, value in before.items():
            yield from _differences(value, after.get(key, "(absent)"), f"{path}/{key}")
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for index, value in enumerate(before):
            yield from _differences(value, after[index], f"{path}/{index}")
    elif before != after:
        yield f"{path}: {before!r:.300} became {after!r:.300}"
