//! Conversion of run list queries, their results, and estimated end times.
//!
//! `wire_struct!` generates both directions from a list of fields. A field marked `with MODULE` is
//! converted by the functions of that module; see [`super::fields`].

use dagmar_run_log::eta::Eta;
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};

use super::fields::wire_struct;
use super::scalars::{duration, timestamp, wall_time};
use crate::v1;

wire_struct! {
    ListRunsQuery <=> ListRunsRequest {
        statuses,
        states,
        pipeline,
        match_file_names,
        tag,
        since,
        until,
        search,
        parameters,
        include_parameters,
        limit => page_size with page_size,
        page_token,
    }
}

mod page_size {
    use crate::convert::MalformedMessage;

    const DEFAULT: u32 = 100;
    const MAX: u32 = 1_000;

    pub fn to_wire(limit: &usize) -> u32 {
        u32::try_from(*limit).unwrap_or(MAX)
    }

    pub fn from_wire(size: u32, _name: &str) -> Result<usize, MalformedMessage> {
        let limit = if size == 0 { DEFAULT } else { size.min(MAX) };
        Ok(limit as usize)
    }
}

wire_struct! {
    RunPage <=> ListRunsResponse {
        runs,
        next_page_token,
        parameters with parameters_by_run,
    }
}

mod parameters_by_run {
    use std::collections::HashMap;
    use std::sync::Arc;

    use dagmar_types::collections::SortedMap;
    use dagmar_types::ids::RunId;
    use dagmar_types::value::Value;

    use crate::convert::MalformedMessage;
    use crate::convert::scalars::{values_from_wire, values_to_wire};
    use crate::v1;

    type ParametersByRun = SortedMap<RunId, Vec<(Arc<str>, Value)>>;

    pub fn to_wire(runs: &ParametersByRun) -> HashMap<String, v1::RunParameters> {
        let entries = runs.iter().map(|(run, parameters)| {
            let values = values_to_wire(parameters);
            (run.to_string(), v1::RunParameters { values })
        });
        entries.collect()
    }

    pub fn from_wire(
        runs: HashMap<String, v1::RunParameters>,
        _name: &str,
    ) -> Result<ParametersByRun, MalformedMessage> {
        runs.into_iter()
            .map(|(run, parameters)| Ok((RunId::new(&run), values_from_wire(parameters.values)?)))
            .collect()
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
