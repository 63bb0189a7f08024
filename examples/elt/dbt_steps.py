"""Runs a dbt project with one step for each model and its tests."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from datetime import date
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import dagmar as dg

from steps import IN_WAREHOUSE

PROJECT = Path("transform")


def add_models(warehouse: str, day: date, after: Any) -> list[Any]:
    """Add the steps to a pipeline, with the dependencies of dbt's manifest."""
    # Parsing opens no database, and the dependencies are the same every day.
    manifest = dbt("unused.duckdb", date.min, "parse", "--quiet")
    nodes = manifest["nodes"] | manifest["sources"]
    parents = manifest["parent_map"]
    steps = {}
    for key in TopologicalSorter(dict(sorted(parents.items()))).static_order():
        if has_step(key, manifest):
            needs = [steps[parent] for parent in parents[key] if parent in steps]
            step = build.options(name="_".join(key.split(".")[2:]), after=needs or after)
            steps[key] = step(warehouse, day, selector(nodes[key]), checksum(key, manifest))
    return list(steps.values())


@dg.task(retry=2, **IN_WAREHOUSE)
def build(warehouse: str, day: date, select: str, checksum: str) -> None:
    """Build and test one model. A retry of the run repeats it if its checksum has changed."""
    dbt(warehouse, day, "build", "--select", select, "--indirect-selection", "cautious")


def has_step(key: str, manifest: dict[str, Any]) -> bool:
    if key.startswith("source."):
        return any(child.startswith("test.") for child in manifest["child_map"][key])
    if key.startswith("test."):
        # A test of one model runs in the step of that model. One of several must wait for them all.
        return len(manifest["parent_map"][key]) != 1
    return key.startswith(("model.", "seed.", "snapshot."))


def selector(node: dict[str, Any]) -> str:
    if node["resource_type"] == "source":
        return f"source:{node['source_name']}.{node['name']}"
    # By itself, the name would also select a directory of that name.
    return f"fqn:{'.'.join(node['fqn'])},file:{Path(node['original_file_path']).name}"


def checksum(key: str, manifest: dict[str, Any]) -> str:
    """Covers a model with its parents and its tests, the macros, and the project's settings."""
    nodes = manifest["nodes"] | manifest["sources"] | manifest["unit_tests"]
    tests = [it for it in manifest["child_map"][key] if it.startswith(("test.", "unit_test."))]
    related = [key, *manifest["parent_map"][key], *tests]
    parts = [nodes[other] | {"created_at": None, "root_path": None} for other in related]
    parts += sorted(macro["macro_sql"] for macro in manifest["macros"].values())
    parts += [file.read_text() for file in sorted(PROJECT.glob("[!.]*.yml"))]
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]


def dbt(warehouse: str, day: date, *arguments: str) -> Any:
    """Run dbt, and return its manifest. Concurrent runs must not share the files that it writes."""
    variables = json.dumps({"day": str(day)})
    profile = {"target": "main", "outputs": {"main": {"type": "duckdb", "path": warehouse}}}
    with tempfile.TemporaryDirectory() as target:
        Path(target, "profiles.yml").write_text(json.dumps({"shop": profile}))
        directories = ["DBT_PROFILES_DIR", "DBT_TARGET_PATH", "DBT_LOG_PATH"]
        env = os.environ | dict.fromkeys(directories, target)
        command = [Path(sys.executable).with_name("dbt"), *arguments, "--vars", variables]
        if subprocess.call(command, cwd=PROJECT, env=env) != 0:
            raise RuntimeError(f"dbt {arguments[0]} has failed; see its output above")
        return json.loads(Path(target, "manifest.json").read_text())
