//! Options and value parsers that several commands share.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use dagmar_run_log::RunState;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_types::graph::parse_bytes;
use dagmar_types::time::{Span, WallTime};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    #[default]
    Auto,
    Always,
    Never,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text
    #[default]
    Table,
    /// Machine-readable JSON
    Json,
}

/// How much a command prints of a run that it follows.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct VerbosityArguments {
    /// Print only the run ID
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Print every state change of every step
    #[arg(short, long)]
    pub(crate) verbose: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ParameterArguments {
    /// Set a parameter. The value is parsed as its declared type. Can be repeated
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE")]
    pub(crate) param: Vec<String>,
    /// Read parameters from a YAML or JSON file. -p takes precedence
    #[arg(long, value_name = "FILE")]
    pub(crate) params: Option<PathBuf>,
    /// Configuration file for the executor, catalog, run log store and other services
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// Filters for runs. A run must match all of them.
#[derive(Clone, Debug, Default, Args)]
pub struct RunFilter {
    /// Only runs in this state. Can be repeated
    #[arg(long, value_enum, value_name = "STATE")]
    state: Vec<StateChoice>,
    /// Only runs of this pipeline, such as etl or etl.yaml
    #[arg(long, value_name = "NAME")]
    pub(crate) pipeline: Option<String>,
    /// Only runs with this tag
    #[arg(long, value_name = "TAG")]
    pub(crate) tag: Option<String>,
    /// Only runs started within a duration (12h, 7d) or since a date (2026-12-24)
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub(crate) since: Option<WallTime>,
}

impl RunFilter {
    pub fn query(&self) -> ListRunsQuery {
        ListRunsQuery {
            states: self
                .state
                .iter()
                .flat_map(|state| state.run_states())
                .collect(),
            pipeline: self.pipeline.clone().unwrap_or_default(),
            match_file_names: self.pipeline.is_some(),
            tag: self.tag.clone().unwrap_or_default(),
            since: self.since,
            ..ListRunsQuery::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StateChoice {
    Running,
    /// Includes stale runs. Also accepted as `succeeded`
    #[value(alias = "succeeded")]
    Done,
    Failed,
    Cancelled,
    Interrupted,
    Queued,
}

impl StateChoice {
    fn run_states(self) -> Vec<RunState> {
        match self {
            StateChoice::Running => vec![
                RunState::Running,
                RunState::Paused,
                RunState::AwaitingApproval,
            ],
            StateChoice::Queued => vec![RunState::Queued],
            StateChoice::Interrupted => vec![RunState::Interrupted],
            StateChoice::Done => vec![RunState::Succeeded],
            StateChoice::Failed => vec![RunState::Failed],
            StateChoice::Cancelled => vec![RunState::Cancelled],
        }
    }
}

const INVALID_TIME: &str =
    "expected a duration or date such as 12h, 7d, 2026-12-24 or 2026-12-24T08:00:00Z";
const INVALID_DURATION: &str = "expected a duration such as 90s, 10m or 2h";

/// Parses a point in time, or a duration such as `12h`, which means that long ago.
pub fn parse_since(text: &str) -> Result<WallTime, &'static str> {
    let now = jiff::Zoned::now();
    let since = if let Ok(span) = text.parse::<jiff::Span>()
        && let Ok(earlier) = now.checked_sub(span)
    {
        earlier.timestamp()
    } else if let Ok(timestamp) = text.parse::<jiff::Timestamp>() {
        timestamp
    } else if let Ok(zoned) = text.parse::<jiff::Zoned>() {
        zoned.timestamp()
    } else if text.contains('[') {
        // The text names an unknown time zone, as in `2026-12-24T08:00[No/Where]`. The next branch
        // would ignore the zone.
        return Err(INVALID_TIME);
    } else {
        // Local time is tried last, because jiff's civil types accept an offset and discard it. A
        // date without a time means midnight.
        let local: jiff::civil::DateTime = text.parse().map_err(|_| INVALID_TIME)?;
        let zoned = local.to_zoned(now.time_zone().clone());
        zoned.map_err(|_| INVALID_TIME)?.timestamp()
    };
    Ok(WallTime(since.as_microsecond()))
}

pub fn parse_duration(text: &str) -> Result<Span, &'static str> {
    // Accept whatever a pipeline file does. jiff adds forms such as `1h30m`, but refuses days.
    if let Some(span) = Span::parse(text) {
        return Ok(span);
    }

    let signed: jiff::SignedDuration = text.parse().map_err(|_| INVALID_DURATION)?;
    let duration = std::time::Duration::try_from(signed).map_err(|_| INVALID_DURATION)?;
    Ok(Span::from(duration))
}

pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).ok_or("expected a size such as 500MB, 20GB or 1.5TB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_parse_as_durations_or_dates() {
        let hours = |text: &str| {
            let then = parse_since(text).unwrap().0;
            (jiff::Timestamp::now().as_microsecond() - then) / 3_600_000_000
        };
        assert_eq!((hours("12h"), hours("2 days 1h")), (12, 49));
        assert!(parse_since("2026-12-24").unwrap() < parse_since("2026-12-25").unwrap());
        assert_eq!(
            parse_since("1970-01-02T00:00:00Z"),
            Ok(WallTime(86_400_000_000))
        );
        assert!(parse_since("yesterday-ish").is_err() && parse_since("").is_err());
        assert_eq!(parse_duration("90s"), Ok(Span::from_secs(90)));
        assert!(parse_duration("-1s").is_err() && parse_duration("soon").is_err());
    }

    #[test]
    fn a_time_keeps_its_hour_and_its_offset() {
        let at = |text| parse_since(text).unwrap();
        assert_eq!(at("2026-12-24T08:00:00+02:00"), at("2026-12-24T06:00:00Z"));
        assert_eq!(at("2026-12-24T08:00[+02:00]"), at("2026-12-24T06:00:00Z"));
        assert_eq!(at("2026-12-24T00:01").0 - at("2026-12-24").0, 60_000_000);
        assert!(parse_since("2026-12-24T08:00[No/Where]").is_err());
    }

    #[test]
    fn durations_of_pipeline_files_are_accepted() {
        for (text, seconds) in [("1d", 86_400), ("30", 30), ("1h30m", 5_400)] {
            assert_eq!(parse_duration(text), Ok(Span::from_secs(seconds)));
        }
    }
}
