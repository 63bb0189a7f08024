//! Values that are too long to send to every worker of a map.

use dagmar_types::ids::Digest;
use walkdir::WalkDir;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::monitoring::cluster_with_store;
use crate::support::project::wait_until;
use crate::support::workers::ready_worker;

const MAP: &str = "
steps:
  each:
    type: map
    iterate_on: texts
    iterate_as: text
    branch:
      steps:
        listed: {command: 'wc -c < $DAGMAR_LISTS'}
        named: {with: {texts: $texts}, command: 'wc -c < $DAGMAR_PARAMETERS'}
";

/// Runs [`MAP`] with a long list. `blobs` is the directory in which the cluster keeps its blobs.
fn check_long_list(cluster: &Cluster, blobs: &str) {
    let _worker = ready_worker(cluster, "other");
    let list = format!(r#"["{}", "{}"]"#, "a".repeat(50_000), "b".repeat(50_000));
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "-p", &format!("texts={list}")]));

    let file = format!("{{\"texts\": {list}}}\n");
    for step in ["r/each[1].listed", "r/each[1].named"] {
        let printed = cluster.dagmar(&["logs", step]).out;
        assert_eq!(printed.trim(), file.len().to_string());
    }

    let name = Digest::of(list.as_bytes()).to_string();
    let blobs = cluster.project.path(blobs);
    let has_copy = || blobs.join(&name).exists() || blobs.join(&name[..2]).join(&name).exists();
    assert!(has_copy());
    assert_success(cluster.dagmar(&["rm", "r"]));
    assert!(!has_copy());
}

#[test]
fn the_long_list_of_a_map_goes_through_the_store_and_is_removed_with_its_run() {
    check_long_list(&cluster_with_store(MAP), "store/blobs");
}

#[test]
fn a_long_list_needs_no_shared_store() {
    check_long_list(&Cluster::with(MAP), "c/blobs");
}

fn check_large_submission(cluster: &Cluster, blobs: &str) {
    let _worker = ready_worker(cluster, "other");
    let text = "a".repeat(3 << 20);
    cluster
        .project
        .write("large.json", &format!(r#"{{"text": "{text}"}}"#));
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "--params", "large.json"]));

    let has_large_blob = || {
        WalkDir::new(cluster.project.path(blobs))
            .into_iter()
            .filter_map(|entry| entry.ok()?.metadata().ok())
            .any(|file| file.len() > text.len() as u64)
    };
    assert!(has_large_blob());
    assert_success(cluster.dagmar(&["rm", "r"]));
    wait_until("the blob is deleted", || (!has_large_blob()).then_some(()));
}

#[test]
fn the_blob_of_a_large_submission_is_removed_with_its_run() {
    let pipeline = "steps: {only: {command: 'true'}}";
    check_large_submission(&cluster_with_store(pipeline), "store/blobs");
    check_large_submission(&Cluster::with(pipeline), "c/blobs");
}
