//! Converts timeline queries and their results to and from protobuf.
//!
//! A timeline has a row for each step of a run, with the times at which it became ready, started
//! and ended. It is read in pages.

use dagmar_run_log::timeline::{Timeline, TimelineQuery, TimelineRow};
use dagmar_run_log::{NodeStatus, RunSummary};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::{format_step_path, parse_step_path};

use super::MalformedMessage;
use super::fields::{WireField, required_field, step_path, wire_struct};
use crate::v1;

const PAGE_SIZE_DEFAULT: u32 = 200;
const PAGE_SIZE_MAX: u32 = 1_000;

/// Validates a request on the server. A `page_size` of 0 is unset, and selects the default.
pub fn timeline_query(request: v1::GetTimelineRequest) -> Result<TimelineQuery, Error> {
    let limit = if request.page_size == 0 {
        PAGE_SIZE_DEFAULT
    } else {
        request.page_size
    };

    let statuses = Vec::<NodeStatus>::from_wire(request.statuses);
    Ok(TimelineQuery {
        path: parse_step_path(&request.path)?,
        statuses: statuses.map_err(|error| Error::from_cause(Code::Usage, error))?,
        offset: usize::try_from(request.offset).unwrap_or(usize::MAX),
        limit: limit.min(PAGE_SIZE_MAX) as usize,
        only_self: request.only_self,
        failed_first: request.failed_first,
    })
}

pub fn timeline_request(run: &RunId, query: &TimelineQuery) -> v1::GetTimelineRequest {
    v1::GetTimelineRequest {
        run_id: run.as_str().to_owned(),
        path: format_step_path(&query.path),
        statuses: query.statuses.to_wire(),
        page_size: u32::try_from(query.limit).unwrap_or(PAGE_SIZE_MAX),
        offset: query.offset as u64,
        only_self: query.only_self,
        failed_first: query.failed_first,
    }
}

pub fn timeline_from_wire(response: v1::GetTimelineResponse) -> Result<Timeline, MalformedMessage> {
    Ok(Timeline {
        rows: WireField::from_wire(response.rows)?,
        total: response.total_size,
    })
}

/// Outputs, artifacts, metadata and parameters can be large, so only the row at `path` includes them.
pub fn timeline_response(
    summary: &RunSummary,
    timeline: &Timeline,
    path: &str,
) -> v1::GetTimelineResponse {
    let mut rows = Vec::with_capacity(timeline.rows.len());
    for row in &timeline.rows {
        let mut message = v1::TimelineRow::from(row);
        if *row.path != *path {
            message.outputs.clear();
            message.artifacts.clear();
            message.metadata = None;
            for attempt in message.attempts.iter_mut() {
                attempt.parameters.clear();
                attempt.artifacts.clear();
            }
        }
        rows.push(message);
    }
    v1::GetTimelineResponse {
        summary: Some(summary.into()),
        rows,
        total_size: timeline.total,
    }
}

wire_struct! {
    TimelineRow <=> TimelineRow {
        path with step_path,
        label,
        status,
        reason,
        ready_at => ready_time,
        started_at => start_time,
        ended_at => end_time,
        attempts,
        outputs,
        artifacts,
        metadata,
        frame_count,
        counts with required_field,
        cached_count,
        is_critical,
        kind,
    }
}
