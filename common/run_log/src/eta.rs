//! Estimates when a run will end, from earlier runs of its pipeline.
//!
//! The estimate is the range of their durations, without outliers. If they took 5, 10 and 20
//! minutes, a run that is 7 minutes old is expected to take between 10 and 20.

use dagmar_types::time::{Span, WallTime};

use super::{RunStatus, RunSummary};

/// Fewer runs give no useful estimate.
const RUNS_MIN: usize = 3;
/// The shortest and the longest tenth of the earlier runs are ignored.
const TRIM_DIVISOR: usize = 10;

/// The number of recent runs to consider.
pub const HISTORY_RUNS: usize = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eta {
    Between {
        earliest: WallTime,
        latest: WallTime,
        /// The number of earlier runs that the estimate is based on.
        runs: usize,
    },
    /// The run has taken longer than each of these earlier ones.
    Late { longest: Span, runs: usize },
}

/// None if the run has ended or is a retry, or if too few runs of its pipeline have succeeded.
pub fn eta(run: &RunSummary, earlier: &[RunSummary], now: WallTime) -> Option<Eta> {
    let mut durations = comparable_durations(run, earlier);
    let runs = durations.len();
    if run.status != RunStatus::Running || is_retry(run) || runs < RUNS_MIN {
        return None;
    }

    durations.sort_unstable();
    let longest = *durations.last()?;
    let elapsed = now.since(run.submitted_at);
    // This run has already outlasted the shorter ones, so they no longer predict its end.
    durations.retain(|duration| *duration > elapsed);
    if durations.is_empty() {
        return Some(Eta::Late { longest, runs });
    }

    let outliers = durations.len() / TRIM_DIVISOR;
    let typical = &durations[outliers..durations.len() - outliers];
    Some(Eta::Between {
        earliest: run.submitted_at.plus(*typical.first()?),
        latest: run.submitted_at.plus(*typical.last()?),
        runs,
    })
}

fn comparable_durations(run: &RunSummary, earlier: &[RunSummary]) -> Vec<Span> {
    let mut durations = Vec::new();
    for other in earlier {
        let is_comparable =
            other.status == RunStatus::Succeeded && !is_retry(other) && other.run_id != run.run_id;
        if is_comparable && let Some(ended_at) = other.ended_at {
            durations.push(ended_at.since(other.submitted_at));
        }
    }
    durations
}

/// A retry runs only some of the steps, so its duration cannot be compared with that of other runs.
fn is_retry(run: &RunSummary) -> bool {
    run.generation > 0
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::RunId;

    use super::super::fixture;
    use super::*;

    const SECOND: i64 = 1_000_000;

    fn run(number: i64, status: RunStatus, seconds: Option<i64>) -> RunSummary {
        RunSummary {
            run_id: RunId::new(&format!("r{number}")),
            status,
            submitted_at: WallTime(0),
            ended_at: seconds.map(|seconds| WallTime(seconds * SECOND)),
            ..RunSummary::of(&fixture::record(), "nightly")
        }
    }

    fn estimate(durations: &[i64], elapsed: i64) -> Option<(i64, i64)> {
        let done = |(number, seconds): (usize, &i64)| {
            run(number as i64, RunStatus::Succeeded, Some(*seconds))
        };
        let mut earlier: Vec<RunSummary> = durations.iter().enumerate().map(done).collect();

        // Failed runs end early and are ignored.
        earlier.push(run(98, RunStatus::Failed, Some(1)));
        let running = run(99, RunStatus::Running, None);
        match eta(&running, &earlier, WallTime(elapsed * SECOND))? {
            Eta::Between {
                earliest, latest, ..
            } => Some((earliest.0 / SECOND, latest.0 / SECOND)),
            Eta::Late { longest, .. } => Some((longest.0 as i64 / SECOND, 0)),
        }
    }

    #[test]
    fn the_estimate_uses_earlier_runs_longer_than_the_elapsed_time() {
        assert_eq!(estimate(&[100, 120], 0), None);
        assert_eq!(estimate(&[100, 120, 300], 0), Some((100, 300)));
        assert_eq!(estimate(&[100, 120, 300], 110), Some((120, 300)));
        assert_eq!(estimate(&[100, 120, 300], 301), Some((300, 0)));
        let mut many: Vec<i64> = (100..120).collect();
        many.extend([3, 4, 9_000, 9_001]);
        assert_eq!(estimate(&many, 0), Some((100, 119)));
    }
}
