//! End-to-end checks of Python steps and programs. The SDK's own tests are in `sdk/python/tests`.

use std::process::{Command, Stdio};

use crate::support::project::{CommandOutput, RunningCommand, TestProject};
use crate::support::repository;

fn project() -> TestProject {
    let project = TestProject::with(include_str!("python/pipeline.yaml"));
    project.write("steps.py", include_str!("python/steps.py"));
    project
}

#[test]
fn cold_and_warm_functions_pass_values_and_objects() {
    let project = project();
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert_eq!(
        project.dagmar(&["logs", "r/report"]).out,
        "Model(weight=14) r True\n"
    );
    let log = project.run_log("r").expect("the run exists");
    assert_eq!(log["steps"]["train"]["user_defined_metrics"]["loss"], 0.5);
    project.wait_until_idle();
}

#[test]
fn an_exception_fails_the_step_with_a_traceback() {
    let project = project();
    let run = project.dagmar(&["run", "--run-id", "r", "steps:validate"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    let output = project.dagmar(&["logs", "r/validate"]).out;
    assert!(output.starts_with("Traceback"), "{output}");
    assert!(output.ends_with("ValueError: bad input\n"), "{output}");
}

fn run_program(text: &str) -> CommandOutput {
    let project = project();
    project.write("program.py", text);
    let mut command = Command::new("python3");
    command
        .arg("program.py")
        .current_dir(project.path(""))
        .env("DAGMAR_BIN", project.command(&[]).get_program())
        .env("PYTHONPATH", repository::path("sdk/python/src"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    RunningCommand::start(command).wait()
}

#[test]
fn a_program_runs_its_pipeline_and_reads_the_results() {
    let result = run_program(include_str!("python/program.py"));
    assert_eq!(result.out, "succeeded 49 49\n", "{result:?}");
}

#[test]
fn a_pipeline_function_unpacks_branches_and_maps() {
    let result = run_program(include_str!("python/control_flow.py"));
    assert_eq!(result.out, "[8, 9] 10\n", "{result:?}");
}
