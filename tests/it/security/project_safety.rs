//! Projects that must do no harm: links in `.dagmar`, and nested runs.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const ONE_STEP: &str = "steps:\n  a: {command: 'echo x > out', catalog: {put: [out]}}\n";
const FORBIDDEN: Option<i32> = Some(4);

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("it has a parent")).expect("it can be created");
    fs::write(path, text).expect("it can be written");
}

#[track_caller]
fn assert_refused(result: &CommandOutput, message: &str) {
    assert_eq!(result.code, FORBIDDEN, "{result:?}");
    assert!(result.err.contains(message), "{result:?}");
}

#[test]
fn links_in_the_state_directory_are_not_followed() {
    let source = TestProject::with(ONE_STEP);
    assert_eq!(source.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(source.dagmar(&["export", "r"]).code, Some(0));

    let export = source.sibling_path("r.tar");
    let links = [
        "live",
        "runs",
        "catalog",
        "removed",
        "live/r/logs",
        "runs/r",
        "catalog/new-1",
    ];
    for link in links {
        let project = TestProject::with(ONE_STEP);
        let neighbour = TestProject::new();
        write(&neighbour.path("thesis/chapter.tex"), "precious");
        let link = project.path(".dagmar").join(link);
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(neighbour.path(""), &link).unwrap();
        assert_refused(&project.dagmar(&["import", &export]), "is a symbolic link");
        assert_ne!(
            project.dagmar(&["run", "--run-id", "r"]).code,
            Some(0),
            "{link:?}"
        );
        assert_eq!(neighbour.read("thesis/chapter.tex"), "precious", "{link:?}");
        assert_eq!(neighbour.list(""), ["thesis"], "{link:?}");
    }
}

#[test]
fn an_export_includes_no_file_behind_a_link_in_the_archive() {
    let project = TestProject::with(ONE_STEP);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    symlink(
        project.path("pipeline.yaml"),
        project.path(".dagmar/runs/r/0/key"),
    )
    .unwrap();
    assert_refused(
        &project.dagmar(&["export", "r"]),
        "runs/r/0/key is a symbolic link",
    );
}

#[test]
fn the_state_directory_itself_may_link_to_an_empty_directory() {
    let project = TestProject::with(ONE_STEP);
    let disk = TestProject::new();
    write(&disk.path("live/thesis/chapter.tex"), "precious");
    symlink(disk.path(""), project.path(".dagmar")).unwrap();
    assert_refused(&project.dagmar(&["run"]), "other than a state directory");
    assert_eq!(disk.read("live/thesis/chapter.tex"), "precious");
    fs::remove_dir_all(disk.path("live")).unwrap();
    for run in ["first", "second"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    assert_eq!(disk.list("runs"), ["first", "second"]);
}

#[test]
fn a_run_inside_a_cluster_step_needs_an_explicit_target() {
    let cluster = Cluster::with(
        "
steps:
  plain: {command: '$program run inner.yaml'}
  cleared: {command: 'env -i $program run inner.yaml; exit $?'}
  local: {command: '$program run nested.yaml --local'}
",
    );
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    cluster.project.write("inner.yaml", ONE_STEP);

    // The steps of a local run are no cluster steps, wherever that run was started.
    cluster.project.write(
        "nested.yaml",
        &format!("steps:\n  a: {{command: {program} run inner.yaml}}"),
    );
    let result = cluster.dagmar(&["run", "--run-id", "r", "-p", &format!("program={program}")]);
    assert_eq!(result.code, Some(1), "{result:?}");

    for step in ["r/plain", "r/cleared"] {
        let output = cluster.dagmar(&["logs", step]).out;
        assert!(output.contains("needs --on or --local"), "{step}: {output}");
    }
    let output = cluster.dagmar(&["logs", "r/local"]).out;
    assert!(output.contains('✓') && !output.contains('✗'), "{output}");
    assert_eq!(cluster.dagmar(&["ls", "--local"]).code, Some(2));
}
