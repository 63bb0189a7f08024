//! Conversion of timelines.

use dagmar_common::ids::RunId;
use dagmar_common::record::timeline::{Row, Timeline, TimelineQuery};
use dagmar_common::record::{AttemptRecord, RunSummary};

use super::Malformed;
use super::basics::{node_status, node_status_back, timestamp, values, values_back, wall_time};
use crate::v1;

/// The default page size.
const ROWS: u32 = 200;
const ROWS_MAX: u32 = 1_000;

pub fn timeline_question(request: v1::GetTimelineRequest) -> Result<TimelineQuery, Malformed> {
    let most = if request.page_size == 0 { ROWS } else { request.page_size };
    let statuses = request.statuses.into_iter().map(node_status_back);
    Ok(TimelineQuery {
        path: request.path,
        statuses: statuses.collect::<Result<_, _>>()?,
        skip: usize::try_from(request.offset).unwrap_or(usize::MAX),
        most: most.min(ROWS_MAX) as usize,
    })
}

pub fn timeline_request(run: &RunId, question: &TimelineQuery) -> v1::GetTimelineRequest {
    v1::GetTimelineRequest {
        run_id: run.as_str().to_owned(),
        path: question.path.clone(),
        statuses: question.statuses.iter().map(|status| node_status(*status)).collect(),
        page_size: u32::try_from(question.most).unwrap_or(ROWS_MAX),
        offset: question.skip as u64,
    }
}

pub fn timeline_back(response: v1::GetTimelineResponse) -> Result<Timeline, Malformed> {
    let rows = response.rows.into_iter().map(Row::try_from).collect::<Result<_, _>>()?;
    Ok(Timeline { rows, total: response.total_size })
}

/// Values can be large, so only the row at `path` includes them.
pub fn timeline_response(
    summary: &RunSummary,
    timeline: &Timeline,
    path: &str,
) -> v1::GetTimelineResponse {
    let row = |row: &Row| {
        let mut message = v1::TimelineRow::from(row);
        if *row.path != *path {
            message.outputs.clear();
            message.attempts.iter_mut().for_each(|attempt| attempt.parameters.clear());
        }
        message
    };
    v1::GetTimelineResponse {
        summary: Some(summary.into()),
        rows: timeline.rows.iter().map(row).collect(),
        total_size: timeline.total,
    }
}

impl From<&Row> for v1::TimelineRow {
    fn from(row: &Row) -> Self {
        v1::TimelineRow {
            path: row.path.to_string(),
            label: row.label.to_string(),
            status: node_status(row.status),
            reason: row.reason.to_string(),
            ready_time: row.ready.map(timestamp),
            start_time: row.began.map(timestamp),
            end_time: row.ended.map(timestamp),
            attempts: row.attempts.iter().map(Into::into).collect(),
            outputs: values(&row.outputs),
            frame_count: row.frames,
            counts: Some(row.counts.into()),
        }
    }
}

impl TryFrom<v1::TimelineRow> for Row {
    type Error = Malformed;

    fn try_from(row: v1::TimelineRow) -> Result<Self, Malformed> {
        let attempts = row.attempts.into_iter().map(AttemptRecord::try_from);
        Ok(Row {
            path: row.path.into(),
            label: row.label.into(),
            status: node_status_back(row.status)?,
            reason: row.reason.into(),
            ready: row.ready_time.as_ref().map(wall_time),
            began: row.start_time.as_ref().map(wall_time),
            ended: row.end_time.as_ref().map(wall_time),
            attempts: attempts.collect::<Result<_, _>>()?,
            outputs: values_back(row.outputs)?,
            frames: row.frame_count,
            counts: row.counts.unwrap_or_default().into(),
        })
    }
}
