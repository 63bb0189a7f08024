//! The formats of compiled graphs and bundles do not change unnoticed.

use std::fs;

use crate::support::project::TestProject;

const PIPELINE: &str = "
steps:
  write: {command: 'echo stored > out.txt; echo logged', catalog: {put: [out.txt]}}
  read: {needs: [write], command: 'cat out.txt', catalog: {get: [out.txt]}}
";

#[track_caller]
fn output(project: &TestProject, arguments: &[&str]) -> String {
    let output = project.dagmar(arguments);
    assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
    output.out
}

#[test]
fn a_compiled_graph_keeps_its_bytes_and_runs() {
    let project = TestProject::with(PIPELINE);
    output(&project, &["compile", "--to", "graph", "-o", "new.graph"]);
    let compiled = fs::read(project.path("new.graph")).unwrap();
    fs::write(
        project.path("old.graph"),
        dagmar_support::golden::frozen("graph-v2.bin", &compiled),
    )
    .unwrap();
    output(&project, &["run", "old.graph", "--run-id", "r"]);
    assert_eq!(output(&project, &["logs", "r/read"]), "stored\n");
}

#[test]
fn a_bundle_is_imported_with_its_logs_code_and_artifacts() {
    let bundle = dagmar_support::golden::recorded("bundle-v7.tar", || {
        let project = TestProject::with(PIPELINE);
        output(&project, &["run", "--run-id", "r"]);
        output(&project, &["export", "r", "-o", "r.tar"]);
        fs::read(project.path("r.tar")).unwrap()
    });
    let project = TestProject::new();
    fs::write(project.path("r.tar"), bundle).unwrap();
    output(&project, &["import", "r.tar"]);
    assert_eq!(output(&project, &["logs", "r/write"]), "logged\n");
    output(&project, &["retry", "r", "--original", "--step", "read"]);
    assert_eq!(output(&project, &["logs", "r/read:2"]), "stored\n");
}
