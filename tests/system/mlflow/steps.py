"""Steps that log to MLflow themselves, and through Dagmar."""

import math
import os
import sys
import urllib.request

import mlflow

import dagmar


def is_first_attempt():
    return os.environ["DAGMAR_ATTEMPT"] == "1"


def prepare():
    for step, value in enumerate([1.5, math.inf, math.nan, -0.0]):
        mlflow.log_metric("rows", value, step=step)
    mlflow.log_param("source", "é" * 6000)
    mlflow.set_tag("owner", "o'brien")
    mlflow.log_text("kept", "a b/Tromsø 100%+.txt")
    mlflow.log_text("", "empty")
    with mlflow.start_run(run_name="fold", nested=True):
        pass
    model = mlflow.create_external_model(name="model", params={"depth": "3"})
    run = mlflow.active_run().info.run_id
    mlflow.MlflowClient().log_outputs(run, [mlflow.entities.LoggedModelOutput(model.model_id, 0)])

    dagmar.log(**{"recall>0.5": 1, "recall<0.5": 2, "हानि": 3, "note": "x" * 6001})
    dagmar.log(rows=7, step=9)
    for step, value in enumerate([math.nan, -math.inf, 2]):
        dagmar.log(curve=value, step=step)


def fit(item):
    fails = item == 1 and is_first_attempt()
    # The items share this key, and the time tells nothing.
    mlflow.log_metric("score", 94 if fails else 0.5, step=item, timestamp=1)
    mlflow.log_param(f"rate{item}", "high" if fails else "low")
    dagmar.log(loss=94 if fails else 0.2)
    if fails:
        mlflow.log_param("stale", 1)
        mlflow.set_tag("stale", 1)
        mlflow.set_tag("owner", "nobody")
        mlflow.log_text("", "empty")
        mlflow.log_text("stale", "stale.txt")
        sys.exit(1)

    run = mlflow.active_run().info.run_id
    assert mlflow.artifacts.load_text(f"runs:/{run}/a b/Tromsø 100%+.txt") == "kept"
    assert mlflow.artifacts.load_text(f"runs:/{run}/model/MLmodel")


def flaky():
    """Ends the outage of the proxy, and fails once."""
    urllib.request.urlopen(os.environ["MLFLOW_TRACKING_URI"] + "/recover")
    mlflow.log_metric("own", 94 if is_first_attempt() else 0.2)
    with dagmar.get_experiment_tracker_context():
        sys.exit(is_first_attempt())
