//! Clusters whose workers are started and observed one by one.

use serde_json::Value as Json;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{RunningCommand, TestProject, wait_until};

pub fn without_workers(pipeline: &str) -> Cluster {
    let project = TestProject::with(pipeline);
    let address = "127.0.0.1:0".to_owned();
    let settings = ClusterSettings::default();
    let mut cluster = Cluster {
        project,
        address,
        coordinator: None,
        worker: None,
        settings,
    };
    cluster.start_coordinator();
    cluster
}

/// A worker's entry in `worker ls`; null if it is not listed.
pub fn worker_entry(cluster: &Cluster, name: &str) -> Json {
    let workers = serde_json::from_str(&cluster.dagmar(&["worker", "ls", "-o", "json"]).out);
    let workers: Vec<Json> = workers.unwrap_or_default();
    workers
        .into_iter()
        .find(|worker| worker["name"] == name)
        .unwrap_or_default()
}

pub fn wait_for_status(cluster: &Cluster, name: &str, status: &str) {
    wait_until(&format!("{name} is {status}"), || {
        (worker_entry(cluster, name)["status"] == status).then_some(())
    });
}

/// A ready worker whose directory has its name.
pub fn ready_worker(cluster: &Cluster, name: &str) -> RunningCommand {
    let worker = cluster.spawn_worker(&["--data", name, "--name", name]);
    wait_for_status(cluster, name, "ready");
    worker
}

/// The attempts of the step `a`.
pub fn attempts(cluster: &Cluster, run: &str) -> Vec<Json> {
    let log = cluster.dagmar(&["show", run, "-o", "json"]).out;
    let log: Json = serde_json::from_str(&log).expect("it is JSON");
    log["steps"]["a"]["attempts"]
        .as_array()
        .expect("it is a list")
        .clone()
}

pub fn workers_of(cluster: &Cluster, run: &str) -> Vec<Json> {
    attempts(cluster, run)
        .iter()
        .map(|attempt| attempt["worker"].clone())
        .collect()
}
