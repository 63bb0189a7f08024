//! Arguments of `dagmar ls`, `dagmar wait`, `dagmar rm`, and of the owner of a detached run.

use clap::{Args, ValueEnum};
use dagmar_common::graph::parse_bytes;
use dagmar_common::record::list::ListQuestion;
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::{Span, WallTime};

use super::{AmountArguments, OutputFormat};
use crate::commands::runs;

#[derive(Clone, Debug, Args)]
pub struct LsArguments {
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Show all runs, not only the newest
    #[arg(long)]
    pub all: bool,
    /// Print run ids and nothing else
    #[arg(short, long)]
    pub quiet: bool,
    #[command(flatten)]
    pub filter: RunFilter,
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
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub since: Option<WallTime>,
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

#[derive(Clone, Debug, Args)]
pub struct MetricsArguments {
    /// The runs: names, the beginnings of names, or @latest; without any, the newest ones
    #[arg(add = runs())]
    pub runs: Vec<String>,
    #[arg(short, long, value_enum, default_value_t = MetricsFormat::Table)]
    pub output: MetricsFormat,
    #[command(flatten)]
    pub filter: RunFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MetricsFormat {
    Table,
    Json,
    /// A chart with a curve for each run
    Svg,
}

#[derive(Clone, Debug, Args)]
pub struct WaitArguments {
    /// The runs: names, the beginnings of names, or @latest
    #[arg(required = true, add = runs())]
    pub runs: Vec<String>,
    /// Give up after this time, such as 90s, 10m or 2h; the runs continue
    #[arg(long, value_name = "TIME", value_parser = length)]
    pub timeout: Option<Span>,
    /// Print the output of steps while they run
    #[arg(long, conflicts_with = "quiet")]
    pub logs: bool,
    /// Print the run log of each run as JSON when it has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub amount: AmountArguments,
}

#[derive(Clone, Debug, Args)]
pub struct RemoveArguments {
    /// The runs: names, the beginnings of names, or @latest
    #[arg(conflicts_with_all = ["before", "keep", "keep_size", "state", "pipeline"])]
    #[arg(conflicts_with_all = ["tag", "since"])]
    pub runs: Vec<String>,
    /// Runs that ended before this time (30d), or before a day (2026-12-24)
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub before: Option<WallTime>,
    /// Keep the newest of the runs that fit all other conditions
    #[arg(long, value_name = "N")]
    pub keep: Option<u64>,
    /// Keep the newest of these runs that fit in SIZE (20GB) with their files
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub keep_size: Option<u64>,
    #[command(flatten)]
    pub filter: RunFilter,
    /// Print the selected runs without removing them
    #[arg(long)]
    pub dry_run: bool,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Print run ids and nothing else
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Clone, Debug, Args)]
pub struct DiffArguments {
    /// A run: its name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub one: String,
    /// The run to compare it with
    #[arg(add = runs())]
    pub other: String,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

impl RunFilter {
    pub fn is_empty(&self) -> bool {
        let RunFilter { state, pipeline, tag, since } = self;
        state.is_empty() && pipeline.is_none() && tag.is_none() && since.is_none()
    }

    /// The query for the runs that may match. It does not tell interrupted runs from running ones.
    pub fn query(&self) -> ListQuestion {
        let status = |state: &StateChoice| match state {
            StateChoice::Running | StateChoice::Interrupted => RunStatus::Running,
            StateChoice::Done => RunStatus::Succeeded,
            StateChoice::Failed => RunStatus::Failed,
            StateChoice::Cancelled => RunStatus::Cancelled,
        };
        ListQuestion {
            statuses: self.state.iter().map(status).collect(),
            pipeline: self.pipeline.clone().unwrap_or_default(),
            tag: self.tag.clone().unwrap_or_default(),
            since: self.since,
            ..ListQuestion::default()
        }
    }

    pub fn wants(&self, run: &RunSummary, is_interrupted: bool) -> bool {
        let state = match run.status {
            _ if is_interrupted => StateChoice::Interrupted,
            RunStatus::Running => StateChoice::Running,
            RunStatus::Succeeded => StateChoice::Done,
            RunStatus::Failed => StateChoice::Failed,
            RunStatus::Cancelled => StateChoice::Cancelled,
        };
        (self.state.is_empty() || self.state.contains(&state))
            && self.pipeline.as_ref().is_none_or(|name| run.is_of(name))
            && self.tag.as_ref().is_none_or(|tag| *tag == run.tag)
            && self.since.is_none_or(|since| run.submitted >= since)
    }
}

fn since(text: &str) -> Result<WallTime, String> {
    let now = jiff::Zoned::now();
    let length = text.parse::<jiff::Span>().ok().and_then(|span| now.checked_sub(span).ok());
    let day = || text.parse::<jiff::civil::Date>().ok()?.to_zoned(now.time_zone().clone()).ok();
    let since = length.or_else(day).map(|since| since.timestamp());
    let since = since.or_else(|| text.parse().ok());
    let since = since.ok_or("a time is written 12h, 7d, 2026-12-24 or 2026-12-24T08:00:00Z")?;
    Ok(WallTime(since.as_microsecond()))
}

fn length(text: &str) -> Result<Span, String> {
    let length = text.parse::<jiff::SignedDuration>().ok();
    let length = length.and_then(|length| std::time::Duration::try_from(length).ok());
    length.map(Span::from).ok_or_else(|| "a length of time is written 90s, 10m or 2h".to_owned())
}

fn size(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).ok_or("a size is written 500MB, 20GB or 1.5TB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_lengths_or_days() {
        let hours = |text: &str| {
            let then = since(text).unwrap().0;
            (jiff::Timestamp::now().as_microsecond() - then) / 3_600_000_000
        };
        assert_eq!((hours("12h"), hours("2 days 1h")), (12, 49));
        assert!(since("2026-12-24").unwrap() < since("2026-12-25").unwrap());
        assert_eq!(since("1970-01-02T00:00:00Z"), Ok(WallTime(86_400_000_000)));
        assert!(since("yesterday-ish").is_err() && since("").is_err());
        assert_eq!(length("90s"), Ok(Span::from_secs(90)));
        assert!(length("-1s").is_err() && length("soon").is_err());
    }
}
