import json
import os
from pathlib import Path

os.environ["DO_NOT_TRACK"] = "true"
os.environ["MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR"] = "false"
os.environ["MLFLOW_LOGGING_LEVEL"] = "ERROR"

import mlflow


def main():
    mlflow.set_tracking_uri("sqlite:///mlflow.db")
    with mlflow.start_run() as run:
        mlflow.log_params(json.loads(Path("params.json").read_text()))
        mlflow.log_metric("loss", 0.25)
        mlflow.log_text("notes", "notes.txt")
    logged = mlflow.get_run(run.info.run_id)
    print(logged.info.status, logged.data.params, logged.data.metrics)
    print(mlflow.artifacts.load_text(f"{logged.info.artifact_uri}/notes.txt"))


if __name__ == "__main__":
    main()
