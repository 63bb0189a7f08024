//! The table of queued steps, with the reasons why no worker runs them.

use dagmar_common::record::words::{format_count, format_requirements};
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use super::Screen;
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(waiting: &[v1::QueuedSteps], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["STEPS", "EACH NEEDS", "WORKERS"], &["WORKERS"]);
    for kind in waiting {
        table.row(vec![
            Cell::plain(&kind.step_count.to_string()),
            Cell::plain(&escaped(&format_requirements(kind.cpu_millis, &kind.into()))),
            Cell::plain(&workers(kind)),
        ]);
    }
    table.lines(screen)
}

/// `2 busy, 1 too small`
fn workers(kind: &v1::QueuedSteps) -> String {
    let all = [
        (kind.busy_worker_count, "busy"),
        (kind.undersized_worker_count, "too small"),
        (kind.unlabeled_worker_count, "without its labels"),
        (kind.draining_worker_count, "draining"),
        (kind.disconnected_worker_count, "away"),
        (kind.unhealthy_worker_count, "unhealthy"),
    ];
    let present = all.iter().filter(|(count, _)| *count > 0);
    let reasons: Vec<_> = present.map(|(count, how)| format!("{count} {how}")).collect();
    if reasons.is_empty() { format_count(0, "worker") } else { reasons.join(", ") }
}

pub fn json(kind: &v1::QueuedSteps) -> Json {
    let limit = kind
        .time_limit
        .as_ref()
        .map(|time| dagmar_proto::convert::span(time).0 as f64 / 1_000_000.0);
    let resources = kind.resources.iter().map(|one| (one.name.clone(), Json::from(one.amount)));
    let labels = kind.labels.iter().map(|one| (one.key.clone(), Json::from(&*one.value)));
    json!({
        "steps": kind.step_count,
        "cpus": f64::from(kind.cpu_millis) / 1_000.0,
        "resources": resources.collect::<Json>(),
        "labels": labels.collect::<Json>(),
        "time_limit": limit,
        "workers": {
            "busy": kind.busy_worker_count,
            "too_small": kind.undersized_worker_count,
            "without_labels": kind.unlabeled_worker_count,
            "draining": kind.draining_worker_count,
            "away": kind.disconnected_worker_count,
            "unhealthy": kind.unhealthy_worker_count,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_requirement_has_a_row_with_the_reasons() {
        let gpu = v1::ResourceAmount { name: "gpus".to_owned(), amount: 2 };
        let zone = v1::Label { key: "zone".to_owned(), value: "a".to_owned() };
        let asking = v1::QueuedSteps {
            step_count: 12,
            cpu_millis: 4_000,
            resources: vec![gpu],
            labels: vec![zone],
            busy_worker_count: 2,
            undersized_worker_count: 1,
            ..v1::QueuedSteps::default()
        };
        let simple = v1::QueuedSteps { step_count: 1, cpu_millis: 500, ..Default::default() };
        let expected = "\
STEPS  EACH NEEDS                 WORKERS
12     4 cpus, 2 gpus and zone=a  2 busy, 1 too small
1      0.5 cpus                   0 workers";
        assert_eq!(
            table(&[asking, simple], &Screen { width: 100, ..Screen::plain() }).join("\n"),
            expected
        );
    }
}
