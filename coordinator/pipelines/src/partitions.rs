//! Converts the status of partitions to API messages, for the CLI and the web UI.
//!
//! Each status comes from [`Rules`], by which the leader also starts runs; nothing is decided here.
//! A partition shows its latest build.

use std::ops::RangeInclusive;

use dagmar_automation::deployment::Build;
use dagmar_automation::reconciler::{
    MissingReason, Obstacle, PartitionCounts, PartitionState, Reconciler, Rules, partitions_in,
};
use dagmar_proto::convert::{run_status_to_wire, timestamp};
use dagmar_proto::v1;
use dagmar_run_log::RunStatus;
use dagmar_types::error::Error;
use dagmar_types::partition::{PartitionId, PartitionNo};

const RECENT_PERIODS: usize = 31;
/// A pipeline with many keys shows fewer recent periods, so as to stay within this many partitions.
const RECENT_PARTITIONS_MAX: usize = 3_100;
/// So few that each is visible on a phone.
const SPANS_MAX: u32 = 200;

/// One page of partitions. `older` and `newer` are the ranges that a client requests to get the
/// adjacent pages, and are empty if there is no such page.
#[derive(Default)]
pub(crate) struct PartitionPage {
    pub(crate) partitions: Vec<v1::PartitionStatus>,
    pub(crate) older: String,
    pub(crate) newer: String,
    pub(crate) spans: Vec<v1::PartitionSpan>,
}

/// Lists the requested range of partitions. Without a range, lists the recent periods, preceded by
/// some older ones, preferably those that are not done.
pub(crate) fn page(
    reconciler: &Reconciler,
    request: &v1::GetPipelineRequest,
) -> Result<PartitionPage, Error> {
    let name = &request.name;
    let rules = reconciler.require_rules(name)?;
    let calendar = rules.calendar();
    let keys = rules.select_keys(&request.dimension_keys)?;
    let oldest = calendar.partitioning().first;
    let newest = calendar.last_complete(reconciler.now());

    let count = (RECENT_PARTITIONS_MAX / keys.count())
        .min(rules.affordable_periods(keys.count()))
        .clamp(1, RECENT_PERIODS);
    let mut listed = Vec::new();
    let periods = if request.partitions.is_empty() {
        let first = PartitionNo::each(oldest..=newest)
            .nth_back(count - 1)
            .unwrap_or(oldest);
        for number in reconciler.notable_periods(name, first, count) {
            listed.extend(partitions_in(number..=number, &keys)?);
        }
        first..=newest
    } else {
        calendar.parse_range(&request.partitions)?
    };
    listed.extend(partitions_in(periods.clone(), &keys)?);

    // The adjacent pages have as many periods as this one.
    let (first, last) = periods.into_inner();
    let length = (last.0 - first.0 + 1).max(0);
    let clamped_range = |from: PartitionNo, to: PartitionNo| {
        format_range(&rules, &(from.max(oldest)..=to.min(newest)))
    };

    let mut spans = Vec::new();
    if request.include_spans {
        let count = count as i32;
        for span in reconciler.spans(&rules, SPANS_MAX) {
            let page_start = span.worst.plus(-count / 2).min(newest.plus(1 - count));
            let page_start = page_start.max(oldest);
            spans.push(v1::PartitionSpan {
                partitions: format_range(&rules, &span.periods),
                counts: Some(counts_to_wire(span.counts)),
                page: clamped_range(page_start, page_start.plus(count - 1)),
            });
        }
    }

    let partitions = listed.iter().map(|id| describe(name, &rules, id));
    Ok(PartitionPage {
        spans,
        partitions: partitions.collect::<Result<_, _>>()?,
        older: clamped_range(first.plus(-length), first.previous()),
        newer: clamped_range(last.next(), last.plus(length)),
    })
}

/// Writes `2026-10-01..2026-10-31`, or nothing for an empty range.
pub(crate) fn format_range(rules: &Rules<'_>, periods: &RangeInclusive<PartitionNo>) -> String {
    if periods.is_empty() {
        return String::new();
    }
    let calendar = rules.calendar();
    format!(
        "{}..{}",
        calendar.label(*periods.start()),
        calendar.label(*periods.end())
    )
}

pub(crate) fn describe(
    name: &str,
    rules: &Rules<'_>,
    id: &PartitionId,
) -> Result<v1::PartitionStatus, Error> {
    rules.check_request_budget()?;
    let status = rules.status(id);
    let build = rules.pipeline().partitions.build(id);
    let is_cancelled = build.is_some_and(|build| build.status == RunStatus::Cancelled);
    let state = match status.state {
        PartitionState::Waiting(_) => v1::PartitionState::Waiting,
        PartitionState::Ready { .. } => v1::PartitionState::Queued,
        PartitionState::Missing(_) => v1::PartitionState::Missing,
        PartitionState::Running => v1::PartitionState::Running,
        PartitionState::Done => v1::PartitionState::Succeeded,
        PartitionState::Failed if is_cancelled => v1::PartitionState::Cancelled,
        PartitionState::Failed => v1::PartitionState::Failed,
        PartitionState::Stale(_) => v1::PartitionState::Stale,
    };

    let is_history = status.state == PartitionState::Missing(MissingReason::History);

    // Many partitions of one upstream pipeline can be in the way. They are listed together.
    let mut waiting_for: Vec<String> = status.obstacles().iter().map(condition_name).collect();
    waiting_for.dedup();

    Ok(v1::PartitionStatus {
        pipeline: name.to_owned(),
        key: rules.calendar().label(id.number),
        dimension_key: id.key.as_ref().map(ToString::to_string).unwrap_or_default(),
        state: state.into(),
        reason: rules.reason(id, &status),
        is_late: status.is_late,
        is_history,
        is_unneeded: is_history && !rules.pipeline().is_required(id),
        due_time: Some(timestamp(rules.due(id.number))),
        run: build.map(build_to_wire),
        is_adopted: rules.pipeline().adoption(id).is_some(),
        is_run_removed: build.is_some_and(|build| build.is_removed),
        waiting_for,
    })
}

/// The state of a pipeline without partitions, judged by the outcome of its last build.
pub(crate) fn result_state(last_build: Option<&Build>) -> v1::PartitionState {
    match last_build {
        None => v1::PartitionState::Unspecified,
        Some(build) if build.status == RunStatus::Cancelled => v1::PartitionState::Cancelled,
        Some(build) if !build.has_succeeded() => v1::PartitionState::Failed,
        Some(_) => v1::PartitionState::Succeeded,
    }
}

fn condition_name(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::DueTime(_) => "schedule".to_owned(),
        Obstacle::Object => "objects".to_owned(),
        Obstacle::Upstream { pipeline, .. } => format!("success of {pipeline}"),
    }
}

fn build_to_wire(build: &Build) -> v1::PipelineRun {
    let status = match build.invalidated {
        Some(_) => RunStatus::Failed,
        None => build.status,
    };
    v1::PipelineRun {
        run_id: build.run.to_string(),
        status: run_status_to_wire(status),
        version: build.version,
        submit_time: Some(timestamp(build.started.time)),
    }
}

pub(crate) fn counts_to_wire(counts: PartitionCounts) -> v1::PartitionCounts {
    v1::PartitionCounts {
        done: counts.done,
        waiting: counts.waiting,
        running: counts.running,
        failed: counts.failed,
        missing: counts.missing,
        stale: counts.stale,
        late: counts.late,
        history: counts.history,
    }
}
