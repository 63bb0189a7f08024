//! The failed steps of a run, the most relevant first.

use dagmar_common::error::Error;
use dagmar_common::graph::StepKind;
use dagmar_common::record::display::failure_reason;
use dagmar_common::record::failures::{FailedStep, FailureFinder, UNFOLDED_FAILURES_MAX};
use dagmar_common::record::json::StepIndex;
use dagmar_common::record::{AttemptRecord, FrameRecord, child_run};
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1;

use crate::steps::RunScan;

const PAGE_SIZE_DEFAULT: usize = 10;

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
    let index = StepIndex::of(run.graph);
    let mut listed = Vec::<(bool, FailedStep)>::new();
    let mut total_size = 0;
    let mut add = |failure: FailedStep| {
        total_size += failure.count;
        let is_handled = failure.is_handled(graph, &index);
        let key = (is_handled, failure.node.end_index);
        let position = listed.partition_point(|other| (other.0, other.1.node.end_index) <= key);
        listed.insert(position, (is_handled, failure));
        listed.truncate(limit);
    };

    let mut finder = FailureFinder::default();
    for entry in run.entries {
        finder.push(&entry?, &mut add);
    }
    finder.finish().into_iter().for_each(add);

    let has_kind = |path: &str, kind| {
        index
            .locate(path)
            .is_some_and(|(section, node)| graph.step_kind(section, node) == kind)
    };

    let is_item = |frame: &&FrameRecord| has_kind(frame.composite(), StepKind::Map);
    let message = |(
        is_handled,
        FailedStep {
            mut node, frames, ..
        },
    ): (bool, FailedStep)| {
        let item = frames.iter().map(|(frame, _)| frame).rfind(is_item);
        let reason = failure_reason(&node);
        let child =
            child_run::named_in(&node.reason).filter(|_| has_kind(&node.path, StepKind::Run));

        // Parameters can be large.
        let attempt = node.attempts.pop().map(|it| AttemptRecord {
            parameters: Vec::new(),
            ..it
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
            is_handled,
            child_run_id: child.map(|it| it.to_string()).unwrap_or_default(),
        }
    };

    Ok(v1::ListFailuresResponse {
        failures: listed.into_iter().map(message).collect(),
        total_size,
    })
}
