//! Compiled graphs in files, and runs that are watched from another terminal.

use crate::support::project::{TWO_STEPS, TestProject, wait_until};

const PIPELINE: &str = "
parameters: {name: {type: text}}
steps:
  greet: {command: 'echo hello $name'}
";

#[test]
fn a_compiled_graph_runs_without_its_pipeline_file() {
    let source = TestProject::with(PIPELINE);
    let destination = TestProject::new();
    let compiled = source.dagmar(&["compile", "--to", "graph", "-o", "greet.graph"]);
    assert_eq!(
        (compiled.code, &*compiled.out),
        (Some(0), "greet.graph: 1 step\n")
    );

    let graph = std::fs::read(source.path("greet.graph")).expect("it is written");
    std::fs::write(destination.path("greet.graph"), &graph).expect("the directory is writable");
    let output = destination.dagmar(&["run", "greet.graph", "-p", "name=1.10", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_eq!(destination.dagmar(&["logs", "r/greet"]).out, "hello 1.10\n");

    let missing = destination.dagmar(&["run", "greet.graph"]);
    assert_eq!(missing.code, Some(2));
    assert!(
        missing.err.contains("missing value for parameter name"),
        "{}",
        missing.err
    );

    std::fs::write(destination.path("greet.graph"), &graph[..40])
        .expect("the directory is writable");
    let torn = destination.dagmar(&["run", "greet.graph"]);
    assert!(
        torn.err
            .contains("cannot load the compiled graph greet.graph"),
        "{}",
        torn.err
    );
}

#[test]
fn a_pipeline_on_stdin_is_checked_like_a_file() {
    let project = TestProject::new();
    project.write(
        "p.json",
        r#"{"steps": {"a": {"x-written-at": "p.py:2", "comand": "ls"}}}"#,
    );
    project.write("p.py", "import json\n    print('a')\n");
    let mut command = project.command(&["run", "-", "-o", "json"]);
    let input = std::fs::File::open(project.path("p.json")).expect("it exists");
    let refused = command.stdin(input).output().expect("the program starts");
    let response: serde_json::Value = serde_json::from_slice(&refused.stdout).expect("it is JSON");
    assert_eq!(
        (refused.status.code(), &response["code"]),
        (Some(2), &"E0100".into())
    );
    assert_eq!(response["details"][0]["location"], "p.py:2:5");
}

#[test]
fn a_run_is_watched_from_another_terminal_until_it_ends() {
    let project = TestProject::with(TWO_STEPS);
    let owner = project.start_run("r");
    wait_until("the second step runs", || {
        (project.read("ran") == "two\n").then_some(())
    });
    let watching = project.start(&["wait", "r", "-o", "json"]);
    project.write("go", "");
    let watched = watching.wait();
    assert_eq!(watched.code, Some(0), "{}", watched.err);

    let log: serde_json::Value = serde_json::from_str(&watched.out).expect("it is the run log");
    assert_eq!(
        (&log["run_id"], &log["status"]),
        (&"r".into(), &"SUCCESS".into())
    );
    assert_eq!(owner.wait().code, Some(0));

    // An ended run is reported immediately.
    let output = project.dagmar(&["wait", "r"]);
    assert!(output.out.contains("r done"), "{}", output.out);
}

#[test]
fn a_python_program_without_a_pipeline_is_rejected() {
    let project = TestProject::new();
    project.write("report.py", "print('hello')\n");
    let refused = project.dagmar(&["run", "report.py"]);
    assert_eq!((refused.code, refused.out.as_str()), (Some(2), ""));
    let expected = "hello\nerror[E0100]: report.py defines no pipeline\n";
    assert!(refused.err.starts_with(expected), "{}", refused.err);
}

#[test]
fn a_pipeline_is_checked_and_drawn_without_values_for_its_parameters() {
    let project = TestProject::with(&PIPELINE.replace("text", "integer"));
    assert_eq!(
        project.dagmar(&["lint"]).out,
        "pipeline.yaml: 1 step, no errors\n"
    );
    assert!(
        project
            .dagmar(&["graph", "pipeline.yaml"])
            .out
            .contains("greet")
    );
    assert_eq!(
        project.dagmar(&["lint", "-p", "name=Ada"]).code,
        Some(2),
        "a given value is checked"
    );
}
