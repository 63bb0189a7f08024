//! Deliveries to other services: deadlines, and independence of each other and of the store.

use std::net::TcpListener;

use crate::integrations::destinations::{RecordingServer, SUCCEEDS, submit};
use crate::support::cluster::{Cluster, cluster_with_config};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{TestProject, wait_until};

/// A server that accepts connections and never answers, with its address.
fn silent_server() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound").to_string();
    (listener, address)
}

#[test]
fn silent_destinations_delay_no_other() {
    let server = RecordingServer::start();
    let (_listener, silent) = silent_server();
    let config = format!(
        "allow-url = ['http://{silent}', 'postgres://{silent}']\nnotify = '{}'",
        server.url
    );
    let cluster = cluster_with_config(TestProject::with(SUCCEEDS), &config, &[]);
    let services = format!(
        "run_log_store: {{type: database, url: 'postgres://me@{silent}/runs'}}\n\
         notifier: {{type: webhook, url: 'http://{silent}/hook'}}"
    );

    // In one queue, the deadlines of these would add up to more than a test waits.
    for run in ["a", "b", "c", "d", "e"] {
        let output = submit(&cluster, run, &services);
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    wait_until("all runs are announced", || {
        server.matching(&["run.ended"]).get(4).cloned()
    });
}

#[test]
fn a_write_to_a_silent_postgres_has_a_deadline() {
    let (_listener, silent) = silent_server();
    let project = TestProject::with(SUCCEEDS);
    let services = format!("run_log_store: {{type: database, url: 'postgres://me@{silent}/runs'}}");
    project.write("services.yaml", &services);
    let output = project.dagmar(&["run", "-c", "services.yaml"]);
    assert!(
        output.code == Some(0) && output.err.contains("no response within 20 s"),
        "{output:?}"
    );
}

#[test]
fn a_failure_is_announced_while_the_store_is_down() {
    let server = RecordingServer::start();
    let cluster = DevCluster::with("steps: {gate: {type: approval}}");
    let (on, _) = cluster.coordinator("coordinator-1");
    let services = format!(
        "notifier: {{type: webhook, url: '{}', when: failure}}",
        server.url
    );
    cluster.project.write("services.yaml", &services);

    // Uploads of archives fail, and everything else works.
    let history = cluster.project.path("d/store/history");
    wait_until("a file is in the way", || {
        let _ = std::fs::remove_dir_all(&history);
        std::fs::write(&history, "no directory").ok()
    });
    for run in ["first", "second"] {
        let output = cluster.dagmar(
            &["run", "--run-id", run, "-c", "services.yaml", "--detach"],
            &on,
        );
        assert_eq!(output.code, Some(0), "{output:?}");
        server.wait_for(&["approval.requested", run]);
        cluster.dagmar(&["approve", run, "--reject"], &on);
        server.wait_for(&[&format!("{run} failed"), r#""failed":["gate"]"#]);
    }

    cluster.project.remove("d/store/history");
    let is_uploaded = |run| cluster.project.contains("d/store/history", run);
    wait_until("both are uploaded", || {
        (is_uploaded("first") && is_uploaded("second")).then_some(())
    });
    assert_eq!(
        server.matching(&["run.ended"]).len(),
        2,
        "each run is announced once"
    );
}

#[test]
fn a_run_that_cannot_be_archived_is_announced_once_also_after_a_restart() {
    let server = RecordingServer::start();
    let mut cluster = cluster_with_config(
        TestProject::with(SUCCEEDS),
        &format!("notify = '{}'", server.url),
        &[],
    );
    cluster.project.write("c/history", "no directory");
    assert_eq!(submit(&cluster, "first", "").code, Some(0));

    server.wait_for(&["first done"]);
    // One queue delivers in order, and records a delivery before it starts the next.
    assert_eq!(submit(&cluster, "second", "").code, Some(0));

    server.wait_for(&["second done"]);
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    assert_eq!(submit(&cluster, "third", "").code, Some(0));

    server.wait_for(&["third done"]);
    assert_eq!(server.matching(&["first done"]).len(), 1);
}
