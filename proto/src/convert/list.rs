//! Conversion of run list queries.

use dagmar_common::ids::RunId;
use dagmar_common::record::eta::Eta;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};

use super::MalformedMessage;
use super::scalars::{
    duration, run_state_from_wire, run_state_to_wire, run_status_from_wire, run_status_to_wire,
    timestamp, values_from_wire, values_to_wire, wall_time,
};
use crate::v1;

/// The default page size.
const PAGE_SIZE_DEFAULT: u32 = 100;
const PAGE_SIZE_MAX: u32 = 1_000;

pub fn list_query(request: v1::ListRunsRequest) -> Result<ListRunsQuery, MalformedMessage> {
    let limit = if request.page_size == 0 {
        PAGE_SIZE_DEFAULT
    } else {
        request.page_size
    };

    let statuses = request.statuses.into_iter().map(run_status_from_wire);
    Ok(ListRunsQuery {
        statuses: statuses.collect::<Result<_, _>>()?,
        states: request
            .states
            .into_iter()
            .map(run_state_from_wire)
            .collect::<Result<_, _>>()?,
        pipeline: request.pipeline,
        match_file_names: request.match_file_names,
        search: request.search,
        parameters: request.parameters.into_iter().collect(),
        include_parameters: request.include_parameters,
        tag: request.tag,
        since: request.since.as_ref().map(wall_time),
        until: request.until.as_ref().map(wall_time),
        limit: limit.min(PAGE_SIZE_MAX) as usize,
        page_token: request.page_token,
    })
}

pub fn list_request(query: &ListRunsQuery) -> v1::ListRunsRequest {
    v1::ListRunsRequest {
        page_size: u32::try_from(query.limit).unwrap_or(PAGE_SIZE_MAX),
        page_token: query.page_token.clone(),
        statuses: query
            .statuses
            .iter()
            .map(|status| run_status_to_wire(*status))
            .collect(),
        states: query
            .states
            .iter()
            .map(|state| run_state_to_wire(*state))
            .collect(),
        pipeline: query.pipeline.clone(),
        match_file_names: query.match_file_names,
        search: query.search.clone(),
        parameters: query.parameters.clone().into_iter().collect(),
        include_parameters: query.include_parameters,
        tag: query.tag.clone(),
        since: query.since.map(timestamp),
        until: query.until.map(timestamp),
    }
}

impl From<Option<Eta>> for v1::EstimateEndTimeResponse {
    fn from(eta: Option<Eta>) -> Self {
        match eta {
            None => v1::EstimateEndTimeResponse::default(),
            Some(Eta::Between {
                earliest,
                latest,
                runs,
            }) => v1::EstimateEndTimeResponse {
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
            return Some(Eta::Late {
                longest: super::scalars::span(longest),
                runs,
            });
        }

        let (earliest, latest) = response.earliest_time.zip(response.latest_time)?;
        Some(Eta::Between {
            earliest: wall_time(&earliest),
            latest: wall_time(&latest),
            runs,
        })
    }
}

impl From<&RunPage> for v1::ListRunsResponse {
    fn from(page: &RunPage) -> Self {
        let runs = page.runs.iter().map(Into::into).collect();
        let parameters = page.parameters.iter().map(|(run, values)| {
            (
                run.to_string(),
                v1::RunParameters {
                    values: values_to_wire(values),
                },
            )
        });
        let next_page_token = page.next_page_token.clone();
        v1::ListRunsResponse {
            runs,
            next_page_token,
            parameters: parameters.collect(),
        }
    }
}

impl TryFrom<v1::ListRunsResponse> for RunPage {
    type Error = MalformedMessage;

    fn try_from(response: v1::ListRunsResponse) -> Result<Self, MalformedMessage> {
        let parameters = response
            .parameters
            .into_iter()
            .map(|(run, parameters)| Ok((RunId::new(&run), values_from_wire(parameters.values)?)));
        Ok(RunPage {
            runs: response
                .runs
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            next_page_token: response.next_page_token,
            parameters: parameters.collect::<Result<_, MalformedMessage>>()?,
        })
    }
}
