"""What a user can read of a run: from Dagmar, and from each destination with its own client.

An observation maps the name of each fact to its value. It leaves out only what guarantee C29
allows to differ: identities, times, machines, and the record of earlier attempts.
"""

import json
from typing import Any

import pytest
from mlflow.entities import Run as MlflowRun

from matrix.places import Place, Run
from matrix.services import BUCKET, Services

Facts = dict[str, Any]

#: For each table, the columns that name a row.
_SQL_KEYS = {
    "runs": [],
    "steps": ["step"],
    "attempts": ["step"],
    "parameters": ["name"],
    "metrics": ["step", "name", "position"],
    "files": ["step", "path"],
}
_SQL_IDENTITIES = {"run", "run_uid", "project", "namespace", "graph", "worker"}
_SQL_TIMES = {"started", "ended", "seconds", "time"}
_SQL_COUNTS = {"retries", "attempt", "attempts"}


def observe(place: Place, run: Run) -> Facts:
    services = place.services
    sources = {
        "dagmar": _from_dagmar(place, run),
        "catalog": objects(services, f"artifacts/{run.id}/"),
        "mlflow": _from_mlflow(services, run),
    }
    if run.run_log_store == "s3":
        for text in objects(services, f"logs/{run.id}.json").values():
            sources["copy"] = _from_run_log(json.loads(text))
    else:
        sources["sql"] = _from_sql(services, run)

    facts = {}
    for source, found in sources.items():
        facts |= {f"{source} {name}": value for name, value in found.items()}
    return facts


def select(facts: Facts, prefix: str) -> Facts:
    """The facts whose names have a prefix, without it."""
    return {name.removeprefix(prefix): facts[name] for name in facts if name.startswith(prefix)}


def assert_same(expected: Facts, found: Facts, exempt: tuple[str, ...] = ()) -> None:
    lines = []
    for name in sorted(expected.keys() | found.keys()):
        is_same = name in expected and name in found and expected[name] == found[name]
        # An exempt fact may be missing, but not wrong.
        if is_same or (name in exempt and name not in found):
            continue
        lines.append(name)
        lines.append(f"  expected {expected.get(name, 'nothing')!r:.300}")
        lines.append(f"  found    {found.get(name, 'nothing')!r:.300}")
    if lines:
        pytest.fail("\n".join(["the run differs:", *lines]), pytrace=False)


def run_log(place: Place, run: Run) -> dict[str, Any]:
    return json.loads(place.dagmar(run, "show", run.id, "-o", "json"))


def steps(branch: dict[str, Any]) -> dict[str, Any]:
    """The steps of a run log by their paths, with those inside of maps."""
    found = {}
    for step in branch["steps"].values():
        found[step["path"]] = step
        for inner in step["branches"].values():
            found |= steps(inner)
    return found


def objects(services: Services, prefix: str) -> dict[str, bytes]:
    found = {}
    listing = services.s3.list_objects_v2(Bucket=BUCKET, Prefix=prefix)
    for entry in listing.get("Contents", []):
        body = services.s3.get_object(Bucket=BUCKET, Key=entry["Key"])["Body"]
        found[entry["Key"].removeprefix(prefix)] = body.read()
    return found


def mlflow_runs(services: Services, run: Run) -> list[MlflowRun]:
    experiments = [found.experiment_id for found in services.mlflow.search_experiments()]
    return services.mlflow.search_runs(experiments, f"attributes.run_name = '{run.id}'")


def _from_dagmar(place: Place, run: Run) -> Facts:
    facts = _from_run_log(run_log(place, run))
    for file in json.loads(place.dagmar(run, "catalog", "ls", "-r", run.id, "-o", "json")):
        facts[f"file {file['path']}"] = file["sha256"]
    for row in json.loads(place.dagmar(run, "metrics", run.id, "--series", "-o", "json")):
        for name, series in row["series"].items():
            points = [(point["step"], point["value"]) for point in series]
            facts[f"series {row['step']} {name}"] = points
    return facts


def _from_run_log(log: dict[str, Any]) -> Facts:
    facts = {"status": log["status"], "tag": log["tag"]}
    for name, value in log["parameters"].items():
        facts[f"parameter {name}"] = value
    for path, step in steps(log).items():
        for key in ("status", "outputs", "user_defined_metrics"):
            facts[f"step {path} {key}"] = step[key]
    return facts


def _from_sql(services: Services, run: Run) -> Facts:
    def rows(table: str) -> list[dict[str, Any]]:
        return services.query(run.run_log_store, f"SELECT * FROM {table} WHERE run = '{run.id}'")

    latest = {row["step"]: row["attempts"] for row in rows("steps")}
    ignored = _SQL_IDENTITIES | _SQL_TIMES | _SQL_COUNTS
    facts: Facts = {}
    for table, keys in _SQL_KEYS.items():
        for row in rows(table):
            if "attempt" in row and row["attempt"] < latest[row["step"]]:
                continue
            name = " ".join([table, *(str(row[key]) for key in keys)])
            values = {column: row[column] for column in row if column not in ignored}
            # A list, so that a duplicate row is a difference.
            facts.setdefault(name, []).append(values)
    return facts


def _from_mlflow(services: Services, run: Run) -> Facts:
    generations = mlflow_runs(services, run)
    latest = [found for found in generations if "dagmar.superseded_by" not in found.data.tags]
    if len(latest) != 1:
        return {"latest runs": len(latest)}

    info = latest[0].info
    data = latest[0].data
    facts: Facts = {
        "status": info.status,
        "experiment": services.mlflow.get_experiment(info.experiment_id).name,
    }
    for name, value in data.params.items():
        facts[f"parameter {name}"] = value
    for name, value in data.tags.items():
        if not name.startswith(("dagmar.", "mlflow.")):
            facts[f"tag {name}"] = value
    for name, last in data.metrics.items():
        history = services.mlflow.get_metric_history(info.run_id, name)
        series = sorted((point.step, point.value) for point in history)
        facts[f"metric {name}"] = {"last": last, "series": series}
    return facts
