//! Runs whose experiment tracker is unavailable. `tests/system` has tests with a real MLflow
//! server.

use crate::support::project::TestProject;

#[test]
fn a_run_continues_without_its_tracker() {
    let project = TestProject::with("steps: {a: {command: 'export DAGMAR_TRACK_loss=1'}}\n");
    project.write(
        "tracked.yaml",
        "experiment_tracker: {type: mlflow, server_url: 'http://127.0.0.1:1'}",
    );
    let ran = project.dagmar(&["run", "--run-id", "r", "-c", "tracked.yaml"]);
    assert_eq!(ran.code, Some(0), "{}", ran.err);
    let told = "MLflow does not take the metrics: http://127.0.0.1:1: Connection refused";
    assert!(ran.err.contains(told), "{}", ran.err);
    assert!(project.dagmar(&["show", "r"]).out.contains("loss"));
}
