//! Pipelines as Rust programs: the example of the repository, with its functions.

use std::process::{Command, Stdio};

use dagmar::{Error, Pipeline, Severity, Step, Steps};

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

/// Runs the example, on the cluster at `address` or else locally.
fn squares(project: &TestProject, numbers: &str, address: Option<&str>) -> CommandOutput {
    let mut command = Command::new(env!("CARGO_BIN_EXE_test-squares"));
    match address {
        Some(address) => command
            .env("DAGMAR_ADDR", address)
            .env_remove("DAGMAR_BIN")
            .env("PATH", ""),
        None => command.env("DAGMAR_BIN", project.command(&[]).get_program()),
    };

    command
        .current_dir(project.path(""))
        .env("DAGMAR_PRM_numbers", numbers);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    RunningCommand::start(command).wait()
}

#[test]
fn steps_call_functions_of_the_program() {
    let project = TestProject::new();
    let output = squares(&project, "[1, 2, 3, 4]", None);
    assert!(output.out.ends_with(" in all: 30\n"), "{output:?}");
    assert_eq!(project.dagmar(&["logs", "@latest/report"]).out, "30\n");
    let failed = squares(&project, "[99999999999]", None);
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert!(
        failed.err.contains("square: this number is too large"),
        "{failed:?}"
    );
    assert!(failed.err.contains("Error: "), "{failed:?}");
    assert!(failed.err.ends_with(" did not succeed\n"), "{failed:?}");
}

#[test]
fn a_run_on_a_cluster_needs_no_binary() {
    let cluster = Cluster::in_project(TestProject::new());
    let output = squares(&cluster.project, "[1, 2, 3]", Some(&cluster.address));
    assert!(output.out.ends_with(" in all: 14\n"), "{output:?}");
    assert_eq!(cluster.dagmar(&["logs", "@latest/report"]).out, "14\n");
    let failed = squares(&cluster.project, "[99999999999]", Some(&cluster.address));
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert!(
        failed.err.contains("square: this number is too large"),
        "{failed:?}"
    );
    assert!(failed.err.ends_with(" did not succeed\n"), "{failed:?}");
}

#[test]
fn compile_writes_a_graph_or_returns_diagnostics() {
    let project = TestProject::new();
    let compile = |step| {
        Pipeline::new("p", Steps::default().add("greet", step)).compile(&project.path("p.graph"))
    };
    let Err(Error::Invalid(diagnostics)) = compile(Step::shell("true").needs(["missing"])) else {
        panic!("the pipeline is invalid");
    };

    let first = diagnostics.iter().next().unwrap();
    assert!(
        first.severity == Severity::Error && first.message.contains("missing"),
        "{first:?}"
    );
    assert!(!project.path("p.graph").exists());

    compile(Step::shell("echo hello")).unwrap();
    assert_eq!(project.dagmar(&["run", "p.graph"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "@latest/greet"]).out, "hello\n");
}
