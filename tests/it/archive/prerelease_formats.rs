//! Data of pre-release builds is refused, and stays unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::{EnvelopeKind, MAGIC, PRERELEASE_MAGIC};

use crate::support::cluster::Cluster;
use crate::support::project::{TWO_STEPS, TestProject};

const ONE_STEP: &str = "steps: {one: {command: echo one}}";

fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flat_map(|entry| contents(&entry.unwrap().path()))
            .collect();
    }
    fs::read(path)
        .into_iter()
        .map(|bytes| (path.to_owned(), bytes))
        .collect()
}

/// Gives the envelopes below `path` the old magic, and checks that each command refuses them.
#[track_caller]
fn check(project: &TestProject, path: &str, commands: &[&[&str]]) {
    let path = project.path(path);
    for (file, mut bytes) in contents(&path) {
        // The listing of a tree is named by its hash, so a changed one would count as damaged.
        let listing = [&MAGIC[..], &(EnvelopeKind::TreeNode as u16).to_le_bytes()].concat();
        let is_envelope = |rest: &[u8]| rest.starts_with(&MAGIC) && !rest.starts_with(&listing);
        let starts = (0..bytes.len()).filter(|at| is_envelope(&bytes[*at..]));
        for at in starts.collect::<Vec<_>>() {
            bytes[at..at + MAGIC.len()].copy_from_slice(&PRERELEASE_MAGIC);
        }
        fs::remove_file(&file).unwrap();
        fs::write(&file, bytes).unwrap();
    }

    let before = contents(&path);
    for arguments in commands {
        let output = project.dagmar(arguments);
        assert_ne!(output.code, Some(0), "{arguments:?}: {output:?}");
        assert!(
            output.err.contains("pre-release build"),
            "{arguments:?}: {output:?}"
        );
        assert!(contents(&path) == before, "{arguments:?} changed the data");
    }
}

#[test]
fn an_interrupted_run_is_refused() {
    let project = TestProject::interrupted(TWO_STEPS);
    check(
        &project,
        ".dagmar",
        &[&["resume", "r"], &["cancel", "r"], &["ls"], &["run"]],
    );
}

#[test]
fn archives_bundles_and_compiled_graphs_are_refused() {
    let project = TestProject::with(ONE_STEP);
    let other = TestProject::new();
    let bundle = project.sibling_path("r.tar");
    for arguments in [
        &["run", "--run-id", "r"][..],
        &["export", "r", "-o", &bundle],
        &["compile", "--to", "graph", "-o", "one.graph"],
    ] {
        assert_eq!(project.dagmar(arguments).code, Some(0), "{arguments:?}");
    }

    check(&other, &bundle, &[&["import", &bundle]]);
    check(&project, "one.graph", &[&["run", "one.graph"]]);
    check(
        &project,
        ".dagmar",
        &[&["ls"], &["show", "r"], &["rm", "r"], &["run"]],
    );
    fs::rename(project.path(".dagmar"), project.path(".dagmar.old")).unwrap();
    assert_eq!(project.dagmar(&["run"]).code, Some(0));
}

#[test]
fn data_directories_of_daemons_are_refused() {
    let mut cluster = Cluster::with(ONE_STEP);
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;
    let serve = ["coordinator", "--data", "c", "--listen", "127.0.0.1:0"];
    check(
        project,
        "c",
        &[
            &serve,
            &["coordinator", "--data", "c", "recover", "--force"],
        ],
    );
    check(
        project,
        "w",
        &[&["worker", "--data", "w", "--join", &cluster.address]],
    );
}

#[test]
fn backups_and_their_store_are_refused() {
    let project = TestProject::new();
    fs::create_dir_all(project.path("store/backups")).unwrap();
    let backup = "store/backups/00000000000000000001-1-1";
    fs::write(project.path(backup), MAGIC).unwrap();
    let url = format!("file://{}", project.path("store").display());
    assert_eq!(
        project.dagmar(&["coordinator", "--data", "c", "init"]).code,
        Some(0)
    );

    let restore = |from| ["coordinator", "--data", "c", "restore", from];
    let serve = [
        "coordinator",
        "--data",
        "c",
        "--listen",
        "127.0.0.1:0",
        "--store",
        &url,
    ];
    check(
        &project,
        "store/backups",
        &[&restore(backup), &restore(&url), &serve],
    );
}
