//! The status of partitions, as tables and as JSON.
//!
//! A partition is the period, such as one day, that a run of a deployed pipeline processes. If the
//! pipeline has a second dimension, such as customers, each key has its own partitions.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1::{self, PartitionState};
use dagmar_run_log::RunStatus;
use serde_json::{Value as Json, json};

use super::Screen;
use super::fields::{enum_word, non_empty, nonzero_counts, time_json};
use super::screen::{STALE, mark_of_run};
use super::table::{Cell, Table};
use super::text::escaped;

/// The partitions of one pipeline.
pub fn table(partitions: &[v1::PartitionStatus], screen: &Screen) -> Vec<String> {
    let headers = ["PARTITION", "STATE", "RUN", "VERSION", "REASON"];
    let mut table = Table::new(&headers);
    for partition in partitions {
        let run = partition.run.as_ref();
        let version = run.map(|run| run.version.to_string());
        table.row(vec![
            Cell::plain(&label(partition)),
            state_cell(partition),
            Cell::plain(&escaped(run.map_or("", |run| &run.run_id))),
            Cell::plain(&version.unwrap_or_default()),
            Cell::plain(&escaped(&partition.reason)),
        ]);
    }
    table.full_lines(screen)
}

/// Partitions that may belong to different pipelines.
pub fn table_with_pipelines(partitions: &[v1::PartitionStatus], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["PIPELINE", "PARTITION", "STATE", "REASON"]);
    for partition in partitions {
        table.row(vec![
            Cell::plain(&escaped(&partition.pipeline)),
            Cell::plain(&label(partition)),
            state_cell(partition),
            Cell::plain(&escaped(&partition.reason)),
        ]);
    }
    table.full_lines(screen)
}

/// `2026-10-01`, or with a second dimension `2026-10-01/acme`.
fn label(partition: &v1::PartitionStatus) -> String {
    match non_empty(&partition.dimension_key) {
        Some(key) => escaped(&format!("{}/{key}", partition.key)),
        None => escaped(&partition.key),
    }
}

fn state_cell(partition: &v1::PartitionStatus) -> Cell {
    let marked = |status| Cell::marked(mark_of_run(status));
    let mut cell = match partition.state() {
        PartitionState::Running => marked(RunStatus::Running),
        PartitionState::Succeeded => marked(RunStatus::Succeeded),
        PartitionState::Failed => marked(RunStatus::Failed),
        PartitionState::Cancelled => marked(RunStatus::Cancelled),
        PartitionState::Stale => Cell::marked(STALE),
        state => Cell::plain(&enum_word(state.as_str_name())),
    };
    if partition.is_late {
        cell.text.push_str(", late");
    }
    cell
}

/// Whether the data of a pipeline is current, such as `2 missing, 1 stale` or `30 done`. It counts
/// the partitions that are done only if no other needs to be mentioned.
pub fn health(counts: &v1::PartitionCounts) -> String {
    let mut parts = nonzero_counts([
        (counts.failed, "failed"),
        (counts.missing, "missing"),
        (counts.stale, "stale"),
        (counts.waiting, "waiting"),
        (counts.late, "late"),
    ]);
    if parts.is_empty() {
        parts.push(format!("{} done", counts.done));
    }
    parts.extend(nonzero_counts([(counts.history, "missing (history)")]));
    parts.join(", ")
}

pub fn json(partitions: &[v1::PartitionStatus]) -> Json {
    partitions.iter().map(partition_json).collect()
}

fn partition_json(partition: &v1::PartitionStatus) -> Json {
    json!({
        "pipeline": partition.pipeline,
        "key": partition.key,
        "dimension_key": non_empty(&partition.dimension_key),
        "state": enum_word(partition.state().as_str_name()),
        "reason": non_empty(&partition.reason),
        "is_late": partition.is_late,
        "is_adopted": partition.is_adopted,
        "is_run_removed": partition.is_run_removed,
        "due_at": time_json(partition.due_time.as_ref().map(wall_time)),
        "run": partition.run.as_ref().map(run_json),
        "waiting_for": partition.waiting_for,
    })
}

pub(super) fn run_json(run: &v1::PipelineRun) -> Json {
    json!({
        "run_id": run.run_id,
        "status": enum_word(run.status().as_str_name()),
        "version": run.version,
        "submitted_at": time_json(run.submit_time.as_ref().map(wall_time)),
    })
}
