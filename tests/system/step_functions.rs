//! State machines for AWS Step Functions, run by the interpreter of moto.

use std::path::Path;

use serde_json::Value as Json;

use crate::support::export::{
    COMPOSITES, HANDLED_FAILURE, STREAM_WITH_FILL, UNHANDLED_FAILURE, UNUSUAL_NAMES,
    VALUES_AND_FILES, compare_run_logs, imported_run_log, large_values, run_locally,
};
use crate::support::project::TestProject;
use crate::support::python::python;
use crate::tools::require_python;

/// Runs the pipeline of a project as a state machine, and returns the report of `aws.py`.
fn execute(project: &TestProject, parameters: &[(&str, &str)]) -> Json {
    require_python("moto.stepfunctions.parser.api", "moto[server]");
    let executor = "executor: {type: step-functions, cluster: c, task_definition: t}";
    let store = "run_log_store: {type: s3, bucket: runs, prefix: team}";
    project.write("aws.yaml", &format!("{executor}\n{store}\n"));
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../system/step_functions/aws.py");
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
        project,
        &[&script, &program, "there", &parameters.to_string()],
    )
    .output();
    let output = output.expect("python runs");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    serde_json::from_str(&stdout)
        .unwrap_or_else(|_| panic!("{stdout}\n{}", String::from_utf8_lossy(&output.stderr)))
}

/// Runs a pipeline locally and as a state machine. Returns the project, which has both runs,
/// and the output of all containers.
fn run_on_aws(pipeline: &str, parameters: &[(&str, &str)]) -> (TestProject, String) {
    let project = TestProject::with(pipeline);
    let local = run_locally(&project, parameters);
    let execution = execute(&project, parameters);
    let pods = format!("{execution:#}");
    assert_eq!(
        execution["status"] == "SUCCEEDED",
        local.code == Some(0),
        "{pods}"
    );

    (project, pods)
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
    let (project, pods) = run_on_aws(pipeline, &[]);
    let remote = imported_run_log(&project, &pods);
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
    let (project, pods) = run_on_aws(pipeline, parameters);
    compare_run_logs(&project, &pods);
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
fn a_stream_runs_as_a_list() {
    let execution = execute(&TestProject::with(STREAM_WITH_FILL), &[]);
    assert_eq!(execution["status"], "SUCCEEDED", "{execution:#}");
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

#[test]
fn large_defaults_inputs_and_items_pass_through_the_store() {
    assert_same_run_log(&large_values(), &[("given", &"g".repeat(20_000))]);
}

#[test]
fn a_misspelled_input_fails_the_execution_before_its_first_step() {
    let execution = execute(&TestProject::with(VALUES_AND_FILES), &[("dya", "friday")]);
    assert_eq!(execution["status"], "FAILED", "{execution:#}");
    for pod in execution["pods"].as_array().expect("a list") {
        assert!(pod["command"].to_string().contains("--start"), "{pod}");
    }
    let message = execution["pods"][0]["err"].to_string();
    assert!(message.contains("no input `dya`"), "{message}");
}
