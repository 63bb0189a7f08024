//! Liveness, readiness and metrics endpoints.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{GPUS, MEMORY, Placement, amount_of};
use dagmar_coordinator_core::query::{StateTotals, WorkerDemand};
use metrics::gauge;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::free_space::{self, DiskSpace};
use crate::raft::disk::WRITE_SECONDS;
use crate::raft::handle::DriverHandle;
use crate::raft::peers::{LeaderLocation, Roster};

/// A driver that takes longer to serve a read is not ready.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Histogram buckets for write latency, in seconds.
const WRITE_BUCKETS: [f64; 9] = [0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0];
/// Limits the label cardinality of the queue metric, since monitoring systems retain each series.
const QUEUE_SERIES_MAX: usize = 100;
/// The text format of Prometheus.
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const GAUGE_HELP: [(&str, &str); 10] = [
    ("dagmar_ready", "1 if this coordinator can read the cluster's state, otherwise 0"),
    ("dagmar_runs", "Number of runs that have not ended"),
    ("dagmar_steps", "Number of steps that are waiting for a worker or leased to one"),
    ("dagmar_workers", "Number of workers, by connection state"),
    ("dagmar_cpus", "Number of CPUs on connected workers"),
    ("dagmar_cpus_used", "Number of CPUs allocated to steps on connected workers"),
    ("dagmar_disk_free_bytes", "Free space on the file system of the data directory"),
    ("dagmar_disk_bytes", "Size of the file system of the data directory"),
    ("process_open_fds", "Number of open file descriptors"),
    ("process_resident_memory_bytes", "Resident memory size"),
];

/// Installs the global metrics recorder.
pub fn install_recorder() -> Result<PrometheusHandle, Error> {
    let writes = Matcher::Full(WRITE_SECONDS.to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(writes, &WRITE_BUCKETS);
    let installed = builder.and_then(PrometheusBuilder::install_recorder);
    let handle = installed.map_err(|error| {
        Error::new(Code::Internal, format!("cannot install the metrics recorder: {error}"))
    })?;
    metrics::describe_histogram!(WRITE_SECONDS, "Duration of writes to the Raft log");
    for (name, help) in GAUGE_HELP {
        metrics::describe_gauge!(name, help);
    }
    Ok(handle)
}

#[derive(Clone)]
struct MonitoringState {
    driver: DriverHandle,
    data_dir: PathBuf,
    metrics: PrometheusHandle,
    /// The coordinators of the cluster; None if this one is alone.
    roster: Option<Arc<Roster>>,
}

/// `/livez`, `/readyz` and `/metrics`.
pub fn routes(
    driver: DriverHandle,
    data_dir: &Path,
    metrics: PrometheusHandle,
    roster: Option<Arc<Roster>>,
) -> Router {
    let monitoring = MonitoringState { driver, data_dir: data_dir.to_owned(), metrics, roster };
    Router::new()
        // Responding is proof enough: the process exits when its driver ends.
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readiness))
        .route("/metrics", get(render_metrics))
        .with_state(monitoring)
}

async fn readiness(State(monitoring): State<MonitoringState>) -> impl IntoResponse {
    if free_space::check(&monitoring.data_dir).is_err() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the disk is nearly full\n");
    }
    if let Some(roster) = &monitoring.roster {
        if roster.is_removed() {
            return (StatusCode::SERVICE_UNAVAILABLE, "this coordinator was removed\n");
        }
        if roster.store_error().is_some() {
            return (StatusCode::SERVICE_UNAVAILABLE, "this coordinator cannot use the store\n");
        }
    }
    match monitoring.read(|_| ()).await {
        // A successful read proves that this coordinator has caught up with the leader.
        Some(_) if monitoring.is_voter() => (StatusCode::OK, "ok\n"),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "this coordinator is not a voter yet\n"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "the replicated log is unavailable\n"),
    }
}

async fn render_metrics(State(monitoring): State<MonitoringState>) -> impl IntoResponse {
    let snapshot = monitoring.read(|state| (state.totals(), state.demand())).await;
    gauge!("dagmar_ready").set(if snapshot.is_some() { 1.0 } else { 0.0 });
    let mut queue = String::new();
    if let Some((totals, demand)) = snapshot {
        record_totals(&totals);
        queue = render_queue_metrics(&demand);
    }
    monitoring.record_process_metrics();
    ([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], monitoring.metrics.render() + &queue)
}

/// The steps waiting for workers, one line per kind of requirement. Rendered by hand, because a
/// recorder would keep reporting kinds that no step has any more.
fn render_queue_metrics(demand: &[WorkerDemand]) -> String {
    let mut text = String::from(
        "# HELP dagmar_queue_steps Number of steps waiting for a worker, by requirements\n\
         # TYPE dagmar_queue_steps gauge\n",
    );
    let joined = |values: Vec<String>| values.join(",");
    for kind in demand.iter().take(QUEUE_SERIES_MAX) {
        let Placement { amounts, requires, .. } = &kind.placement;
        let amount = |name| match amount_of(amounts, name) {
            0 => String::new(),
            amount => amount.to_string(),
        };
        let named = amounts.iter().filter(|(name, _)| ![MEMORY, GPUS].contains(&&**name));
        let labels = [
            ("cpus", (f64::from(kind.cpu_millis) / 1_000.0).to_string()),
            ("memory", amount(MEMORY)),
            ("gpus", amount(GPUS)),
            ("resources", joined(named.map(|(name, amount)| format!("{name}={amount}")).collect())),
            (
                "labels",
                joined(requires.iter().map(|(key, value)| format!("{key}={value}")).collect()),
            ),
        ];
        let labels = labels.iter().filter(|(_, value)| !value.is_empty());
        // `Debug` escapes quotes, backslashes and newlines the way Prometheus expects.
        let labels = joined(labels.map(|(name, value)| format!("{name}={value:?}")).collect());
        text += &format!("dagmar_queue_steps{{{labels}}} {}\n", kind.steps);
    }
    text
}

fn record_totals(totals: &StateTotals) {
    let set = |name: &'static str, value: u64| gauge!(name).set(value as f64);
    set("dagmar_runs", totals.runs);
    gauge!("dagmar_steps", "state" => "waiting").set(totals.ready as f64);
    gauge!("dagmar_steps", "state" => "leased").set(totals.leased as f64);
    gauge!("dagmar_workers", "state" => "connected").set(totals.workers_ready as f64);
    let disconnected = totals.workers - totals.workers_ready;
    gauge!("dagmar_workers", "state" => "disconnected").set(disconnected as f64);
    gauge!("dagmar_cpus").set(totals.cpu_millis as f64 / 1_000.0);
    gauge!("dagmar_cpus_used").set(totals.cpu_millis_used as f64 / 1_000.0);
}

impl MonitoringState {
    /// Reads the state; None if the driver is too busy, or has stopped.
    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dagmar_coordinator_core::State) -> T + Send + 'static,
    ) -> Option<T> {
        if self.roster.as_ref().is_some_and(|roster| roster.leader() == LeaderLocation::Unknown) {
            // The read would block a thread until there is a leader.
            return None;
        }
        let driver = self.driver.clone();
        let task = tokio::task::spawn_blocking(move || driver.read(query));
        tokio::time::timeout(READ_TIMEOUT, task).await.ok()?.ok()?.ok()
    }

    fn is_voter(&self) -> bool {
        self.roster.as_ref().is_none_or(|roster| {
            roster
                .members()
                .iter()
                .any(|member| member.replica == roster.local_id() && member.is_voter)
        })
    }

    fn record_process_metrics(&self) {
        if let Some(space) = DiskSpace::of(&self.data_dir) {
            gauge!("dagmar_disk_free_bytes").set(space.free as f64);
            gauge!("dagmar_disk_bytes").set(space.total as f64);
        }
        let files = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        gauge!("process_open_fds").set(files as f64);
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let memory = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kilobytes = memory.and_then(|text| text.split_whitespace().next()?.parse::<f64>().ok());
        gauge!("process_resident_memory_bytes").set(kilobytes.unwrap_or(0.0) * 1_024.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_steps_are_reported_by_requirement() {
        let amounts = [("gpus", 1), ("memory", 4_000_000_000), ("rigs", 2)];
        let placement = Placement {
            amounts: amounts.map(|(name, amount)| (name.to_owned(), amount)).to_vec(),
            requires: vec![("zone".to_owned(), "\"a\"".to_owned())],
            priority: 0,
        };
        let demanding =
            WorkerDemand { steps: 3, cpu_millis: 500, placement, ..WorkerDemand::default() };
        let simple = WorkerDemand { steps: 1, cpu_millis: 2_000, ..WorkerDemand::default() };
        let expected = r#"# HELP dagmar_queue_steps Number of steps waiting for a worker, by requirements
# TYPE dagmar_queue_steps gauge
dagmar_queue_steps{cpus="0.5",memory="4000000000",gpus="1",resources="rigs=2",labels="zone=\"a\""} 3
dagmar_queue_steps{cpus="2"} 1
"#;
        assert_eq!(render_queue_metrics(&[demanding, simple]), expected);
    }
}
