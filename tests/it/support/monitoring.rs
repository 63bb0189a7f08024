//! The monitoring endpoints of daemons, and the shipped rules and dashboard.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value as Json;

use super::cluster::{Cluster, ClusterSettings};
use super::dev_cluster::DevCluster;
use super::project::{RunningCommand, TestProject, wait_until};
use super::repository;

/// The HTTP endpoints of a daemon.
pub struct Endpoint {
    pub address: String,
    pub token: String,
}

impl Endpoint {
    pub fn of(cluster: &Cluster) -> Endpoint {
        Endpoint {
            address: cluster.address.clone(),
            token: cluster.project.read("c/token"),
        }
    }

    pub fn of_member(cluster: &DevCluster, name: &str) -> Endpoint {
        let token = cluster.project.read("d/coordinator-1/token");
        Endpoint {
            address: cluster.coordinator(name).0,
            token,
        }
    }

    /// Returns the status and the body.
    pub fn get(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).expect("the daemon listens");
        let token = self.token.trim();
        let request = format!("GET {path} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n");
        stream
            .write_all(request.as_bytes())
            .expect("the daemon reads");
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .expect("the daemon responds");
        let (head, body) = response
            .split_once("\r\n\r\n")
            .expect("a response has a head");
        let status = head
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok());
        (status.expect("a response has a status"), body.to_owned())
    }

    pub fn scrape(&self) -> String {
        let (status, body) = self.get("/metrics");
        assert_eq!(status, 200, "{body}");
        body
    }

    /// The value of a series, given with its labels as they are written.
    pub fn value(&self, series: &str) -> Option<f64> {
        let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok();
        self.scrape().lines().find_map(value)
    }

    pub fn wait_for(&self, series: &str, expected: f64) {
        wait_until(&format!("{series} is {expected}"), || {
            (self.value(series) == Some(expected)).then_some(())
        });
    }
}

/// Starts a worker that serves metrics and logs to `NAME.log`.
pub fn monitored_worker(
    cluster: &Cluster,
    name: &str,
    flags: &[&str],
) -> (RunningCommand, Endpoint) {
    let user = rustix::process::geteuid().as_raw().to_string();
    let mut command = cluster
        .project
        .command(&["worker", "--join", &cluster.address]);
    command
        .args(["--data", name, "--name", name, "--task-user", &user])
        .args(flags);
    let log = format!("{name}.log");
    command
        .args(["--metrics-listen", "127.0.0.1:0"])
        .env("DAGMAR_LOG", "info");
    command.stderr(File::create(cluster.project.path(&log)).expect("the project is writable"));
    let worker = RunningCommand::start(command);
    let address = wait_until("the worker serves metrics", || {
        let log = cluster.project.read(&log);
        Some(
            log.split_once("health checks address=")?
                .1
                .split_once('\n')?
                .0
                .to_owned(),
        )
    });
    (
        worker,
        Endpoint {
            address,
            token: String::new(),
        },
    )
}

/// A coordinator with the store `store`, and no worker.
pub fn cluster_with_store(pipeline: &str) -> Cluster {
    let project = TestProject::with(pipeline);
    let address = "127.0.0.1:0".to_owned();
    let store = project.path("store");
    std::fs::create_dir(&store).expect("the project is writable");
    project.write(".gitignore", "store\n*.log\n");
    let store = Some(format!("file://{}", store.display()));
    let settings = ClusterSettings {
        store,
        ..ClusterSettings::default()
    };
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

/// The scrapes of a coordinator and of a worker that have run a step.
pub fn scrapes_after_a_run() -> [String; 2] {
    let cluster = cluster_with_store("steps: {a: {command: 'true'}}");
    let coordinator = Endpoint::of(&cluster);
    let (_worker, worker) = monitored_worker(&cluster, "w", &[]);
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
    [coordinator, worker].map(|endpoint| {
        endpoint.wait_for("dagmar_ready", 1.0);
        endpoint.scrape()
    })
}

fn items(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten()
}

/// The rules in `alerts.yml`.
pub fn alert_rules() -> Vec<Json> {
    let text = repository::text("deploy/monitoring/alerts.yml");
    let file: Json = serde_saphyr::from_str(text).expect("it is YAML");
    items(&file["groups"])
        .flat_map(|group| items(&group["rules"]))
        .cloned()
        .collect()
}

pub fn dashboard_panels() -> Vec<Json> {
    let text = repository::text("deploy/monitoring/dashboard.json");
    let dashboard: Json = serde_json::from_str(text).expect("it is JSON");
    items(&dashboard["panels"]).cloned().collect()
}

pub fn dashboard_queries() -> Vec<String> {
    let panels = dashboard_panels();
    let targets = panels.iter().flat_map(|panel| items(&panel["targets"]));
    targets
        .map(|target| target["expr"].as_str().expect("it has a query").to_owned())
        .collect()
}
