//! Formats the queue of `dagmar top`, as a table and as JSON.
//!
//! Queued steps with the same requirements share a row, which counts the workers by the reason why
//! they do not run these steps.

use dagmar_proto::v1;
use dagmar_types::formatting::format_count;
use dagmar_types::graph::format_requirements;
use serde_json::{Value as Json, json};

use super::Screen;
use super::fields::nonzero_counts;
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(groups: &[v1::QueuedSteps], screen: &Screen) -> Vec<String> {
    let mut table =
        Table::new(&["STEPS", "REQUIREMENTS", "WORKERS"]).with_optional_columns(&["WORKERS"]);
    for group in groups {
        let mut requirements = format_requirements(group.cpu_millis, &group.into());
        if !group.namespace.is_empty() {
            requirements += &format!(" in namespace {}", group.namespace);
        }
        table.row(vec![
            Cell::plain(&group.step_count.to_string()),
            Cell::plain(&escaped(&requirements)),
            Cell::plain(&workers(group)),
        ]);
    }
    table.lines(screen)
}

/// Explains why no worker takes the steps, such as `2 busy, 1 too small`.
fn workers(group: &v1::QueuedSteps) -> String {
    let reasons = nonzero_counts([
        (group.busy_worker_count, "busy"),
        (group.undersized_worker_count, "too small"),
        (group.unlabeled_worker_count, "missing labels"),
        (group.draining_worker_count, "draining"),
        (group.disconnected_worker_count, "disconnected"),
        (group.unhealthy_worker_count, "unhealthy"),
    ]);
    if reasons.is_empty() {
        format_count(0, "worker")
    } else {
        reasons.join(", ")
    }
}

pub fn json(group: &v1::QueuedSteps) -> Json {
    let limit = group
        .time_limit
        .as_ref()
        .map(|time| dagmar_proto::convert::span(time).0 as f64 / 1_000_000.0);
    let resources = group
        .resources
        .iter()
        .map(|entry| (entry.name.clone(), Json::from(entry.amount)));
    let labels = group
        .labels
        .iter()
        .map(|entry| (entry.key.clone(), Json::from(&*entry.value)));
    let mut json = json!({
        "steps": group.step_count,
        "cpus": f64::from(group.cpu_millis) / 1_000.0,
        "resources": resources.collect::<Json>(),
        "labels": labels.collect::<Json>(),
        "time_limit": limit,
        "workers": {
            "busy": group.busy_worker_count,
            "too_small": group.undersized_worker_count,
            "without_labels": group.unlabeled_worker_count,
            "draining": group.draining_worker_count,
            "disconnected": group.disconnected_worker_count,
            "unhealthy": group.unhealthy_worker_count,
        },
    });
    if !group.namespace.is_empty() {
        json["namespace"] = json!(group.namespace);
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_requirement_has_a_row_with_the_reasons() {
        let gpu = v1::ResourceAmount {
            name: "gpus".to_owned(),
            amount: 2,
        };
        let zone = v1::Label {
            key: "zone".to_owned(),
            value: "a".to_owned(),
        };
        let demanding = v1::QueuedSteps {
            step_count: 12,
            cpu_millis: 4_000,
            resources: vec![gpu],
            labels: vec![zone],
            busy_worker_count: 2,
            undersized_worker_count: 1,
            ..v1::QueuedSteps::default()
        };
        let simple = v1::QueuedSteps {
            step_count: 1,
            cpu_millis: 500,
            ..Default::default()
        };
        let expected = "\
STEPS  REQUIREMENTS               WORKERS
12     4 CPUs, 2 GPUs and zone=a  2 busy, 1 too small
1      0.5 CPUs                   0 workers";
        assert_eq!(
            table(
                &[demanding, simple],
                &Screen {
                    width: 100,
                    ..Screen::plain()
                }
            )
            .join("\n"),
            expected
        );
    }
}
