//! Commands below the root of a project.

use std::fs;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::{CommandOutput, RunningCommand, TWO_STEPS, TestProject};

fn project() -> TestProject {
    let project = TestProject::new();
    project.write("pyproject.toml", "");
    for directory in ["jobs", "other"] {
        fs::create_dir(project.path(directory)).expect("the directory is writable");
    }
    project
}

fn dagmar_in(project: &TestProject, directory: &str, arguments: &str) -> CommandOutput {
    let mut command = project.command(&Vec::from_iter(arguments.split(' ')));
    command.current_dir(project.path(directory));
    RunningCommand::start(command).wait()
}

const RELATIVE_PATHS: &str = r#"
secrets: {type: command, command: cat token}
parameters:
  rows: {type: file, default: rows.txt}
  plan: {type: text, default: "steps: {inner: {command: cat rows.txt, secrets: [TOKEN]}}"}
steps:
  read: {command: 'cat "$rows" rows.txt ../pyproject.toml > out', catalog: {put: [out]}}
  above: {command: cat pyproject.toml, working_dir: ..}
  generated: {type: section, from: plan}
  last: {needs: [read, above, generated], command: cat out fixed, catalog: {get: [out]}}
"#;

#[test]
fn relative_paths_keep_their_meaning_in_a_retry_from_another_directory() {
    for flag in ["", " --isolated"] {
        let project = project();
        project.write("jobs/pipeline.yaml", RELATIVE_PATHS);
        project.write("jobs/rows.txt", "rows");
        project.write("jobs/token", "a-secret-value");
        project.write(
            "jobs/config.yaml",
            "run_log_store: {type: database, url: 'sqlite:runs.db'}",
        );
        let run = format!("run --run-id r -c config.yaml{flag}");
        assert_exit(dagmar_in(&project, "jobs", &run), 1, &["fixed"]);
        assert!(!project.path("jobs/.dagmar").exists());

        project.write("jobs/fixed", "");
        assert_success(dagmar_in(&project, "other", "retry r"));
        let log = project.run_log("r").expect("the root has the run");
        assert_eq!(log["run_config"]["pipeline_file"], "jobs/pipeline.yaml");
        assert!(log["steps"]["read"]["attempts"][1].is_null());

        assert_success(dagmar_in(&project, "", "run --from r"));
        assert!(project.list("other").is_empty());
        assert!(!project.path("runs.db").exists());
    }
}

#[test]
fn a_run_of_the_root_resumes_there() {
    let project = TestProject::interrupted(TWO_STEPS);
    fs::create_dir(project.path("other")).expect("the directory is writable");
    assert_success(dagmar_in(&project, "other", "resume r"));
    assert!(project.list("other").is_empty());
}

#[test]
fn steps_run_in_a_directory_that_is_empty_or_ignored() {
    let project = project();
    assert_success(dagmar_in(&project, "other", "run --isolated -- true"));
    assert_success(dagmar_in(
        &project,
        "other",
        "run --trace --run-id empty -- true",
    ));
    assert_success(project.dagmar(&["reproduce", "empty"]));

    project.write(".gitignore", "jobs\n");
    project.write(
        "jobs/pipeline.yaml",
        "steps: {a: {command: cat pipeline.yaml}}",
    );
    assert_success(dagmar_in(&project, "jobs", "run --isolated --run-id r"));
    let elsewhere = dagmar_in(&project, "", "run --isolated --from r");
    assert!(elsewhere.err.contains("cd jobs"), "{elsewhere:?}");
}

#[test]
fn a_compiled_graph_runs_in_the_current_directory() {
    let project = project();
    project.write("jobs/pipeline.yaml", "steps: {a: {command: touch here}}");
    assert_success(dagmar_in(&project, "jobs", "compile --output p.graph"));
    assert_success(dagmar_in(&project, "other", "run ../jobs/p.graph"));
    assert_eq!(project.list("other"), ["here"]);
}
