//! Options and value parsers that several commands share.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use dagmar_common::graph::parse_bytes;
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::record::{RunState, RunStatus, RunSummary};
use dagmar_common::time::{Span, WallTime};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    #[default]
    Auto,
    Always,
    Never,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people
    #[default]
    Table,
    /// For programs: nothing but JSON on stdout
    Json,
}

/// How much a command prints of a run that it follows.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct VerbosityArguments {
    /// Print the run id and nothing else
    #[arg(short, long)]
    pub quiet: bool,
    /// Print every change of every step
    #[arg(short, long)]
    pub verbose: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ParameterArguments {
    /// A parameter; a declared type decides how the value is read. Repeat the flag for more
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE")]
    pub param: Vec<String>,
    /// A YAML or JSON file of parameters; -p wins over it
    #[arg(long, value_name = "FILE")]
    pub params: Option<PathBuf>,
    /// A file that selects services, such as the stores of files and run logs
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Conditions that all have to hold.
#[derive(Clone, Debug, Default, Args)]
pub struct RunFilter {
    /// Runs in this state; repeat the flag for more
    #[arg(long, value_enum, value_name = "STATE")]
    pub state: Vec<StateChoice>,
    /// Runs of this pipeline, such as night or night.yaml
    #[arg(long, value_name = "NAME")]
    pub pipeline: Option<String>,
    /// Runs with this tag
    #[arg(long, value_name = "TAG")]
    pub tag: Option<String>,
    /// Runs that began within this time (12h, 7d), or since a day (2026-12-24)
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<WallTime>,
}

impl RunFilter {
    pub fn is_empty(&self) -> bool {
        let RunFilter { state, pipeline, tag, since } = self;
        state.is_empty() && pipeline.is_none() && tag.is_none() && since.is_none()
    }

    /// The query for the runs that may match. It cannot distinguish interrupted runs from running
    /// ones.
    pub fn query(&self) -> ListRunsQuery {
        let status = |state: &StateChoice| match state {
            StateChoice::Running | StateChoice::Interrupted => RunStatus::Running,
            StateChoice::Done => RunStatus::Succeeded,
            StateChoice::Failed => RunStatus::Failed,
            StateChoice::Cancelled => RunStatus::Cancelled,
        };
        ListRunsQuery {
            statuses: self.state.iter().map(status).collect(),
            pipeline: self.pipeline.clone().unwrap_or_default(),
            tag: self.tag.clone().unwrap_or_default(),
            since: self.since,
            ..ListRunsQuery::default()
        }
    }

    pub fn matches(&self, run: &RunSummary) -> bool {
        let state = match run.state() {
            RunState::Running | RunState::Paused | RunState::AwaitingApproval => {
                StateChoice::Running
            }
            RunState::Interrupted => StateChoice::Interrupted,
            RunState::Succeeded => StateChoice::Done,
            RunState::Failed => StateChoice::Failed,
            RunState::Cancelled => StateChoice::Cancelled,
        };
        (self.state.is_empty() || self.state.contains(&state))
            && self.pipeline.as_ref().is_none_or(|name| run.is_of_pipeline(name))
            && self.tag.as_ref().is_none_or(|tag| *tag == run.tag)
            && self.since.is_none_or(|since| run.submitted_at >= since)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StateChoice {
    Running,
    /// The word of the API fits, too.
    #[value(alias = "succeeded")]
    Done,
    Failed,
    Cancelled,
    Interrupted,
}

pub fn parse_since(text: &str) -> Result<WallTime, String> {
    let now = jiff::Zoned::now();
    let duration = text.parse::<jiff::Span>().ok().and_then(|span| now.checked_sub(span).ok());
    let day = || text.parse::<jiff::civil::Date>().ok()?.to_zoned(now.time_zone().clone()).ok();
    let since = duration.or_else(day).map(|since| since.timestamp());
    let since = since.or_else(|| text.parse().ok());
    let since = since.ok_or("a time is written 12h, 7d, 2026-12-24 or 2026-12-24T08:00:00Z")?;
    Ok(WallTime(since.as_microsecond()))
}

pub fn parse_duration(text: &str) -> Result<Span, String> {
    let duration = text.parse::<jiff::SignedDuration>().ok();
    let duration = duration.and_then(|duration| std::time::Duration::try_from(duration).ok());
    duration.map(Span::from).ok_or_else(|| "a length of time is written 90s, 10m or 2h".to_owned())
}

pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).ok_or("a size is written 500MB, 20GB or 1.5TB")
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
        assert_eq!(parse_since("1970-01-02T00:00:00Z"), Ok(WallTime(86_400_000_000)));
        assert!(parse_since("yesterday-ish").is_err() && parse_since("").is_err());
        assert_eq!(parse_duration("90s"), Ok(Span::from_secs(90)));
        assert!(parse_duration("-1s").is_err() && parse_duration("soon").is_err());
    }
}
