//! Data in an older format is refused, and stays unchanged.

use std::fs;
use std::path::PathBuf;

use dagmar_types::collections::SortedMap;
use dagmar_types::envelope::EnvelopeKind;

use super::newer_formats::with_version;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{TWO_STEPS, TestProject};

const ONE_STEP: &str = "steps: {one: {command: echo one}}";

/// Gives version 1 to the envelopes of a kind in one file.
fn make_old(project: &TestProject, file: &str, kind: EnvelopeKind) {
    let path = project.path(file);
    let old = with_version(&fs::read(&path).unwrap(), kind, 1);
    // The file is replaced and not rewritten, since it may be read-only.
    fs::remove_file(&path).unwrap();
    fs::write(&path, old).unwrap();
}

fn contents(project: &TestProject, path: &str) -> SortedMap<PathBuf, Vec<u8>> {
    let mut contents = SortedMap::new();
    for entry in walkdir::WalkDir::new(project.path(path)) {
        let path = entry.unwrap().into_path();
        if let Ok(bytes) = fs::read(&path) {
            contents.insert(path, bytes);
        }
    }
    contents
}

/// Checks that each command refuses the data at `path`, and changes nothing there.
#[track_caller]
fn assert_refused(project: &TestProject, path: &str, commands: &[&str]) {
    let before = contents(project, path);
    for command in commands {
        let output = project.dagmar(&Vec::from_iter(command.split(' ')));
        assert_ne!(output.code, Some(0), "{command}: {output:?}");
        assert!(
            output.err.contains("has version 1"),
            "{command}: {output:?}"
        );
        assert!(
            contents(project, path) == before,
            "{command} changed the data"
        );
    }
}

#[test]
fn an_old_interrupted_run_is_refused() {
    let project = TestProject::interrupted(TWO_STEPS);
    make_old(
        &project,
        ".dagmar/live/r/log/highest_durable",
        EnvelopeKind::Watermark,
    );
    assert_refused(&project, ".dagmar", &["resume r", "cancel r", "run"]);
}

#[test]
fn old_archives_bundles_and_compiled_graphs_are_refused() {
    let project = TestProject::with(ONE_STEP);
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    assert_success(project.dagmar(&["export", "r", "-o", "r.tar"]));
    assert_success(project.dagmar(&["compile", "--to", "graph", "-o", "one.graph"]));

    make_old(&project, "one.graph", EnvelopeKind::Graph);
    assert_refused(&project, "one.graph", &["run one.graph"]);

    make_old(
        &project,
        ".dagmar/runs/r/0/manifest",
        EnvelopeKind::Manifest,
    );
    assert_refused(
        &project,
        ".dagmar",
        &["ls", "rm r", "catalog gc --older-than 0s", "run"],
    );

    fs::rename(project.path(".dagmar"), project.path(".dagmar.old")).unwrap();
    make_old(&project, "r.tar", EnvelopeKind::Manifest);
    assert_refused(&project, "r.tar", &["import r.tar"]);
    assert_success(project.dagmar(&["run"]));
}

#[test]
fn old_data_directories_backups_and_stores_are_refused() {
    let mut cluster = Cluster::with(ONE_STEP);
    assert_success(cluster.dagmar(&["run"]));
    assert_success(cluster.dagmar(&["cluster", "backup", "backup"]));
    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;

    make_old(project, "c/log/highest_durable", EnvelopeKind::Watermark);
    let serve = "coordinator --data c --listen 127.0.0.1:0";
    assert_refused(
        project,
        "c",
        &[serve, "coordinator --data c recover --force"],
    );

    make_old(project, "w/worker", EnvelopeKind::WorkerIdentity);
    let join = format!("worker --data w --join {}", cluster.address);
    assert_refused(project, "w", &[&join]);

    make_old(project, "backup", EnvelopeKind::SnapshotChunk);
    make_old(project, "backup", EnvelopeKind::SnapshotFooter);
    fs::create_dir_all(project.path("store/backups")).unwrap();
    let stored = "store/backups/e0000000000-00000000000000000001-1";
    fs::copy(project.path("backup"), project.path(stored)).unwrap();
    let url = format!("file://{}", project.path("store").display());
    assert_success(project.dagmar(&["coordinator", "--data", "new", "init"]));
    assert_refused(
        project,
        "store/backups",
        &[
            "coordinator --data new restore backup",
            &format!("coordinator --data new restore {url} --take-over"),
            &format!("coordinator --data new --listen 127.0.0.1:0 --store {url}"),
        ],
    );
}
