//! Runs in a real MLflow server, as MLflow's own client reads them.
//!
//! The scenarios are in `mlflow/scenarios.py`, so that they share one server and one import of the
//! client, which are both slow to start.

use crate::support::cluster::cluster_with_config;
use crate::support::project::TestProject;
use crate::support::python::python;
use crate::tools::require_python;
use crate::tools::servers::Server;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../system/mlflow/scenarios.py");

#[test]
fn mlflow_shows_the_latest_generation_after_retries_and_outages() {
    require_python("mlflow", "mlflow");
    let storage = TestProject::new();
    let server = Server::start(|port| {
        let mut command = python(&storage, &["-m", "mlflow", "server", "--port", port]);
        command.args(["--backend-store-uri", "sqlite:///mlflow.db"]);
        command.args(["--workers", "1"]);
        // Each job runner is another process that imports all of MLflow.
        command.env("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false");
        command
    });
    let url = format!("http://{}", server.address);
    let config = format!("allow-url = ['{url}']\ntracker.lab = '{url}'");
    let cluster = cluster_with_config(TestProject::new(), &config, &[]);

    let dagmar = cluster.project.command(&[]);
    let mut scenarios = python(&cluster.project, &[SCENARIOS, &url, &cluster.address]);
    scenarios.arg(dagmar.get_program());
    for (name, value) in dagmar.get_envs() {
        match value {
            Some(value) => scenarios.env(name, value),
            None => scenarios.env_remove(name),
        };
    }
    let output = scenarios.output().expect("Python runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
