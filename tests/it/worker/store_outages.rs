//! Steps during an outage of the store, which is a directory that disappears for a while.

use std::fs;

use dagmar_types::ids::Digest;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::monitoring::cluster_with_store;
use crate::support::project::{RunningCommand, wait_until};
use crate::support::workers::{attempts, ready_worker};

const WAITS_FOR_INPUTS: &str = "could not fetch the files of a step, which waits";

/// The step reports to the directory `dir`, and ends when a file appears there.
const WRITER: &str = "
steps:
  a:
    command: echo a >> $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done; echo result > out
    idempotent: false
    catalog: {put: [out]}
";

fn submit(cluster: &Cluster, arguments: &[&str]) {
    assert_success(cluster.dagmar(&[&["run", "--detach", "--run-id", "r"], arguments].concat()));
}

fn rename(cluster: &Cluster, from: &str, to: &str) {
    let project = &cluster.project;
    fs::rename(project.path(from), project.path(to)).expect("the directory exists");
}

fn begin_outage(cluster: &Cluster) {
    rename(cluster, "store", "unmounted");
}

fn end_outage(cluster: &Cluster) {
    rename(cluster, "unmounted", "store");
}

fn wait_for_reason(cluster: &Cluster, reason: &str) -> String {
    wait_until(reason, || {
        let reasons = cluster.dagmar(&["why", "r"]).out;
        reasons.contains(reason).then_some(reasons)
    })
}

/// Lets the step of [`WRITER`] end during an outage, and returns its worker.
fn finish_during_outage(cluster: &Cluster) -> RunningCommand {
    let project = &cluster.project;
    let worker = ready_worker(cluster, "w");
    submit(
        cluster,
        &["-p", &format!("dir={}", project.path("").display())],
    );
    wait_until("the step runs", || project.read("ran").find('a'));

    begin_outage(cluster);
    project.write("go", "");
    wait_for_reason(cluster, "cannot upload artifacts");
    worker
}

#[test]
fn a_step_waits_for_its_files_and_why_names_the_cause() {
    let cluster = cluster_with_store("steps: {a: {command: 'true', idempotent: false}}");
    submit(&cluster, &[]);
    begin_outage(&cluster);
    let _worker = ready_worker(&cluster, "w");

    wait_for_reason(&cluster, "the store is unavailable");
    let reasons = wait_for_reason(&cluster, WAITS_FOR_INPUTS);
    assert!(reasons.contains("/store is not mounted"), "{reasons}");

    end_outage(&cluster);
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_eq!(attempts(&cluster, "r").len(), 1);
}

#[test]
fn a_deadline_ends_the_wait_for_the_store() {
    let cluster = cluster_with_store("time_limit: 8s\nsteps: {a: {command: 'true'}}");
    submit(&cluster, &[]);
    begin_outage(&cluster);
    let _worker = ready_worker(&cluster, "w");
    wait_for_reason(&cluster, "the run has ended");
}

#[test]
fn a_result_outlasts_an_outage_and_a_restart_of_its_worker() {
    let cluster = cluster_with_store(WRITER);
    Cluster::kill(&mut Some(finish_during_outage(&cluster)));
    let _worker = ready_worker(&cluster, "w");

    end_outage(&cluster);
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_eq!(cluster.project.read("ran"), "a\n");
    assert_eq!(
        cluster.dagmar(&["catalog", "cat", "r", "out"]).out,
        "result\n"
    );
}

#[test]
fn a_run_whose_result_waits_can_be_cancelled() {
    let cluster = cluster_with_store(WRITER);
    let _worker = finish_during_outage(&cluster);
    assert_success(cluster.dagmar(&["cancel", "r"]));
    wait_for_reason(&cluster, "the run has ended: cancelled");
}

/// Submits a run whose function reads a file of another step, and makes that file exist only in the
/// store. The function waits for an approval, and the worker already has the project.
fn submit_reader() -> (Cluster, RunningCommand) {
    let cluster = cluster_with_store(
        "
steps:
  write: {command: echo result > out, catalog: {put: [out]}}
  ask: {type: approval, needs: [write]}
  a: {command_type: python, command: reader.read, needs: [ask]}
",
    );
    let function = "import dagmar\ndef read():\n    dagmar.get_from_catalog('out')\n    \
                    assert open('out').read() == 'result\\n'\n";
    cluster.project.write("reader.py", function);
    let worker = ready_worker(&cluster, "w");
    submit(&cluster, &[]);
    wait_for_reason(&cluster, "dagmar approve");
    cluster
        .project
        .remove(&format!("w/blobs/{}", Digest::of(b"result\n")));
    (cluster, worker)
}

#[test]
fn a_running_function_waits_for_the_file_that_it_asks_for() {
    let (cluster, _worker) = submit_reader();
    begin_outage(&cluster);
    assert_success(cluster.dagmar(&["approve", "r"]));
    wait_for_reason(&cluster, WAITS_FOR_INPUTS);

    end_outage(&cluster);
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_eq!(attempts(&cluster, "r").len(), 1);
}

#[test]
fn a_missing_or_corrupt_file_fails_its_step() {
    let blob = Digest::of(b"result\n");
    let object = format!("store/blobs/{blob:.2}/{blob}");
    for is_corrupt in [false, true] {
        let (cluster, _worker) = submit_reader();
        cluster.project.remove(&object);
        if is_corrupt {
            cluster.project.write(&object, "damage\n");
        }
        assert_success(cluster.dagmar(&["approve", "r"]));
        assert_exit(cluster.dagmar(&["wait", "r"]), 1, &[]);
    }
}
