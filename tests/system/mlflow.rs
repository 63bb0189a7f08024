//! Metrics of runs in an MLflow server.

use serde_json::{Value as Json, json};

use crate::support::cluster::cluster_with_config;
use crate::support::project::TestProject;
use crate::support::python::{interpreter, python};
use crate::tools::require_python;
use crate::tools::servers::Server;

const STEPS: &str = "
parameters: {rates: [0.5, 0.25]}
steps:
  train: {command_type: python, command: steps.train}
  each:
    needs: [train]
    type: map
    iterate_on: rates
    iterate_as: rate
    branch: {steps: {fit: {command: 'export DAGMAR_TRACK_score=$rate'}}}
";

const FUNCTIONS: &str = "
from dagmar import get_experiment_tracker_context, track_this

def train():
    import mlflow
    with get_experiment_tracker_context():
        mlflow.log_metric('own', 7)
    track_this(loss=3.5, step=1)
    track_this(loss=1.5, step=2)
    track_this(model='small', **{'recall@10': 0.5})
";

/// Prints the runs of an experiment: name, status, parameters, and metrics with their steps.
const QUERY_SCRIPT: &str = "
import sys, json
from mlflow import MlflowClient
client = MlflowClient(sys.argv[1])
[found] = client.search_experiments(filter_string=f\"name = '{sys.argv[2]}'\")
def series(run, name):
    return sorted([one.step, one.value] for one in client.get_metric_history(run, name))
def told(run):
    metrics = {name: series(run.info.run_id, name) for name in run.data.metrics}
    return [run.info.run_name, run.info.status, run.data.params, metrics]
print(json.dumps([told(run) for run in client.search_runs([found.experiment_id])]))
";

#[test]
fn mlflow_gets_the_metrics_of_local_and_cluster_runs() {
    let project = TestProject::with(&format!("python: '{}'\n{STEPS}", interpreter()));
    require_python("mlflow", "mlflow");
    project.write("steps.py", FUNCTIONS);
    let server = Server::start(|port| {
        let mut command = python(&project, &["-m", "mlflow", "server", "--port", port]);
        command.args([
            "--backend-store-uri",
            "sqlite:///mlflow.db",
            "--workers",
            "1",
        ]);
        // Each job runner is another process that imports all of MLflow.
        command.env("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false");
        command
    });
    let url = format!("http://{}", server.address);
    project.write(
        "tracked.yaml",
        &format!("experiment_tracker: {{type: mlflow, server_url: '{url}'}}"),
    );
    let query = |project: &TestProject, experiment: &str| -> Json {
        let mut command = python(project, &["-c", QUERY_SCRIPT, &url, experiment]);
        let output = command.env("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1").output();
        let output = output.expect("Python runs");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    };

    let metrics = json!({
        "own": [[0, 7.0]], "loss": [[1, 3.5], [2, 1.5]], "recall_10": [[0, 0.5]],
        "each.0.fit/score": [[0, 0.5]], "each.1.fit/score": [[0, 0.25]]
    });
    let expected = json!([["r", "FINISHED", {"model_0": "small"}, metrics]]);
    let run = ["run", "--run-id", "r", "-c", "tracked.yaml", "--tag"];
    let output = project.dagmar(&[&run[..], &["here"]].concat());
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(query(&project, "here"), expected);

    let cluster = cluster_with_config(project, &format!("allow-url = ['{url}']"), &[]);
    let output = cluster.dagmar(&[&run[..], &["there"]].concat());
    assert_eq!(output.code, Some(0), "{}", output.err);

    crate::support::project::wait_until("MLflow has the run", || {
        (query(&cluster.project, "there") == expected).then_some(())
    });
}
