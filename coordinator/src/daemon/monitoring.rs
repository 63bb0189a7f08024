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
use dagmar_coordinator_core::State as Coordinated;
use dagmar_coordinator_core::ask::{Demand, Totals};
use metrics::gauge;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::free_space::{self, Space};
use crate::raft::disk::WRITE_SECONDS;
use crate::raft::handle::Handle;
use crate::raft::peers::{Leader, Roster};

/// A driver that takes longer to answer a read is not ready.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// Histogram buckets for write latency, in seconds.
const WRITES: [f64; 9] = [0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0];
/// Limits the label cardinality of the queue metric, since monitoring systems retain each series.
const KINDS_MAX: usize = 100;
/// The text format of Prometheus.
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Installs the global metrics recorder.
pub fn record() -> Result<PrometheusHandle, Error> {
    let writes = Matcher::Full(WRITE_SECONDS.to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(writes, &WRITES);
    let installed = builder.and_then(PrometheusBuilder::install_recorder);
    installed.map_err(|error| {
        Error::new(Code::Internal, format!("the figures cannot be recorded: {error}"))
    })
}

#[derive(Clone)]
struct MonitoringState {
    driver: Handle,
    data: PathBuf,
    figures: PrometheusHandle,
    /// The coordinators of the cluster; None if this one is alone.
    roster: Option<Arc<Roster>>,
}

/// `/livez`, `/readyz` and `/metrics`.
pub fn routes(
    driver: Handle,
    data: &Path,
    figures: PrometheusHandle,
    roster: Option<Arc<Roster>>,
) -> Router {
    let observed = MonitoringState { driver, data: data.to_owned(), figures, roster };
    Router::new()
        // Responding is proof enough: the process exits when its driver ends.
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(render_metrics))
        .with_state(observed)
}

async fn ready(State(observed): State<MonitoringState>) -> impl IntoResponse {
    if free_space::check(&observed.data).is_err() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the disk is nearly full\n");
    }
    if let Some(roster) = &observed.roster {
        if roster.is_removed() {
            return (StatusCode::SERVICE_UNAVAILABLE, "this coordinator was removed\n");
        }
        if roster.store_fault().is_some() {
            return (StatusCode::SERVICE_UNAVAILABLE, "this coordinator cannot use the store\n");
        }
    }
    match observed.ask(|_| ()).await {
        // A successful read proves that this coordinator has caught up with the leader.
        Some(_) if observed.has_vote() => (StatusCode::OK, "ok\n"),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "this coordinator has no vote yet\n"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "the log does not answer\n"),
    }
}

async fn render_metrics(State(observed): State<MonitoringState>) -> impl IntoResponse {
    let seen = observed.ask(|state| (state.totals(), state.demand())).await;
    gauge!("dagmar_ready").set(if seen.is_some() { 1.0 } else { 0.0 });
    let mut queue = String::new();
    if let Some((totals, demand)) = seen {
        show(&totals);
        queue = queue_text(&demand);
    }
    observed.show_process();
    ([(header::CONTENT_TYPE, TEXT)], observed.figures.render() + &queue)
}

/// The steps waiting for workers, one line per kind of requirement. Rendered by hand, because a
/// recorder would keep reporting kinds that no step has any more.
fn queue_text(demand: &[Demand]) -> String {
    let mut text = String::from("# TYPE dagmar_queue_steps gauge\n");
    let joined = |all: Vec<String>| all.join(",");
    for kind in demand.iter().take(KINDS_MAX) {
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
            ("labels", joined(requires.iter().map(|(key, it)| format!("{key}={it}")).collect())),
        ];
        let labels = labels.iter().filter(|(_, value)| !value.is_empty());
        // `Debug` escapes quotes, backslashes and newlines the way Prometheus expects.
        let labels = joined(labels.map(|(name, value)| format!("{name}={value:?}")).collect());
        text += &format!("dagmar_queue_steps{{{labels}}} {}\n", kind.steps);
    }
    text
}

fn show(totals: &Totals) {
    let set = |name: &'static str, value: u64| gauge!(name).set(value as f64);
    set("dagmar_runs", totals.runs);
    gauge!("dagmar_steps", "state" => "waiting").set(totals.ready as f64);
    gauge!("dagmar_steps", "state" => "leased").set(totals.leased as f64);
    gauge!("dagmar_workers", "state" => "connected").set(totals.workers_ready as f64);
    let away = totals.workers - totals.workers_ready;
    gauge!("dagmar_workers", "state" => "away").set(away as f64);
    gauge!("dagmar_cpus").set(totals.cpu_millis as f64 / 1_000.0);
    gauge!("dagmar_cpus_used").set(totals.cpu_millis_used as f64 / 1_000.0);
}

impl MonitoringState {
    /// Asks the driver; None if it is too busy to answer, or has stopped.
    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Coordinated) -> T + Send + 'static,
    ) -> Option<T> {
        if self.roster.as_ref().is_some_and(|roster| roster.leader() == Leader::Unknown) {
            // The read would block a thread until there is a leader.
            return None;
        }
        let driver = self.driver.clone();
        let asked = tokio::task::spawn_blocking(move || driver.read(question));
        tokio::time::timeout(ANSWERS_WITHIN, asked).await.ok()?.ok()?.ok()
    }

    fn has_vote(&self) -> bool {
        self.roster.as_ref().is_none_or(|roster| {
            roster.members().iter().any(|it| it.replica == roster.own() && it.is_voter)
        })
    }

    fn show_process(&self) {
        if let Some(space) = Space::of(&self.data) {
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
        let asking = Demand { steps: 3, cpu_millis: 500, placement, ..Demand::default() };
        let simple = Demand { steps: 1, cpu_millis: 2_000, ..Demand::default() };
        let expected = r#"# TYPE dagmar_queue_steps gauge
dagmar_queue_steps{cpus="0.5",memory="4000000000",gpus="1",resources="rigs=2",labels="zone=\"a\""} 3
dagmar_queue_steps{cpus="2"} 1
"#;
        assert_eq!(queue_text(&[asking, simple]), expected);
    }
}
