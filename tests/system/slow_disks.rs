//! Clusters in which one disk operation takes longer than a client waits for a response.

use std::fs::File;
use std::process::Command;

use dagmar_api::client::connection::is_serving;

use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::tools::require_program;

/// Starts `dagmar dev`, with its output in the file `log`. `strace` injects `fault` into the system
/// calls on `file`, and lists those in the file `calls`.
fn start_cluster(project: &TestProject, nodes: &str, file: &str, fault: &str) -> RunningCommand {
    require_program("strace", "strace");
    let log = File::create(project.path("log")).expect("the directory is writable");
    let mut command = Command::new("strace");
    command
        .args(["-f", "-o", "calls", "--inject", fault, "-P"])
        .arg(project.path(file))
        .arg(env!("CARGO_BIN_EXE_test-dagmar"))
        .args(["dev", "--data", "d", "--nodes", nodes])
        // With more threads, a blocked one stalls its coordinator only some of the time.
        .env("TOKIO_WORKER_THREADS", "1")
        .current_dir(project.path(""))
        .stderr(log.try_clone().expect("descriptors are available"))
        .stdout(log);
    RunningCommand::start(command)
}

/// A coordinator opens its port before it creates its index.
#[test]
fn a_development_cluster_waits_for_a_coordinator_that_starts_slowly() {
    let project = TestProject::new();
    let slow_sync = "fsync:delay_enter=6s:when=1";
    let mut cluster = start_cluster(&project, "1", "d/coordinator-1/index", slow_sync);

    wait_until("the cluster is ready", || {
        assert!(!cluster.has_exited(), "{}", project.read("log"));
        project.read("log").contains("ready in").then_some(())
    });
    assert!(project.read("calls").contains("DELAYED"));
}

#[test]
fn a_coordinator_serves_while_it_saves_the_addresses_of_its_peers() {
    let project = TestProject::new();
    let hanging_rename = "/^rename:delay_exit=3600s";
    let _cluster = start_cluster(&project, "3", "d/coordinator-1/members", hanging_rename);

    wait_until("the write hangs", || {
        project.read("calls").contains("DELAYED").then_some(())
    });
    assert!(is_serving(project.read("d/coordinator-1/address").trim()));
}
