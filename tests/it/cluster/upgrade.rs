//! The step from 0.1.0: its logs are refused, and its backups are restored.

use std::fs;

use crate::security::members::succeed;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{TWO_STEPS, TestProject};

/// Makes the log in `directory` one of 0.1.0, and returns the contents of its files.
fn retire_log(project: &TestProject, directory: &str) -> Vec<Vec<u8>> {
    let watermark = dagmar_golden::released("raft-watermark-v1.bin");
    fs::write(project.path(directory).join("highest_durable"), watermark).unwrap();
    contents(project, directory)
}

fn contents(project: &TestProject, directory: &str) -> Vec<Vec<u8>> {
    let files = walkdir::WalkDir::new(project.path(directory)).sort_by_file_name();
    files
        .into_iter()
        .filter_map(|file| fs::read(file.unwrap().path()).ok())
        .collect()
}

#[test]
fn a_cluster_of_0_1_0_upgrades_through_a_backup() {
    let mut cluster = Cluster::with("steps: {one: {command: echo one}}");
    assert_success(cluster.dagmar(&["cluster", "status"]));
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;

    let before = retire_log(project, "c/log");
    for action in [&["--listen", "127.0.0.1:0"][..], &["recover", "--force"]] {
        let output = project.dagmar(&[&["coordinator", "--data", "c"], action].concat());
        assert!(
            output.err.contains("log was written by Dagmar 0.1.0"),
            "{output:?}"
        );
        assert!(
            output.err.contains("dagmar coordinator restore FILE"),
            "{output:?}"
        );
        assert!(
            contents(project, "c/log") == before,
            "{action:?} has changed the log"
        );
    }

    fs::rename(project.path("c/log"), project.path("c/log-0.1.0")).unwrap();
    fs::write(
        project.path("backup"),
        dagmar_golden::released("backup-0.1.0.bin"),
    )
    .unwrap();
    assert_success(project.dagmar(&["coordinator", "restore", "backup", "--data", "c"]));
    cluster.start_coordinator();

    assert!(succeed(&cluster, "member ls").contains("anna"));
    assert!(succeed(&cluster, "namespace ls").contains("vision"));
    assert!(succeed(&cluster, "pool ls").contains("warehouse"));
    assert!(succeed(&cluster, "pipeline ls").contains("nightly"));
    let day = succeed(
        &cluster,
        "pipeline show nightly --partitions 2026-10-01 -o json",
    );
    let day: serde_json::Value = serde_json::from_str(&day).unwrap();
    assert_eq!(day["partitions"][0]["state"], "succeeded");
}

#[test]
fn an_interrupted_run_of_0_1_0_is_refused_and_hinders_no_other() {
    let project = TestProject::interrupted(TWO_STEPS);
    let before = retire_log(&project, ".dagmar/live/r/log");
    for command in ["resume", "cancel", "show"] {
        let output = project.dagmar(&[command, "r"]);
        assert!(
            output.err.contains("r was started by Dagmar 0.1.0"),
            "{output:?}"
        );
        assert!(
            contents(&project, ".dagmar/live/r/log") == before,
            "{command} has changed the log"
        );
    }

    project.write("later.yaml", "steps: {one: {command: echo one}}");
    assert_success(project.dagmar(&["run", "later.yaml", "--run-id", "later"]));
    assert!(project.dagmar(&["ls"]).out.contains("later"));
}
