//! Whole screens of the CLI, as `insta` snapshots. Review changes with `cargo insta review`.

use crate::support::project::TestProject;

const ETL: &str = "
steps:
  extract: {command: 'echo rows=3 >> $DAGMAR_OUTPUT; echo extracted'}
  load: {needs: [extract], command: 'echo no table >&2; exit 3'}
  report: {needs: [load], command: echo done}
";

/// Runs commands, and compares their exit codes and output with the snapshot of this name.
#[track_caller]
fn assert_session(name: &str, project: &TestProject, commands: &[&str]) {
    let mut session = String::new();
    for command in commands {
        let output = project.dagmar(&command.split(' ').collect::<Vec<_>>());
        session += &format!("$ dagmar {command}\n{}", output.out);
        for line in output.err.lines() {
            session += &format!("! {line}\n");
        }
        session += &format!("exit {}\n\n", output.code.unwrap());
    }

    insta::with_settings!({ omit_expression => true, filters => vec![
        (r"\d{4}-\d\d-\d\d[T ][\d:.]+Z?", "[TIME]"),
        (r"\b\d+(\.\d+)?m?s\b *", "[DURATION] "),
        (r" +\n", "\n"),
    ]}, { insta::assert_snapshot!(name, session) });
}

#[test]
fn help() {
    assert_session(
        "help",
        &TestProject::new(),
        &["--help", "help E0110", "help xyzzy"],
    );
}

#[test]
fn invalid_pipeline() {
    let project = TestProject::with("steps:\n  a: {comand: ls}\n  b: {needs: [c], command: ls}\n");
    assert_session("invalid_pipeline", &project, &["lint", "run other.yaml"]);
}

#[test]
fn failed_run() {
    let project = TestProject::with(ETL);
    assert_session(
        "failed_run",
        &project,
        &[
            "run --run-id etl-1",
            "logs etl-1",
            "why etl-1",
            "retry etl-1 --dry-run",
            "resume etl-1",
            "show etl-2",
        ],
    );
}

#[test]
fn retried_run() {
    let project = TestProject::with(ETL);
    assert_eq!(project.dagmar(&["run", "--run-id", "etl-1"]).code, Some(1));
    project.write("pipeline.yaml", &ETL.replace("exit 3", "true"));
    let commands = [
        "retry etl-1 --dry-run",
        "retry etl-1",
        "logs etl-1/load",
        "retry etl-1",
    ];
    assert_session("retried_run", &project, &commands);
}

#[test]
fn parameters_and_metrics() {
    let project = TestProject::with(
        "
parameters: {rate: 0.1}
steps:
  fit: {command: 'export DAGMAR_TRACK_loss=$rate; echo model=m-$rate >> $DAGMAR_OUTPUT'}
  publish: {needs: [fit], command: 'echo $model'}
",
    );
    let commands = [
        "graph pipeline.yaml",
        "run -q --run-id slow",
        "run -q --run-id fast -p rate=0.3",
        "run -p rate=high",
        "metrics slow fast",
        "diff slow fast",
    ];
    assert_session("parameters_and_metrics", &project, &commands);
}
