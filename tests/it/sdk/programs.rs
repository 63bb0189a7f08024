//! Commands that load their pipeline from a Python program.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, run_with_input};
use crate::support::repository;

const FLOW: &str = include_str!("fixtures/flow.py");
const REPORT: &str = r#"return f"{label}: {sum(scores)}""#;
const RUN: [&str; 10] = [
    "run",
    "flow.py",
    "--run-id",
    "r",
    "-p",
    "day=2026-12-24",
    "-p",
    "rates=1,2",
    "-p",
    "version=1.10",
];
const RESULT: &str = "  result Thursday 1.10: 6.0\n";

fn project(flow: &str) -> TestProject {
    let project = TestProject::new();
    project.write("flow.py", flow);
    project
}

#[track_caller]
fn assert_prints(output: &CommandOutput, code: i32, expected: &str) {
    let has_text = output.out.contains(expected) || output.err.contains(expected);
    assert!(
        output.code == Some(code) && has_text,
        "expected {expected:?}: {output:?}"
    );
}

/// Fails a run in its last step, and retries it with a fix.
fn check_retry(project: &TestProject, dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    project.write("flow.py", &FLOW.replace(REPORT, "raise ValueError"));
    assert_prints(&dagmar(&RUN), 1, "ValueError");
    project.write("flow.py", &FLOW.replace("report", "summarize"));
    let retry = dagmar(&["retry", "r"]);
    assert_prints(&retry, 0, RESULT);

    let log: serde_json::Value = serde_json::from_str(&dagmar(&["show", "r", "-o", "json"]).out)
        .expect("the run log is JSON");
    assert_eq!(log["steps"]["summarize"]["status"], "SUCCESS");
    assert_eq!(
        log["steps"]["prepare"]["attempts"].as_array().map(Vec::len),
        Some(1)
    );
    assert_prints(
        &dagmar(&["run", "--from", "r", "-p", "rates=4"]),
        0,
        "Thursday 1.10: 8.0",
    );
}

#[test]
fn text_is_converted_by_annotations_and_the_result_is_shown() {
    let project = project(FLOW);
    let run = project.dagmar(&RUN);
    assert!(
        run.out.ends_with(RESULT) && !run.out.contains("imported"),
        "{run:?}"
    );
    assert_prints(
        &project.dagmar(&["show", "r"]),
        0,
        "  result      Thursday 1.10: 6.0\n",
    );

    project.write("values.yaml", "{day: 2026-12-25, version: 2.50}");
    let isolated = project.dagmar(&[
        "run",
        "flow.py:train",
        "--isolated",
        "--params",
        "values.yaml",
    ]);
    assert_prints(&isolated, 0, "Friday 2.50: 2.0");
}

#[test]
fn a_retry_loads_the_edited_program() {
    let project = TestProject::new();
    check_retry(&project, &|arguments| project.dagmar(arguments));
}

#[test]
fn a_retry_on_a_cluster_loads_the_edited_program() {
    let cluster = Cluster::in_project(TestProject::new());
    check_retry(&cluster.project, &|arguments| cluster.dagmar(arguments));
}

#[test]
fn a_run_that_a_program_has_started_is_loaded_again() {
    let project = project(FLOW);
    let document = r#"{"day": "x"}
        {"steps": {"old": {"command": "false"}}}"#;
    let flags = [
        "--stdin-parameters",
        "--stdin-filename=flow.py",
        "--stdin-pipeline=train",
    ];
    let command = project.command(&[&["run", "-", "--run-id", "r"], &flags[..]].concat());
    assert_eq!(run_with_input(command, document).code, Some(1));
    assert_prints(
        &project.dagmar(&["retry", "r", "-p", "day=2026-12-24"]),
        0,
        "Thursday 1: 2.0",
    );
}

#[test]
fn a_program_is_checked_drawn_and_compiled_without_values() {
    let project = TestProject::new();
    project.write("pipeline.py", FLOW);
    assert_prints(
        &project.dagmar(&["lint"]),
        0,
        "pipeline.py: 4 steps, no errors",
    );
    assert_prints(
        &project.dagmar(&["graph", "pipeline.py:train"]),
        0,
        "prepare",
    );
    assert_prints(
        &project.dagmar(&["compile", "-o", "flow.graph"]),
        0,
        "flow.graph: 4 steps",
    );
    assert_prints(
        &project.dagmar(&["run", "--dry-run", "-p", "day=2026-12-24"]),
        0,
        "report",
    );
    assert_eq!(project.dagmar(&["ls", "-q"]).out, "");
}

#[test]
fn help_lists_the_parameters_of_a_pipeline() {
    let project = project(FLOW);
    let help = project.dagmar(&["run", "flow.py", "--help"]);
    let parameters = "Parameters:\n  day: date           The day of the data. [required]\n  \
                      rates: list[float]  [default: [1.0]]\n";
    assert!(
        help.out.starts_with("Trains a model.") && help.out.contains(parameters),
        "{help:?}"
    );
    assert_prints(&help, 0, "  dagmar run flow.py -p day=2026-12-01\n");

    project.write(
        "a.yaml",
        "{parameters: {n: 3, _own: 1}, steps: {a: {command: 'true'}}}",
    );
    let help = project.dagmar(&["run", "a.yaml", "-h"]);
    assert_prints(&help, 0, "Parameters:\n  n: integer  [default: 3]\n\n");
}

#[test]
fn no_screen_shows_the_generated_name_of_a_constant() {
    let flow = |items: &str| {
        format!(
            "import dagmar as dg
@dg.task
def show(item, text):
    print(item, text)
@dg.pipeline
def main():
    show.map({items}, text=dg.File('flow.py'))
"
        )
    };
    let project = project(&flow("[1, 2]"));
    project.dagmar(&["run", "flow.py", "--run-id", "a"]);
    project.write("flow.py", &flow("[1, 3]"));
    project.dagmar(&["run", "flow.py", "--run-id", "b"]);

    for (command, expected) in [
        ("graph flow.py -o svg", "each item"),
        ("diff a b", "[1, 2] → [1, 3]"),
        ("retry a --dry-run", "show"),
        ("catalog ls a", "constants/"),
    ] {
        let output = project.dagmar(&Vec::from_iter(command.split(' ')));
        assert!(output.out.contains(expected), "{output:?}");
        assert!(!format!("{output:?}").contains("_constant"), "{output:?}");
    }
}

#[test]
fn errors_precede_the_run_and_name_their_cause() {
    let project = project(FLOW);
    let check = |arguments: &[&str], expected| {
        assert_prints(
            &project.dagmar(&[&["run", "flow.py"], arguments].concat()),
            2,
            expected,
        );
    };

    check(&["-p", "day=soon"], "parameter day must be date");
    check(
        &["-p", "day=2026-12-24", "-p", "rate=1"],
        "did you mean `rates`?",
    );
    check(
        &["-p", "day=2026-12-24", "-p", "_constant=1"],
        "are reserved",
    );
    check(&["--rates", "1"], "use `-p rates=VALUE`");
    project.write(
        "flow.py",
        &FLOW.replace("prepare(day, version)", "prepare(day, versoin=1)"),
    );
    check(&[], "--> flow.py:35");
    project.write("flow.py", "import not_installed\n");
    check(
        &[],
        "No module named 'not_installed'\n  the interpreter was /",
    );
    assert_eq!(project.dagmar(&["ls", "-q"]).out, "");
}

#[test]
fn one_step_runs_with_recorded_or_given_inputs() {
    let project = project(FLOW);
    let step = |arguments: &[&str]| {
        project.dagmar(&[&["run", "flow.py", "--step", "Scale[1].Scale"], arguments].concat())
    };
    let values = ["-p", "day=2026-12-24", "-p", "rates=3,4"];
    assert_prints(&step(&values), 2, "`label` comes from the step prepare");
    assert_prints(
        &step(&[&values[..], &["-p", "label=x"]].concat()),
        0,
        "scaling 8.0 on x",
    );
    assert_prints(&project.dagmar(&RUN), 0, RESULT);
    assert_prints(&step(&["--from", "r"]), 0, "scaling 4.0 on Thursday 1.10");

    let function = [
        "run",
        "flow.py:prepare",
        "-p",
        "day=2026-12-24",
        "-p",
        "version=1",
    ];
    assert_prints(&project.dagmar(&function), 0, "prepare | imported");
}

#[test]
fn the_cli_builds_the_same_graph_as_the_program() {
    let project = TestProject::new();
    let program = "import dagmar as dg\ndef hello(): ...\nmain = dg.Pipeline([hello])\n\
                   if __name__ == '__main__':\n    main.compile('program.graph')\n";
    std::fs::create_dir(project.path("jobs")).expect("the directory is writable");
    project.write("jobs/flow.py", program);
    let mut command = Command::new("python3");
    command.arg("jobs/flow.py").current_dir(project.path(""));
    command.env("DAGMAR_BIN", project.command(&[]).get_program());
    command
        .env("PYTHONPATH", repository::path("sdk/python/src"))
        .env("PYTHONDONTWRITEBYTECODE", "1");
    assert_eq!(RunningCommand::start(command).wait().code, Some(0));
    assert_eq!(
        project
            .dagmar(&["compile", "jobs/flow.py", "-o", "cli.graph"])
            .code,
        Some(0)
    );

    let read = |name| std::fs::read(project.path(name)).expect("the graph is written");
    assert_eq!(read("cli.graph"), read("program.graph"));
}

#[test]
fn a_yaml_result_is_recorded_as_an_expression() {
    let project = TestProject::with(
        "{result: $rows, parameters: {_own: 1}, steps: {a: {command: rows=3, returns: [rows]}}}",
    );
    assert_eq!(project.dagmar(&["compile", "-o", "a.graph"]).code, Some(0));
    assert_prints(
        &project.dagmar(&["run", "a.graph", "--run-id", "r"]),
        0,
        "  result 3\n",
    );

    let log = project.run_log("r").expect("the run exists");
    assert_eq!(
        log["result"],
        serde_json::json!({"dagmar_expression": "parameter", "of": ["rows"]})
    );
    assert!(!project.dagmar(&["show", "r"]).out.contains("_own"));
}

#[test]
fn a_progress_bar_is_printed_in_its_final_state() {
    let project =
        TestProject::with(r"steps: {a: {command: [sh, -c, 'printf ''\r1/2\r2/2\n''; exit 1']}}");
    let run = project.dagmar(&["run", "--run-id", "r", "--logs"]);
    assert!(
        run.out.starts_with("a | 2/2\n") && run.err.contains("  | 2/2\n"),
        "{run:?}"
    );
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, "2/2\n");
    assert_eq!(
        project.dagmar(&["logs", "r/a", "--raw"]).out,
        "\r1/2\r2/2\n"
    );
}
