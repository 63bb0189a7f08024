//! Reads all values of the metrics of a step, from the logs of its attempts.
//!
//! Here the `step` of a value is its position in a series, such as a training epoch, and not a step
//! of the pipeline.

mod continuation;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::log_text::{LogStream, LogText};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::step_metrics::{MetricRecord, MetricSummary, entry};
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use self::continuation::{RedoneSteps, continued_attempts};
use crate::{AttemptRecord, AttemptStatus, NodeRecord, NodeStatus};

/// One value of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricValue<'a> {
    pub name: &'a str,
    pub json: &'a str,
    pub step: Option<i64>,
    pub time: WallTime,
    /// The number of earlier values with this name.
    pub index: u64,
}

impl MetricValue<'_> {
    /// The step, or else the index.
    pub fn position(&self) -> i64 {
        self.step.unwrap_or(self.index as i64)
    }
}

/// Passes all texts in the log of an attempt to a visitor.
pub type ReadAttemptLog<'a> =
    dyn Fn(&AttemptRecord, &mut dyn FnMut(LogText<&[u8]>)) -> Result<(), Error> + 'a;

/// Where the metrics of one attempt are.
#[derive(Clone, Debug)]
pub struct MetricSource<'a> {
    /// None for a result that was taken from another run.
    pub attempt: Option<&'a AttemptRecord>,
    /// The attempts before it, whose series it continues if it has restored their checkpoint.
    earlier: &'a [AttemptRecord],
    /// None if only the log has the metrics. The run log keeps the outputs of the attempt that
    /// decided the step, and of no other.
    pub summary: Option<MetricSummary>,
}

impl<'a> MetricSource<'a> {
    /// The attempts of a step, oldest first.
    pub fn all_of(node: &'a NodeRecord) -> Vec<Self> {
        let mut sources: Vec<Self> = node
            .attempts
            .iter()
            .enumerate()
            .map(|(index, attempt)| MetricSource {
                attempt: Some(attempt),
                earlier: &node.attempts[..index],
                summary: None,
            })
            .collect();
        let summary = node.metadata.metrics.clone();
        let last_status = node.attempts.last().map(|last| last.status);
        let is_summary_of_last_attempt = match (node.status, last_status) {
            (NodeStatus::Succeeded, Some(AttemptStatus::Succeeded)) => true,
            // Some failures discard all outputs, so with an empty summary the log must be read.
            (NodeStatus::Failed, Some(AttemptStatus::Failed)) => !summary.is_empty(),
            _ => false,
        };

        if is_summary_of_last_attempt && let Some(last) = sources.last_mut() {
            last.summary = Some(summary);
        } else if node.status == NodeStatus::Succeeded {
            // No attempt produced this result, so its summary gets a source of its own.
            sources.push(MetricSource {
                attempt: None,
                earlier: &[],
                summary: Some(summary),
            });
        }
        sources
    }

    /// The earlier attempts whose work this one has continued from a checkpoint.
    pub fn continued(&self, read_log: &ReadAttemptLog<'_>) -> Vec<&'a AttemptRecord> {
        let Some(attempt) = self.attempt else {
            return Vec::new();
        };
        let parts = continued_attempts(attempt, self.earlier, read_log);
        parts.into_iter().map(|part| part.attempt).collect()
    }

    /// Only what the attempt itself has recorded, for a reader that lists every attempt.
    pub fn alone(self) -> Self {
        MetricSource {
            earlier: &[],
            ..self
        }
    }

    /// Visits all values in the order in which they were recorded. Where the log lacks a metric, or
    /// cannot be read, the value in the summary is visited instead.
    pub fn for_each_value(
        &self,
        read_log: &ReadAttemptLog<'_>,
        visit: &mut dyn FnMut(MetricValue<'_>),
    ) -> Result<(), Error> {
        if self.summary.as_ref().is_some_and(MetricSummary::is_empty) {
            return Ok(());
        }
        let mut counts = SortedMap::<String, u64>::new();
        let mut read_result = Ok(());
        if let Some(attempt) = self.attempt {
            for part in continued_attempts(attempt, self.earlier, read_log) {
                // The log of an earlier attempt can be lost with its worker. That leaves a gap in
                // the series, and is not an error.
                let _ =
                    visit_logged_values(part.attempt, &part.redone, read_log, &mut counts, visit);
            }
            read_result = visit_logged_values(
                attempt,
                &RedoneSteps::default(),
                read_log,
                &mut counts,
                visit,
            );
        }

        let time = self.attempt.map_or(WallTime(0), |attempt| {
            attempt.started_at.plus(attempt.duration)
        });
        for (name, last) in self.summary.iter().flat_map(|summary| &summary.last_values) {
            if !counts.contains_key(name) {
                let index = last.count.saturating_sub(1);
                visit(MetricValue {
                    name,
                    json: &last.json,
                    step: None,
                    time,
                    index,
                });
            }
        }
        read_result
    }
}

/// Visits the points of the curves of CPU and memory in the log of an attempt.
pub fn for_each_usage_value(
    attempt: &AttemptRecord,
    read_log: &ReadAttemptLog<'_>,
    visit: &mut dyn FnMut(MetricValue<'_>),
) -> Result<(), Error> {
    let redone = RedoneSteps::default();
    let mut counts = SortedMap::new();
    for_each_line(attempt, LogStream::Usage, read_log, &mut |line| {
        visit_line(line, &redone, &mut counts, visit);
    })
}

/// Visits the values in the log of an attempt, and counts them by name in `counts`. Leaves out the
/// steps that later attempts have `redone`.
fn visit_logged_values(
    attempt: &AttemptRecord,
    redone: &RedoneSteps,
    read_log: &ReadAttemptLog<'_>,
    counts: &mut SortedMap<String, u64>,
    visit: &mut dyn FnMut(MetricValue<'_>),
) -> Result<(), Error> {
    for_each_line(attempt, LogStream::Metrics, read_log, &mut |line| {
        visit_line(line, redone, counts, visit);
    })
}

fn visit_line(
    line: &str,
    redone: &RedoneSteps,
    counts: &mut SortedMap<String, u64>,
    visit: &mut dyn FnMut(MetricValue<'_>),
) {
    let Some(record) = MetricRecord::parse(line) else {
        return;
    };
    for (name, json) in &record.values {
        if redone.covers(name, record.step) {
            continue;
        }
        let count = entry(counts, name);
        visit(MetricValue {
            name,
            json,
            step: record.step,
            time: record.time,
            index: *count,
        });
        *count += 1;
    }
}

/// Visits the lines of one stream in the log of an attempt.
fn for_each_line(
    attempt: &AttemptRecord,
    stream: LogStream,
    read_log: &ReadAttemptLog<'_>,
    visit: &mut dyn FnMut(&str),
) -> Result<(), Error> {
    // A line can span several texts, so its start waits here for its end.
    let mut pending = Vec::new();
    read_log(attempt, &mut |text| {
        if text.stream != stream {
            return;
        }
        pending.extend_from_slice(text.bytes);
        let Some(end) = text.bytes.iter().rposition(|byte| *byte == b'\n') else {
            return;
        };

        let complete = pending.len() - text.bytes.len() + end + 1;
        for line in String::from_utf8_lossy(&pending[..complete]).lines() {
            visit(line);
        }
        pending.drain(..complete);
    })
}

/// Completes the metrics of a step for `user_defined_metrics` in the JSON run log: adds those that
/// did not fit into the outcome, and turns a tracked series into an object from step to value.
/// `read` visits the values of the last attempt, and is called only if they are needed.
pub fn expand_metrics(
    metadata: &mut StepMetadata,
    read: impl FnOnce(&mut dyn FnMut(MetricValue<'_>)),
) {
    let summary = &metadata.metrics;
    if !summary.is_partial && !summary.last_values.values().any(|last| last.is_tracked) {
        return;
    }
    let mut missing = SortedMap::<String, String>::new();
    let mut series = SortedMap::<String, SortedMap<i64, String>>::new();
    read(&mut |value| match summary.last_values.get(value.name) {
        None => value.json.clone_into(entry(&mut missing, value.name)),
        Some(last) if last.is_tracked => {
            entry(&mut series, value.name).insert(value.step.unwrap_or(0), value.json.to_owned());
        }
        Some(_) => {}
    });

    let objects = series
        .into_iter()
        .filter_map(|(name, steps)| Some((name, series_to_json(&steps)?)));
    for (name, json) in missing.into_iter().chain(objects) {
        if let Ok(value) = Value::parse(&json) {
            let last = entry(&mut metadata.metrics.last_values, &name);
            last.json = value.raw_json().to_owned();
            last.count = last.count.max(1);
        }
    }
}

/// Formats a series as `{"0": 0.9, "1": 0.7}`. Returns None if it has only step 0, as when the log
/// is gone. The metric then stays a plain value.
fn series_to_json(steps: &SortedMap<i64, String>) -> Option<String> {
    if steps.keys().all(|step| *step == 0) {
        return None;
    }
    let fields: Vec<String> = steps
        .iter()
        .map(|(step, json)| format!("\"{step}\": {json}"))
        .collect();
    Some(format!("{{{}}}", fields.join(", ")))
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::LogIndex;
    use dagmar_types::limits::METRIC_SUMMARY_BYTES_MAX;
    use dagmar_types::time::Span;

    use super::*;

    fn summary_of(lines: &[impl AsRef<str>]) -> MetricSummary {
        let mut summary = MetricSummary::default();
        for line in lines.iter() {
            summary.add(&MetricRecord::parse(line.as_ref()).unwrap());
        }
        summary.bounded()
    }

    fn attempt() -> AttemptRecord {
        AttemptRecord {
            number: 1,
            status: AttemptStatus::Succeeded,
            reason: None,
            started_at: WallTime(10),
            duration: Span(5),
            worker: "w".into(),
            log: None,
            last_lines: "".into(),
            usage: None,
            parameters: Vec::new(),
            artifacts: Vec::new(),
            grant_index: LogIndex(1),
            record_index: LogIndex(2),
            ranks: Vec::new(),
        }
    }

    /// Visits the values in a log that arrives in pieces of three bytes, between other output.
    fn read(log: &str, summary: &MetricSummary, visit: &mut dyn FnMut(MetricValue<'_>)) {
        let attempt = attempt();
        let summary = Some(summary.clone());
        let read_log = |_: &AttemptRecord, visit: &mut dyn FnMut(LogText<&[u8]>)| {
            for bytes in log.as_bytes().chunks(3) {
                let text = LogText {
                    stream: LogStream::Metrics,
                    at: None,
                    omitted_bytes: 0,
                    bytes,
                };
                visit(text);
                visit(LogText {
                    stream: LogStream::Stdout,
                    bytes: b"noise\n",
                    ..text
                });
            }
            Ok(())
        };

        MetricSource {
            attempt: Some(&attempt),
            earlier: &[],
            summary,
        }
        .for_each_value(&read_log, visit)
        .unwrap();
    }

    #[test]
    fn values_come_from_the_log_and_else_from_the_summary() {
        let summary = summary_of(&["log\t1\t7\té\t1", "log\t2\t\té\t2\tgone\t3"]);
        let mut found = Vec::new();
        read(
            "log\t1\t7\té\t1\nlog\t2\t\té\t2\nlog\t3\t\ttorn\t1",
            &summary,
            &mut |point| {
                found.push(format!(
                    "{}={} at {}, {}",
                    point.name,
                    point.json,
                    point.position(),
                    point.time.0
                ));
            },
        );
        assert_eq!(found, ["é=1 at 7, 1", "é=2 at 1, 2", "gone=3 at 0, 15"]);
    }

    #[test]
    fn the_run_log_has_tracked_series_and_large_values() {
        let large = format!("\"{}\"", "x".repeat(METRIC_SUMMARY_BYTES_MAX));
        let log = format!(
            "track\t1\t\tspam\t1\ntrack\t1\t10\tspam\t2\nlog\t1\t1\tloss\t3\n\
             log\t1\t2\tloss\t4\ntrack\t1\t\tlarge\t{large}\n"
        );
        let recorded = summary_of(&log.lines().collect::<Vec<_>>());
        let expand = |log: &str| {
            let mut metadata = StepMetadata::default();
            metadata.metrics = recorded.clone();
            expand_metrics(&mut metadata, |visit| read(log, &recorded, visit));
            Vec::from_iter(
                metadata
                    .metrics
                    .last_values
                    .values()
                    .map(|last| last.json.clone()),
            )
        };
        assert_eq!(expand(&log), [&large, "4", "{\"0\": 1, \"10\": 2}"]);
        assert_eq!(expand(""), ["4", "2"]);
    }
}
