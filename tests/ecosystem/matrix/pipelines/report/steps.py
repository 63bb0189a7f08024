import contextlib
import json
import os
import shutil
import time
import urllib.request
from pathlib import Path

import dagmar as dg


def baseline():
    """A retry keeps this step."""
    dg.log({"recall>0.5": 0.75, "recall<0.5": 0.25, "recall_0.5": 0.5, "größe": 3, "kind": "it's"})
    _log_in_mlflow("own_baseline", 7)
    return len(dg.get_secret("API_TOKEN"))


def train(source, answer, size, floor):
    """A failed attempt leaves files and metrics that the next one does not replace."""
    model = Path("model")
    shutil.rmtree(model, ignore_errors=True)
    model.mkdir()
    try:
        urllib.request.urlopen(source).close()
    except OSError:
        (model / "weights.txt").write_text("diverged")
        (model / "crash ø.txt").write_text("diverged")
        dg.put_in_catalog("model")
        dg.log(loss=94, overflows=1, step=9)
        _log_in_mlflow("own_train", 94)
        raise

    names = sorted(path.read_text() for path in Path("data").rglob("*.csv"))
    (model / "weights.txt").write_text("".join(names))
    for step, loss in enumerate([0.8, 0.4, 0.2]):
        dg.log(loss=loss, step=step)
    _log_in_mlflow("own_train", 0.2)
    return answer + sum(size) + floor


def _log_in_mlflow(key, value):
    """Does what `mlflow.log_metric` does, whose import would take most of the suite's time."""
    metric = {"key": key, "value": value, "step": 0, "timestamp": int(time.time() * 1000)}
    # The server may be down. If it is not, the comparison misses the metric.
    with contextlib.suppress(KeyError, OSError):
        request = urllib.request.Request(
            os.environ["MLFLOW_TRACKING_URI"] + "/api/2.0/mlflow/runs/log-metric",
            json.dumps(metric | {"run_id": os.environ["MLFLOW_RUN_ID"]}).encode(),
            {"Content-Type": "application/json"},
        )
        urllib.request.urlopen(request).close()
