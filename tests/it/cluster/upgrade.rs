//! The step from 0.1.0: its logs are refused, and its backups are restored.

use std::fs;
use std::net::TcpListener;

use crate::security::members::succeed;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{TWO_STEPS, TestProject};

const UPGRADE: [&str; 7] = [
    "coordinator",
    "restore",
    "backup",
    "--upgrade-from",
    "old",
    "--data",
    "c",
];

fn write_backup(project: &TestProject, golden: &str) {
    fs::write(project.path("backup"), dagmar_golden::released(golden)).unwrap();
}

/// A stopped cluster whose data directory has been moved to `old`.
fn stopped_cluster(golden: &str) -> Cluster {
    let mut cluster = Cluster::with("steps: {one: {command: echo one}}");
    assert_success(cluster.dagmar(&["cluster", "status"]));
    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    fs::rename(cluster.project.path("c"), cluster.project.path("old")).unwrap();
    write_backup(&cluster.project, golden);
    cluster
}

#[track_caller]
fn assert_refused(project: &TestProject, flags: &[&str], reason: &str) {
    let output = project.dagmar(&[&UPGRADE[..], flags].concat());
    assert!(output.err.contains(reason), "{output:?}");
    assert!(!project.path("c").exists());
}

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
    let output = cluster.project.dagmar(&[
        "coordinator",
        "restore",
        "backup",
        "--upgrade-from",
        "c",
        "--data",
        "new",
    ]);
    assert!(
        output.err.contains("a coordinator is running"),
        "{output:?}"
    );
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

    fs::rename(project.path("c"), project.path("old")).unwrap();
    let original = contents(project, "old");
    write_backup(project, "backup-0.1.0.bin");
    assert_success(project.dagmar(&UPGRADE));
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
    assert!(contents(&cluster.project, "old") == original);
}

/// The backup has a retried run amid a map, an approval and a wait; a run that is queued under a
/// quota of zero; and a backfill that has built its first day and is building the second.
#[test]
fn open_runs_of_0_1_0_are_listed_and_abandoned_only_on_request() {
    let mut cluster = stopped_cluster("backup-0.1.0-open-runs.bin");
    for line in [
        "3 open runs",
        "busy in namespace default",
        "queued in namespace vision",
    ] {
        assert_refused(&cluster.project, &[], line);
    }

    let output = cluster
        .project
        .dagmar(&[&UPGRADE[..], &["--abandon-runs"]].concat());
    for line in [
        "busy in namespace default is abandoned",
        "dagmar backfill nightly 2026-10-01..2026-10-03 --max 1 --missing",
    ] {
        assert!(output.out.contains(line), "{output:?}");
    }

    cluster.start_coordinator();
    assert!(succeed(&cluster, "cluster maintenance").contains("0 open runs"));
    let days = succeed(
        &cluster,
        "pipeline show nightly --partitions 2026-10-01..2026-10-02 -o json",
    );
    let days: serde_json::Value = serde_json::from_str(&days).unwrap();
    assert_eq!(days["partitions"][0]["state"], "succeeded");
    assert_eq!(days["partitions"][1]["state"], "cancelled");
}

#[test]
fn an_upgrade_copies_the_store_and_keeps_off_the_original() {
    let cluster = stopped_cluster("backup-0.1.0.bin");
    let project = &cluster.project;
    for directory in ["store/inner", "copy", "other"] {
        fs::create_dir_all(project.path(directory)).unwrap();
    }
    let url = |directory: &str| format!("file://{}", project.path(directory).display());
    project.write("old/store", &format!("{}\nid", url("store")));
    project.write("store/dagmar-store", "id");
    project.write("store/inner/empty", "");
    project.write("store/inner/two-parts", &"123456789".repeat(1 << 20));
    // Left by an earlier attempt, with the right size.
    project.write("copy/dagmar-store", "no");
    project.write("other/file", "");
    let original = contents(project, "store");

    assert_refused(project, &[], "needs --store and --members");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let running = listener.local_addr().unwrap().to_string();
    let stopped = "127.0.0.1:1";
    for (store, member, reason) in [
        ("copy", running.as_str(), "is still running"),
        ("store", stopped, "is the old store"),
        ("store/inner", stopped, "is the old store"),
        ("other", stopped, "is not empty"),
    ] {
        assert_refused(
            project,
            &["--store", &url(store), "--members", member],
            reason,
        );
    }

    let flags = ["--store", &url("copy"), "--members", stopped];
    assert_success(project.dagmar(&[&UPGRADE[..], &flags].concat()));
    assert!(contents(project, "copy") == original);

    let output = project.dagmar(&["coordinator", "--data", "c", "--store", &url("store")]);
    assert!(output.err.contains("must use its copy"), "{output:?}");
    assert!(contents(project, "store") == original);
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
