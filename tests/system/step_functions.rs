//! State machines for AWS Step Functions, run by the interpreter of moto.

use std::path::Path;

use serde_json::Value as Json;

use crate::support::export::{
    COMPOSITES, HANDLED_FAILURE, UNHANDLED_FAILURE, UNUSUAL_NAMES, VALUES_AND_FILES,
    compare_run_logs, run_locally, run_log_of_pod,
};
use crate::support::project::TestProject;
use crate::support::python::python;
use crate::tools::require_python;

/// Runs a pipeline locally and as a state machine. Returns the project, the number of the last
/// container, and the output of all containers.
fn run_on_aws(pipeline: &str, parameters: &[(&str, &str)]) -> (TestProject, usize, String) {
    let project = TestProject::with(pipeline);
    require_python("moto.stepfunctions.parser.api", "moto[server]");
    let executor = "executor: {type: step-functions, cluster: c, task_definition: t}";
    let store = "run_log_store: {type: s3, bucket: runs, prefix: team}";
    project.write("aws.yaml", &format!("{executor}\n{store}\n"));
    let local = run_locally(&project, parameters);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("system/step_functions/aws.py");
    let program = project
        .command(&[])
        .get_program()
        .to_string_lossy()
        .into_owned();
    let parameters: Json = parameters
        .iter()
        .map(|(name, value)| (*name, *value))
        .collect();
    let script = script.display().to_string();
    let output = python(
        &project,
        &[&script, &program, "there", &parameters.to_string()],
    )
    .output();
    let output = output.expect("python runs");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let execution: Json = serde_json::from_str(&stdout)
        .unwrap_or_else(|_| panic!("{stdout}\n{}", String::from_utf8_lossy(&output.stderr)));
    let pods = format!("{execution:#}");
    assert_eq!(
        execution["status"] == "SUCCEEDED",
        local.code == Some(0),
        "{pods}"
    );

    (
        project,
        execution["pods"].as_array().map_or(0, Vec::len) - 1,
        pods,
    )
}

#[test]
fn a_state_machine_ends_its_run_at_the_time_limit() {
    let pipeline = "
time_limit: 2s
steps:
  a: {command: sleep 100}
  b: {needs: [a], type: loop, max_iterations: 2, branch: {steps: {c: {command: 'true'}}}}
  tell: {command: 'true', when: failure()}
";
    let (project, last, pods) = run_on_aws(pipeline, &[]);
    let remote = run_log_of_pod(&project, last, &pods);
    let local = project.run_log("here").expect("it ran");

    // On a busy machine, the time is over before the first attempt.
    for field in [
        "/status",
        "/reason",
        "/dag_hash",
        "/steps/b/status",
        "/steps/tell/status",
    ] {
        let expected = local.pointer(field).expect("run logs have the field");
        assert_eq!(remote.pointer(field), Some(expected), "{field}: {pods}");
    }
}

#[track_caller]
fn assert_same_run_log(pipeline: &str, parameters: &[(&str, &str)]) {
    let (project, last, pods) = run_on_aws(pipeline, parameters);
    compare_run_logs(&project, last, &pods);
}

#[test]
fn steps_pass_values_and_files() {
    assert_same_run_log(VALUES_AND_FILES, &[("day", "friday")]);
}

#[test]
fn composites_run_as_they_do_locally() {
    assert_same_run_log(COMPOSITES, &[]);
}

#[test]
fn failures_lead_to_handlers_and_closing_steps() {
    assert_same_run_log(HANDLED_FAILURE, &[]);
    assert_same_run_log(UNHANDLED_FAILURE, &[]);
}

#[test]
fn parameters_and_names_are_preserved() {
    assert_same_run_log(UNUSUAL_NAMES, &[("my-p", "2")]);
}
