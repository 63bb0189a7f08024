//! Conversion of timelines.

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::timeline::{Timeline, TimelineQuery, TimelineRow};
use dagmar_common::record::{AttemptRecord, RunSummary};
use dagmar_common::step_path::{format_step_path, parse_step_path, to_dot_path};

use super::MalformedMessage;
use super::scalars::{
    node_status_from_wire, node_status_to_wire, step_kind_from_wire, step_kind_to_wire, timestamp,
    values_from_wire, values_to_wire, wall_time,
};
use crate::v1;

/// The default page size.
const PAGE_SIZE_DEFAULT: u32 = 200;
const PAGE_SIZE_MAX: u32 = 1_000;

pub fn timeline_query(request: v1::GetTimelineRequest) -> Result<TimelineQuery, Error> {
    let limit = if request.page_size == 0 {
        PAGE_SIZE_DEFAULT
    } else {
        request.page_size
    };

    let statuses = request.statuses.into_iter().map(node_status_from_wire);
    let statuses = statuses.collect::<Result<_, _>>();
    Ok(TimelineQuery {
        path: parse_step_path(&request.path)?,
        statuses: statuses.map_err(|error| Error::new(Code::Usage, error.to_string()))?,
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
        statuses: query
            .statuses
            .iter()
            .map(|status| node_status_to_wire(*status))
            .collect(),
        page_size: u32::try_from(query.limit).unwrap_or(PAGE_SIZE_MAX),
        offset: query.offset as u64,
        only_self: query.only_self,
        failed_first: query.failed_first,
    }
}

pub fn timeline_from_wire(response: v1::GetTimelineResponse) -> Result<Timeline, MalformedMessage> {
    let rows = response
        .rows
        .into_iter()
        .map(TimelineRow::try_from)
        .collect::<Result<_, _>>()?;
    Ok(Timeline {
        rows,
        total: response.total_size,
    })
}

/// Values can be large, so only the row at `path` includes them.
pub fn timeline_response(
    summary: &RunSummary,
    timeline: &Timeline,
    path: &str,
) -> v1::GetTimelineResponse {
    let row = |row: &TimelineRow| {
        let mut message = v1::TimelineRow::from(row);
        if *row.path != *path {
            message.outputs.clear();
            for attempt in message.attempts.iter_mut() {
                attempt.parameters.clear();
            }
        }
        message
    };
    v1::GetTimelineResponse {
        summary: Some(summary.into()),
        rows: timeline.rows.iter().map(row).collect(),
        total_size: timeline.total,
    }
}

impl From<&TimelineRow> for v1::TimelineRow {
    fn from(row: &TimelineRow) -> Self {
        v1::TimelineRow {
            path: format_step_path(&row.path),
            label: row.label.to_string(),
            status: node_status_to_wire(row.status),
            reason: row.reason.to_string(),
            ready_time: row.ready_at.map(timestamp),
            start_time: row.started_at.map(timestamp),
            end_time: row.ended_at.map(timestamp),
            attempts: row.attempts.iter().map(Into::into).collect(),
            outputs: values_to_wire(&row.outputs),

            frame_count: row.frame_count,
            cached_count: row.cached_count,
            counts: Some(row.counts.into()),
            is_critical: row.is_critical,
            kind: step_kind_to_wire(row.kind),
        }
    }
}

impl TryFrom<v1::TimelineRow> for TimelineRow {
    type Error = MalformedMessage;

    fn try_from(row: v1::TimelineRow) -> Result<Self, MalformedMessage> {
        let attempts = row.attempts.into_iter().map(AttemptRecord::try_from);
        Ok(TimelineRow {
            path: to_dot_path(&row.path).into(),
            label: row.label.into(),
            status: node_status_from_wire(row.status)?,
            reason: row.reason.into(),
            ready_at: row.ready_time.as_ref().map(wall_time),
            started_at: row.start_time.as_ref().map(wall_time),
            ended_at: row.end_time.as_ref().map(wall_time),
            attempts: attempts.collect::<Result<_, _>>()?,
            outputs: values_from_wire(row.outputs)?,
            frame_count: row.frame_count,
            cached_count: row.cached_count,
            counts: row.counts.unwrap_or_default().into(),
            is_critical: row.is_critical,
            kind: step_kind_from_wire(row.kind)?,
        })
    }
}
