//! Conversion of run list queries.

use dagmar_common::record::eta::Eta;
use dagmar_common::record::list::{ListRunsQuery, Page};

use super::Malformed;
use super::basics::{duration, run_status, run_status_back, timestamp, wall_time};
use crate::v1;

/// The default page size.
const RUNS: u32 = 100;
const RUNS_MAX: u32 = 1_000;

pub fn list_question(request: v1::ListRunsRequest) -> Result<ListRunsQuery, Malformed> {
    let most = if request.page_size == 0 { RUNS } else { request.page_size };
    let statuses = request.statuses.into_iter().map(run_status_back);
    Ok(ListRunsQuery {
        statuses: statuses.collect::<Result<_, _>>()?,
        pipeline: request.pipeline,
        tag: request.tag,
        since: request.since.as_ref().map(wall_time),
        until: request.until.as_ref().map(wall_time),
        most: most.min(RUNS_MAX) as usize,
        after: request.page_token,
    })
}

pub fn list_request(question: &ListRunsQuery) -> v1::ListRunsRequest {
    v1::ListRunsRequest {
        page_size: u32::try_from(question.most).unwrap_or(RUNS_MAX),
        page_token: question.after.clone(),
        statuses: question.statuses.iter().map(|status| run_status(*status)).collect(),
        pipeline: question.pipeline.clone(),
        tag: question.tag.clone(),
        since: question.since.map(timestamp),
        until: question.until.map(timestamp),
    }
}

impl From<Option<Eta>> for v1::EstimateEndTimeResponse {
    fn from(eta: Option<Eta>) -> Self {
        match eta {
            None => v1::EstimateEndTimeResponse::default(),
            Some(Eta::Between { earliest, latest, runs }) => v1::EstimateEndTimeResponse {
                earliest_time: Some(timestamp(earliest)),
                latest_time: Some(timestamp(latest)),
                run_count: runs as u32,
                longest_duration: None,
            },
            Some(Eta::Late { longest, runs }) => v1::EstimateEndTimeResponse {
                run_count: runs as u32,
                longest_duration: Some(duration(longest)),
                ..v1::EstimateEndTimeResponse::default()
            },
        }
    }
}

impl From<v1::EstimateEndTimeResponse> for Option<Eta> {
    fn from(response: v1::EstimateEndTimeResponse) -> Self {
        let runs = response.run_count as usize;
        if let Some(longest) = &response.longest_duration {
            return Some(Eta::Late { longest: super::basics::span(longest), runs });
        }
        let (earliest, latest) = response.earliest_time.zip(response.latest_time)?;
        Some(Eta::Between { earliest: wall_time(&earliest), latest: wall_time(&latest), runs })
    }
}

impl From<&Page> for v1::ListRunsResponse {
    fn from(page: &Page) -> Self {
        let runs = page.runs.iter().map(Into::into).collect();
        v1::ListRunsResponse { runs, next_page_token: page.next.clone() }
    }
}
