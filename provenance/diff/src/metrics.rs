//! The last values of the metrics of the steps in two runs, for `diff` and `reproduce`.
//!
//! The record of a step has only a summary of its metrics. If that is partial, the values are read
//! as `dagmar metrics` reads them, from the step's log. Arrays of two hold the left and the right
//! run.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_api::{MetricPages, RunAccess};
use dagmar_proto::v1;
use dagmar_run_log::NodeRecord;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::formatting::format_bytes;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;
use dagmar_types::value::Value;

use crate::VALUE_CHARS_MAX;
use crate::compare::StepPair;
use crate::printed_output::{LogGap, PrintedOutputs};
use crate::recorded_run::RecordedRun;

/// About how much of the metrics of one run is read, and how much of it is kept.
const READ_BYTES_MAX: u64 = 1 << 30;
const KEPT_BYTES_MAX: u64 = 64 << 20;
/// What a value takes besides its name and its text.
const VALUE_OVERHEAD_BYTES: usize = 32;

/// The text of the last value of each metric of a step, by name.
pub(crate) type LastValues = SortedMap<String, String>;

/// Steps whose metrics have yet to be read, by their paths in the response.
type WantedSteps<'s> = HashMap<String, &'s NodeRecord>;

/// The metrics of the steps whose summaries are partial.
#[derive(Default)]
pub struct LoggedMetrics([RunMetrics; 2]);

impl LoggedMetrics {
    pub fn read(
        access: &dyn RunAccess,
        runs: [&RecordedRun<'_>; 2],
        printed: &PrintedOutputs<'_>,
    ) -> Result<Self, Error> {
        let mut both = LoggedMetrics::default();
        for (side, metrics) in both.0.iter_mut().enumerate() {
            metrics.read(access, runs[side], &|path| printed.run_with_log(side, path))?;
        }
        Ok(both)
    }

    /// Why some metrics of the step at a dot path cannot be compared, if that is so.
    pub fn gap(&self, path: &str) -> Option<LogGap> {
        self.0.iter().find_map(|metrics| metrics.gap(path))
    }

    /// The metrics of a step that can be compared.
    pub(crate) fn last_values(&self, (path, steps): StepPair<'_>) -> [LastValues; 2] {
        let mut values = [0, 1].map(|side| match self.0[side].steps.get(path) {
            Some(Ok(logged)) => logged.clone(),
            _ => steps[side].map(summarized_values).unwrap_or_default(),
        });

        // A metric that a partial summary lacks may well have been recorded.
        let [left, right] = &mut values;
        if self.0[0].gap(path).is_some() {
            right.retain(|name, _| left.contains_key(name));
        }
        if self.0[1].gap(path).is_some() {
            left.retain(|name, _| right.contains_key(name));
        }
        values
    }
}

#[derive(Default)]
struct RunMetrics {
    steps: HashMap<Arc<str>, Result<LastValues, LogGap>>,
    read_bytes: u64,
    kept_bytes: u64,
}

impl RunMetrics {
    fn read(
        &mut self,
        access: &dyn RunAccess,
        run: &RecordedRun<'_>,
        run_with_log: &dyn Fn(&str) -> Result<RunId, LogGap>,
    ) -> Result<(), Error> {
        // A result that `--use-cached` has passed on has its log in an earlier run.
        let mut wanted_by_run = SortedMap::<RunId, WantedSteps<'_>>::new();
        for step in run.steps()?.iter() {
            if !step.metadata.metrics.is_partial {
                continue;
            }
            match run_with_log(&step.path) {
                Ok(source) => {
                    let path = format_step_path(run.recorded_path(&step.path));
                    wanted_by_run.entry(source).or_default().insert(path, step);
                }
                Err(gap) => {
                    self.steps.insert(step.path.clone(), Err(gap));
                }
            }
        }

        for (source, wanted) in wanted_by_run {
            let request = v1::GetMetricsRequest {
                run_id: source.to_string(),
                include_empty: true,
                ..Default::default()
            };
            self.read_pages(access.metrics(&request)?, wanted)?;
        }
        Ok(())
    }

    fn read_pages(
        &mut self,
        mut pages: MetricPages,
        mut wanted: WantedSteps<'_>,
    ) -> Result<(), Error> {
        while !wanted.is_empty()
            && !self.is_full()
            && let Some(page) = pages.next()
        {
            for row in page?.attempts {
                if !self.is_full()
                    && let Some(step) = wanted.remove(&row.step)
                {
                    self.add(step, row);
                }
            }
        }

        let gap = if self.is_full() {
            LogGap::TooLarge
        } else {
            LogGap::Missing
        };
        for step in wanted.into_values() {
            self.steps.insert(step.path.clone(), Err(gap));
        }
        Ok(())
    }

    fn add(&mut self, step: &NodeRecord, row: v1::AttemptMetrics) {
        if !has_what_the_summary_lacks(step, &row) {
            self.steps.insert(step.path.clone(), Err(LogGap::Missing));
            return;
        }

        let mut values = LastValues::new();
        for metric in row.metrics {
            // A summary has the canonical form of a value, and a log what the step wrote.
            let text = match Value::parse(&metric.last_json) {
                Ok(value) => describe(value.raw_json()),
                Err(_) => describe(&metric.last_json),
            };
            let bytes = |text: &str| (VALUE_OVERHEAD_BYTES + metric.name.len() + text.len()) as u64;
            let series_bytes = bytes(&metric.last_json).saturating_mul(metric.count);
            self.read_bytes = self.read_bytes.saturating_add(series_bytes);
            self.kept_bytes += bytes(&text);
            values.insert(metric.name, text);
        }
        self.steps.insert(step.path.clone(), Ok(values));
    }

    fn is_full(&self) -> bool {
        self.read_bytes > READ_BYTES_MAX || self.kept_bytes > KEPT_BYTES_MAX
    }

    fn gap(&self, path: &str) -> Option<LogGap> {
        self.steps.get(path)?.as_ref().err().copied()
    }
}

/// Where a log has no metrics, its row merely repeats the summary.
fn has_what_the_summary_lacks(step: &NodeRecord, row: &v1::AttemptMetrics) -> bool {
    if !row.error.is_empty() {
        return false;
    }
    if step.metadata.has_restored_checkpoint() {
        // Earlier attempts need not have had other metrics. The cache does not keep their logs.
        return !step.metadata.is_cache_hit();
    }
    row.metrics.len() > step.metadata.metrics.last_values.len()
}

fn summarized_values(step: &NodeRecord) -> LastValues {
    let values = step.metadata.metrics.last_values.iter();
    values
        .map(|(name, last)| (name.clone(), describe(&last.json)))
        .collect()
}

/// A value that is too long for a report is compared and shown by its hash.
fn describe(json: &str) -> String {
    if json.len() <= VALUE_CHARS_MAX {
        return json.to_owned();
    }
    let size = format_bytes(json.len() as u64);
    format!("{:.12} ({size})", Digest::of(json.as_bytes()))
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::node;
    use dagmar_run_log::NodeStatus;

    use super::*;

    /// The row of a step with one metric, which has `count` values.
    fn row(step: &str, count: u64) -> v1::AttemptMetrics {
        let metric = v1::Metric {
            name: "loss".to_owned(),
            last_json: "1".to_owned(),
            count,
            points: Vec::new(),
        };
        v1::AttemptMetrics {
            step: step.to_owned(),
            metrics: vec![metric],
            ..Default::default()
        }
    }

    /// Why the metrics of the steps `a` and `b` are not known after these rows.
    fn gaps(attempts: Vec<v1::AttemptMetrics>) -> [Option<LogGap>; 2] {
        let steps = ["a", "b"].map(|path| node(path, NodeStatus::Succeeded));
        let wanted = steps.iter().map(|step| (step.path.to_string(), step));
        let page = v1::GetMetricsResponse {
            attempts,
            ..Default::default()
        };
        let mut metrics = RunMetrics::default();
        let pages = Box::new(std::iter::once(Ok(page)));
        metrics.read_pages(pages, wanted.collect()).unwrap();
        ["a", "b"].map(|path| metrics.gap(path))
    }

    #[test]
    fn reading_stops_at_a_limit() {
        assert_eq!(gaps(vec![row("a", 1), row("b", 1)]), [None, None]);
        assert_eq!(
            gaps(vec![row("a", READ_BYTES_MAX), row("b", 1)]),
            [None, Some(LogGap::TooLarge)]
        );
    }

    #[test]
    fn a_log_that_is_damaged_or_adds_nothing_leaves_a_gap() {
        let damaged = v1::AttemptMetrics {
            error: "damaged".to_owned(),
            ..row("a", 1)
        };
        let empty = v1::AttemptMetrics {
            metrics: Vec::new(),
            ..row("b", 1)
        };
        assert_eq!(gaps(vec![damaged, empty]), [Some(LogGap::Missing); 2]);
        assert_eq!(gaps(Vec::new()), [Some(LogGap::Missing); 2]);
    }
}
