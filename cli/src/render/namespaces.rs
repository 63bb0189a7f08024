//! The table of namespaces.

use dagmar_common::record::display::{format_bytes, format_count};
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use super::screen::Screen;
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(namespaces: &[v1::NamespaceSummary], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(
        &[
            "NAMESPACE",
            "ROLE",
            "WEIGHT",
            "CPUS",
            "GPUS",
            "MEMORY",
            "RUNS",
            "WAITING",
            "DESCRIPTION",
        ],
        &["DESCRIPTION"],
    );
    for namespace in namespaces {
        let usage = namespace.usage.unwrap_or_default();
        let quota = namespace.quota.unwrap_or_default();
        let cells = [
            escaped(&namespace.name),
            escaped(&namespace.role),
            namespace.weight.to_string(),
            used_of(usage.cpu_millis, quota.cpu_millis, |millis| {
                cpus(millis).to_string()
            }),
            used_of(usage.gpus, quota.gpus, |count| count.to_string()),
            used_of(usage.memory_bytes, quota.memory_bytes, format_bytes),
            used_of(usage.runs, quota.runs, |count| count.to_string()),
            waiting(usage),
            escaped(&namespace.description),
        ];
        table.row(cells.iter().map(|text| Cell::plain(text)).collect());
    }
    table.lines(screen)
}

/// `3/8`, or `3` without a limit.
fn used_of(used: u64, limit: Option<u64>, format: fn(u64) -> String) -> String {
    limit.map_or_else(
        || format(used),
        |limit| format!("{}/{}", format(used), format(limit)),
    )
}

/// `2 runs, 40 steps`
fn waiting(usage: v1::NamespaceUsage) -> String {
    let counts = [(usage.queued_runs, "run"), (usage.waiting_steps, "step")];
    let present = counts.into_iter().filter(|(count, _)| *count > 0);
    let parts: Vec<_> = present
        .map(|(count, noun)| format_count(count, noun))
        .collect();
    if parts.is_empty() {
        "-".to_owned()
    } else {
        parts.join(", ")
    }
}

fn cpus(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

pub fn json(namespace: &v1::NamespaceSummary) -> Json {
    let usage = namespace.usage.unwrap_or_default();
    let quota = namespace.quota.unwrap_or_default();
    json!({
        "name": namespace.name,
        "description": namespace.description,
        "role": namespace.role,
        "weight": namespace.weight,
        "quota": {
            "cpus": quota.cpu_millis.map(cpus), "gpus": quota.gpus,
            "memory": quota.memory_bytes, "runs": quota.runs,
        },
        "usage": {
            "cpus": cpus(usage.cpu_millis), "gpus": usage.gpus,
            "memory": usage.memory_bytes, "runs": usage.runs,
        },
        "queued_runs": usage.queued_runs,
        "waiting_steps": usage.waiting_steps,
    })
}
