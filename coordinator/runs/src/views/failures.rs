//! The failed steps of a run, the most relevant first.
//!
//! Failures that the pipeline does not handle come before handled ones, and earlier before later
//! ones. The run log is scanned once, and only one page of failures is kept in memory.

use dagmar_api::steps::RunScan;
use dagmar_proto::v1;
use dagmar_run_log::display::failure_reason;
use dagmar_run_log::failures::{FailedStep, FailureFinder, UNFOLDED_FAILURES_MAX};
use dagmar_run_log::json::StepIndex;
use dagmar_run_log::{AttemptRecord, FrameRecord, child_run};
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, StepKind};
use dagmar_types::step_path::format_step_path;

const PAGE_SIZE_DEFAULT: usize = 10;

struct ListedFailure {
    step: FailedStep,
    is_handled: bool,
}

pub fn list(
    run: RunScan<'_>,
    request: &v1::ListFailuresRequest,
) -> Result<v1::ListFailuresResponse, Error> {
    if run.record.counts.failed == 0 {
        return Ok(v1::ListFailuresResponse::default());
    }
    let limit = match request.page_size as usize {
        0 => PAGE_SIZE_DEFAULT,
        size => size.min(UNFOLDED_FAILURES_MAX),
    };

    let graph = run.graph;
    let index = StepIndex::of(graph);
    let mut listed = Vec::<ListedFailure>::new();
    let mut total_size = 0;
    let mut add = |step: FailedStep| {
        total_size += step.count;
        let is_handled = step.is_handled(graph, &index);
        let key = (is_handled, step.node.end_index);
        let position =
            listed.partition_point(|other| (other.is_handled, other.step.node.end_index) <= key);
        listed.insert(position, ListedFailure { step, is_handled });
        listed.truncate(limit);
    };

    let mut finder = FailureFinder::default();
    for entry in run.entries {
        finder.push(&entry?, &mut add);
    }
    if let Some(last) = finder.finish() {
        add(last);
    }

    let failures = listed
        .into_iter()
        .map(|failure| describe(failure, graph, &index))
        .collect();
    Ok(v1::ListFailuresResponse {
        failures,
        total_size,
    })
}

fn describe(failure: ListedFailure, graph: &Graph, index: &StepIndex<'_>) -> v1::StepFailure {
    let FailedStep {
        mut node, frames, ..
    } = failure.step;
    let has_kind = |path: &str, kind| {
        index
            .locate(path)
            .is_some_and(|(section, node)| graph.step_kind(section, node) == kind)
    };

    let is_item = |frame: &&FrameRecord| {
        has_kind(frame.composite(), StepKind::Map) || has_kind(frame.composite(), StepKind::Calls)
    };
    let item = frames.iter().map(|outer| &outer.frame).rfind(is_item);
    let reason = failure_reason(&node);
    let child_run_id = match child_run::named_in(&node.reason) {
        Some(child) if has_kind(&node.path, StepKind::Run) => child.to_string(),
        _ => String::new(),
    };

    // Leave out the parameters of the attempt, which can be large.
    let attempt = node.attempts.pop().map(|attempt| AttemptRecord {
        parameters: Vec::new(),
        ..attempt
    });
    v1::StepFailure {
        path: format_step_path(&node.path),
        item: item
            .map(|frame| frame.label.to_string())
            .unwrap_or_default(),
        reason,
        error_line: attempt
            .as_ref()
            .map_or("", AttemptRecord::error_line)
            .to_owned(),
        attempt: attempt.as_ref().map(Into::into),
        is_handled: failure.is_handled,
        child_run_id,
    }
}
