//! Step logs on their way from a worker, through the memory of the coordinators, to the store.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{TestProject, wait_until};

/// More than a coordinator accepts from one worker before it has stored some.
const FLOOD_LINES: usize = 40_000;
/// The approval keeps the run live.
const FLOOD: &str = "
steps:
  say: {command: 'seq -f %01000g 40000'}
  hold: {needs: [say], type: approval}
";
const QUIET: &str = "
steps:
  say: {command: 'echo said $DAGMAR_RUN'}
  hold: {needs: [say], type: approval}
";

fn cluster_with_store(pipeline: &str) -> Cluster {
    let project = TestProject::with(pipeline);
    fs::create_dir(project.path("store")).expect("the project is writable");
    project.write("store/.gitignore", "*");
    let settings = ClusterSettings {
        store: Some(format!("file://{}", project.path("store").display())),
        ..ClusterSettings::default()
    };
    Cluster::with_settings(project, settings)
}

fn run_until_approval(cluster: &Cluster) {
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "--detach"]));
    wait_until("the run waits for its approval", || {
        let reason = cluster.dagmar(&["why", "r"]).out;
        reason.contains("dagmar approve").then_some(())
    });
}

fn restart_coordinator(cluster: &mut Cluster) {
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
}

fn assert_whole_flood(output: &str) {
    let numbers = output.lines().map(|line| line.parse().unwrap_or(0));
    assert!(numbers.eq(1..=FLOOD_LINES), "{} bytes", output.len());
}

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}

#[test]
fn long_output_is_compressed_into_the_store_while_its_run_is_live() {
    let mut cluster = cluster_with_store(FLOOD);
    let before = bytes_in(&cluster.project.path("c"));
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "--detach"]));
    assert_whole_flood(&cluster.dagmar(&["logs", "r/say", "-f"]).out);
    assert!(bytes_in(&cluster.project.path("c")) < before + 20_000_000);

    // The next worker sends everything again. An ephemeral one exits only when that is stored.
    Cluster::kill(&mut cluster.worker);
    let ephemeral = cluster.spawn_worker(&["--data", "w", "--exit-when-idle", "1s"]);
    assert_success(ephemeral.wait());
    restart_coordinator(&mut cluster);
    assert_whole_flood(&cluster.dagmar(&["logs", "r/say"]).out);
    assert!(bytes_in(&cluster.project.path("store/history")) < 4_000_000);
}

#[test]
fn a_worker_keeps_output_until_the_store_is_back_even_if_the_run_ends() {
    let mut cluster = cluster_with_store(FLOOD);
    assert_success(cluster.dagmar(&["ls"]));
    cluster.project.write("store/history", "no directory");
    run_until_approval(&cluster);
    let blocked = cluster.dagmar(&["logs", "r/say"]);
    assert!(
        blocked.err.contains("waits on its worker"),
        "{}",
        blocked.err
    );

    Cluster::kill(&mut cluster.worker);
    assert_success(cluster.dagmar(&["approve", "r/hold"]));
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.remove("store/history");
    cluster.start_coordinator();
    wait_until("the run is archived", || {
        (bytes_in(&cluster.project.path("store/history")) > 0).then_some(())
    });

    cluster.start_worker();
    wait_until("the worker has deleted its copy", || {
        (bytes_in(&cluster.project.path("w/logs")) < 1_000).then_some(())
    });
    Cluster::kill(&mut cluster.worker);
    restart_coordinator(&mut cluster);
    assert_whole_flood(&cluster.dagmar(&["logs", "r/say"]).out);
}

#[test]
fn a_stopped_worker_leaves_its_output_in_the_store_until_the_run_is_removed() {
    let mut cluster = cluster_with_store(QUIET);
    run_until_approval(&cluster);
    let worker = cluster.worker.take().expect("it runs");
    worker.signal(Signal::INT);
    worker.wait();
    assert!(cluster.project.contains("store/history", "said r"));
    restart_coordinator(&mut cluster);
    assert_eq!(cluster.dagmar(&["logs", "r/say"]).out, "said r\n");

    assert_success(cluster.dagmar(&["approve", "r/hold"]));
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_success(cluster.dagmar(&["rm", "r"]));
    assert!(!cluster.project.contains("store/history", "said r"));
}

#[test]
fn short_output_shares_the_object_of_the_archive() {
    let cluster = cluster_with_store(QUIET);
    run_until_approval(&cluster);
    assert_eq!(cluster.dagmar(&["logs", "r/say"]).out, "said r\n");
    assert_success(cluster.dagmar(&["approve", "r/hold"]));
    wait_until("the output is stored", || {
        let is_stored = cluster.project.contains("store/history", "said r");
        is_stored.then_some(())
    });
    assert_eq!(cluster.project.list("store/history").len(), 1);
}
