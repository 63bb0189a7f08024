//! What `dagmar rm` and garbage collection delete while other runs go on.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use walkdir::WalkDir;

use crate::security::members::succeed;
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{TestProject, wait_until};

/// With `gate`, the second step runs until that file is removed.
const GATED: &str = "
parameters: {gate: ''}
steps:
  write: {command: 'echo written by $DAGMAR_RUN > out', catalog: {put: [out]}}
  wait:
    needs: [write]
    command: |
      [ -z $gate ] && exit
      touch $gate
      while [ -e $gate ]; do sleep 0.02; done
";

/// Returns a cluster, and the directory that is its store.
fn cluster_with_store(pipeline: &str) -> (Cluster, TestProject) {
    let store = TestProject::new();
    let settings = ClusterSettings {
        store: Some(format!("file://{}", store.path("").display())),
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(TestProject::with(pipeline), settings);
    (cluster, store)
}

/// Starts the run `live`, and returns its gate.
fn start_gated_run(cluster: &Cluster) -> PathBuf {
    let gate = cluster.project.path(".gate");
    let line = format!("run --run-id live --detach -p gate={}", gate.display());
    succeed(cluster, &line);
    wait_until("the step waits", || gate.exists().then_some(()));
    gate
}

fn restart(cluster: &mut Cluster) {
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
}

/// The blobs of more than 1 MB.
fn large_blobs(store: &TestProject) -> Vec<PathBuf> {
    let entries = WalkDir::new(store.path("blobs")).into_iter().flatten();
    entries
        .filter(|entry| entry.metadata().unwrap().len() > 1 << 20)
        .map(walkdir::DirEntry::into_path)
        .collect()
}

#[test]
fn a_live_run_does_not_keep_the_files_of_others() {
    let (cluster, store) = cluster_with_store(GATED);
    start_gated_run(&cluster);
    succeed(&cluster, "run --run-id other");

    succeed(&cluster, "rm other");
    assert!(!store.contains("blobs", "written by other"));
    assert!(store.contains("blobs", "written by live"));
}

#[test]
fn a_new_leader_deletes_only_when_the_steps_of_its_predecessor_have_ended() {
    let (mut cluster, store) = cluster_with_store(GATED);
    succeed(&cluster, "run --run-id old");
    let gate = start_gated_run(&cluster);
    restart(&mut cluster);

    let removed = cluster.dagmar(&["rm", "old"]);
    assert!(removed.err.contains("the cluster deletes"), "{removed:?}");
    let collected = cluster.dagmar(&["catalog", "gc", "--older-than=0s"]);
    assert!(collected.err.contains("a step of live"), "{collected:?}");
    assert!(store.contains("blobs", "written by old"));

    fs::remove_file(gate).unwrap();
    succeed(&cluster, "wait live");
    restart(&mut cluster);
    wait_until("the next leader has finished the removal", || {
        store.list("to-delete").is_empty().then_some(())
    });
    assert!(!store.contains("blobs", "written by old"));
    assert!(store.contains("blobs", "written by live"));
}

#[test]
fn a_hit_leaves_an_old_output_alone_and_a_lost_one_is_made_again() {
    let (cluster, store) = cluster_with_store(
        "steps: {a: {command: 'head -c 2000000 /dev/zero > f', cache: true, catalog: {put: [f]}}}",
    );
    succeed(&cluster, "run --run-id first");
    let output = large_blobs(&store).remove(0);
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    File::open(&output).unwrap().set_modified(long_ago).unwrap();

    succeed(&cluster, "run");
    succeed(&cluster, "rm first");
    succeed(&cluster, "catalog gc");
    assert_eq!(output.metadata().unwrap().modified().unwrap(), long_ago);

    fs::remove_file(&output).unwrap();
    succeed(&cluster, "run");
    assert!(output.exists());
}

#[test]
fn a_chunk_goes_with_the_last_file_that_has_it() {
    let (cluster, store) = cluster_with_store(
        "
parameters: {size: 9000000}
steps: {a: {command: 'head -c $size /dev/zero > f', catalog: {put: [f]}}}
",
    );
    succeed(&cluster, "run --run-id large");
    succeed(&cluster, "run --run-id larger -p size=9000001");
    succeed(&cluster, "rm large");
    succeed(&cluster, "catalog gc --older-than=0s");
    assert_eq!(large_blobs(&store).len(), 1);
    succeed(&cluster, "catalog get larger --to .download");

    // This file has the same content as the chunk.
    succeed(&cluster, "run --run-id small -p size=4194304");
    succeed(&cluster, "rm larger");
    assert_eq!(large_blobs(&store).len(), 1);

    succeed(&cluster, "run --run-id last");
    succeed(&cluster, "rm small");
    assert_eq!(large_blobs(&store).len(), 1);
    succeed(&cluster, "rm last");
    assert_eq!(large_blobs(&store).len(), 0);
}
