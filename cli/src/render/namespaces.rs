//! Formats `dagmar namespace ls` as a table and as JSON: what each namespace of a cluster uses now,
//! next to its quotas.

use dagmar_proto::v1;
use dagmar_types::formatting::{format_bytes, format_count};
use serde_json::{Value as Json, json};

use super::screen::Screen;
use super::table::Table;
use super::text::escaped;

pub fn table(namespaces: &[v1::NamespaceSummary], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&[
        "NAMESPACE",
        "ROLE",
        "WEIGHT",
        "CPUS",
        "GPUS",
        "MEMORY",
        "RUNS",
        "WAITING",
        "DESCRIPTION",
    ])
    .with_optional_columns(&["DESCRIPTION"]);
    for namespace in namespaces {
        let usage = namespace.usage.unwrap_or_default();
        let quota = namespace.quota.unwrap_or_default();
        let cells = [
            escaped(&namespace.name),
            escaped(&namespace.role),
            namespace.weight.to_string(),
            usage_text(usage.cpu_millis, quota.cpu_millis, |millis| {
                cpus(millis).to_string()
            }),
            usage_text(usage.gpus, quota.gpus, |count| count.to_string()),
            usage_text(usage.memory_bytes, quota.memory_bytes, format_bytes),
            usage_text(usage.runs, quota.runs, |count| count.to_string()),
            waiting(usage),
            escaped(&namespace.description),
        ];
        table.plain_row(&cells);
    }
    table.lines(screen)
}

/// Formats usage and limit as `3/8`, or as `3` without a limit.
fn usage_text(used: u64, limit: Option<u64>, format: fn(u64) -> String) -> String {
    match limit {
        Some(limit) => format!("{}/{}", format(used), format(limit)),
        None => format(used),
    }
}

/// Describes the queued work, such as `2 runs, 40 steps`.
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
