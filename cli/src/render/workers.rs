//! Formats the workers of a cluster with their resources and usage, as a table and as JSON, for
//! `dagmar worker ls` and `dagmar top`.

use std::fmt::Write as _;

use dagmar_proto::convert::enforcement_from_wire;
use dagmar_proto::v1;
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::SecretLocation;
use dagmar_types::namespace::Namespace;
use serde_json::{Value as Json, json};

use super::Screen;
use super::running_steps::format_cpus_in_use;
use super::screen::{DISCONNECTED, DRAINING, EXCLUDED, LOST, READY, StatusMark, UNHEALTHY};
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(workers: &[v1::WorkerSummary], screen: &Screen) -> Vec<String> {
    let headers = [
        "WORKER",
        "STATE",
        "STEPS",
        "CPUS",
        "RESOURCES",
        "MEASURED",
        "LIMITS",
        "ID",
        "LABELS",
    ];
    let mut table = Table::new(&headers).with_optional_columns(&["ID", "LIMITS", "LABELS"]);
    for worker in workers {
        let cpus = |millis: u64| format!("{}", millis as f64 / 1_000.0);
        let used = cpus(worker.cpu_millis_used);
        let total = cpus(worker.cpu_millis.into());

        table.row(vec![
            Cell::plain(&escaped(&worker.name)),
            Cell::marked(mark_of(worker)),
            Cell::plain(&worker.lease_count.to_string()),
            Cell::plain(&format!("{used}/{total}")),
            Cell::plain(&escaped(&resources(worker))),
            Cell::plain(&worker.usage.map(measured).unwrap_or_default()),
            Cell::plain(enforcement_from_wire(worker.enforcement).label()),
            Cell::plain(&id_text(worker)[..8]),
            Cell::plain(&escaped(&labels(worker))),
        ]);
    }

    let mut lines = table.lines(screen);
    lines.extend(footnotes(workers));
    lines
}

/// The lines below the table: which workers are dedicated to namespaces, and which have a problem.
fn footnotes(workers: &[v1::WorkerSummary]) -> Vec<String> {
    let mut lines = Vec::new();
    for worker in workers {
        // Serving only `default` is not reported: every worker that cannot separate namespaces
        // does so, even in a cluster with a single team.
        let is_dedicated = worker
            .namespaces
            .iter()
            .any(|name| name != Namespace::DEFAULT.as_str());
        if is_dedicated {
            let namespaces = worker.namespaces.join(", ");
            lines.push(escaped(&format!(
                "{} is dedicated to {namespaces}",
                worker.name
            )));
        }
    }
    for worker in workers {
        if let Some(reason) = &worker.unhealthy_reason {
            lines.push(escaped(&format!("{} is unhealthy: {reason}", worker.name)));
        }
        for exclusion in &worker.exclusions {
            lines.push(escaped(&format!(
                "{} is excluded from namespace {} after {} failures in a row; the last was {}",
                worker.name, exclusion.namespace, exclusion.failure_count, exclusion.latest_error
            )));
        }
    }
    lines
}

/// `1.95 CPUs  4.0 GB`
fn measured(usage: v1::CurrentUsage) -> String {
    let memory = format_bytes(usage.memory_bytes);
    format!("{} CPUs  {memory}", format_cpus_in_use(usage))
}

fn labels(worker: &v1::WorkerSummary) -> String {
    // Secrets are advertised as labels, too. Labels from the operator come first.
    let (secrets, plain): (Vec<_>, Vec<_>) = worker
        .labels
        .iter()
        .partition(|label| SecretLocation::from_label(&label.key).is_some());
    let labels = plain
        .into_iter()
        .chain(secrets)
        .map(|label| format!("{}={}", label.key, label.value));
    labels.collect::<Vec<_>>().join(" ")
}

/// `gpus 1/2  memory 4.0 GB/16.0 GB`
fn resources(worker: &v1::WorkerSummary) -> String {
    let mut parts = Vec::new();
    for resource in &worker.resources {
        let total = resource.amount;
        let used = worker
            .resources_used
            .iter()
            .find(|used| used.name == resource.name)
            .map_or(0, |used| used.amount);
        parts.push(match resource.name.as_str() {
            "memory" => format!("memory {}/{}", format_bytes(used), format_bytes(total)),
            name => format!("{name} {used}/{total}"),
        });
    }
    parts.join("  ")
}

fn mark_of(worker: &v1::WorkerSummary) -> StatusMark {
    match worker.status() {
        v1::WorkerStatus::Lost => LOST,
        v1::WorkerStatus::Disconnected => DISCONNECTED,
        v1::WorkerStatus::Unhealthy => UNHEALTHY,
        _ if worker.draining => DRAINING,
        _ if !worker.exclusions.is_empty() => EXCLUDED,
        _ => READY,
    }
}

pub fn status_label(worker: &v1::WorkerSummary) -> &'static str {
    match worker.status() {
        v1::WorkerStatus::Lost => "lost",
        v1::WorkerStatus::Disconnected => "disconnected",
        v1::WorkerStatus::Unhealthy => "unhealthy",
        v1::WorkerStatus::Ready | v1::WorkerStatus::Unspecified => "ready",
    }
}

/// The worker's id as 32 digits.
pub fn id_text(worker: &v1::WorkerSummary) -> String {
    let mut text = String::with_capacity(32);
    // Pad a short ID with zeros, since callers slice the text.
    for byte in worker.worker_id.iter().chain(&[0; 16]).take(16) {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

pub fn json(worker: &v1::WorkerSummary) -> Json {
    let amounts = |all: &[v1::ResourceAmount]| -> Json {
        all.iter()
            .map(|entry| (entry.name.clone(), Json::from(entry.amount)))
            .collect()
    };

    let labels: Json = worker
        .labels
        .iter()
        .map(|entry| (entry.key.clone(), Json::from(entry.value.clone())))
        .collect();
    let exclusions = worker.exclusions.iter().map(|exclusion| {
        json!({
            "namespace": exclusion.namespace,
            "failures": exclusion.failure_count,
            "latest_error": exclusion.latest_error,
            "test_in_seconds": exclusion.time_until_test.as_ref().map(|time| time.seconds),
        })
    });
    json!({
        "name": worker.name,
        "id": id_text(worker),
        "status": status_label(worker),
        "unhealthy_reason": worker.unhealthy_reason,
        "exclusions": Json::from_iter(exclusions),
        "lost_after_seconds": worker.lost_after.as_ref().map(|time| time.seconds),
        "drains": worker.draining,
        "steps": worker.lease_count,
        "cpus": f64::from(worker.cpu_millis) / 1_000.0,
        "cpus_used": worker.cpu_millis_used as f64 / 1_000.0,
        "resources": amounts(&worker.resources),
        "resources_used": amounts(&worker.resources_used),
        "measured": worker.usage.map(|usage| json!({
            "cpus": f64::from(usage.cpu_millis) / 1_000.0,
            "memory_bytes": usage.memory_bytes,
        })),
        "enforcement": enforcement_from_wire(worker.enforcement).label(),
        "labels": labels,
        "namespaces": worker.namespaces,
        "version": worker.binary_version,
    })
}
