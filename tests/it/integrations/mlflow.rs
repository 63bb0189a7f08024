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
    let output = project.dagmar(&["run", "--run-id", "r", "-c", "tracked.yaml"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
    let expected = "cannot send metrics to MLflow: http://127.0.0.1:1: Connection refused";
    assert!(output.err.contains(expected), "{}", output.err);
    assert!(project.dagmar(&["show", "r"]).out.contains("loss"));
}
