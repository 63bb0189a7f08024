//! The history of finished runs, across coordinators that lose their indexes and their leadership.

use std::fs;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{TestProject, wait_until};

/// Another step fails, or the output would also be in the archive, as the failure's last lines.
const PIPELINE: &str = "
steps:
  say: {command: 'echo said $DAGMAR_RUN'}
  check: {needs: [say], command: 'test $DAGMAR_ATTEMPT != 1'}
";

#[test]
fn finished_runs_survive_the_loss_of_every_local_copy() {
    let cluster = DevCluster::with(PIPELINE);
    let (on, _) = cluster.coordinator("coordinator-1");
    let dagmar = |arguments: &[&str]| cluster.dagmar(arguments, &on);
    for run in ["failed", "retried", "removed"] {
        assert_eq!(dagmar(&["run", "--run-id", run]).code, Some(1));
    }

    assert_success(dagmar(&["retry", "retried"]));
    assert_success(dagmar(&["rm", "removed"]));
    for text in ["said failed", "said retried"] {
        wait_until("the store has the output", || {
            cluster
                .project
                .contains("d/store/history", text)
                .then_some(())
        });
    }

    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    for name in ["worker-1"].iter().chain(&names) {
        cluster.dev(&["kill", name]);
    }
    for name in names {
        cluster
            .project
            .write(&format!("d/{name}/index"), "this is not a database");
        let _ = fs::remove_file(cluster.project.path(&format!("d/{name}/index-wal")));
        cluster.dev(&["start", name]);
    }

    wait_until("the runs are listed", || {
        (dagmar(&["ls", "-q"]).out == "retried\nfailed\n").then_some(())
    });
    assert_eq!(dagmar(&["logs", "failed/say"]).out, "said failed\n");

    for run in ["failed", "removed"] {
        let refused = dagmar(&["run", "--run-id", run, "--detach"]);
        assert!(refused.err.contains("already in use"), "{refused:?}");
    }
    cluster.dev(&["start", "worker-1"]);
    assert_success(dagmar(&["retry", "failed"]));
}

#[test]
fn finished_runs_move_to_a_shared_store() {
    let store = TestProject::new();
    let mut cluster = Cluster::with(PIPELINE);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "early"]).code, Some(1));
    wait_until("the run is archived", || {
        cluster.project.contains("c/history", "early").then_some(())
    });
    Cluster::kill(&mut cluster.coordinator);
    cluster.settings.store = Some(format!("file://{}", store.path("").display()));
    cluster.start_coordinator();
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "early\n");
    assert!(store.contains("history", "early") && !cluster.project.contains("c/history", "early"));
}
