//! The metrics of attempts.
//!
//! Every value is in the attempt's log, in the stream `LogStream::Metrics`. The outcome has only
//! a [`MetricSummary`].
//!
//! Here the `step` of a value is its position in a series, such as a training epoch, and not a step
//! of the pipeline.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use bincode::{Decode, Encode};
use serde_json::{Value as Json, json};

use crate::collections::SortedMap;
use crate::ids::Fence;
use crate::limits::{METRIC_NAME_BYTES_MAX, METRIC_SUMMARY_BYTES_MAX};
use crate::time::WallTime;
use crate::value::Value;

/// Prefixes of environment variables that are metrics.
const PREFIXES: [&str; 3] = ["MAGNUS_TRACK_", "RUNNABLE_TRACK_", "DAGMAR_TRACK_"];

/// Separates the name of the metric from the step number in such a variable.
const STEP_SEPARATOR: &str = "_STEP_";

/// The start of a [`continuation_line`].
pub const CONTINUATION_PREFIX: &str = "continues\t";

/// The times that RFC 3339 can express, from 1970 on.
const TIMES: Range<i64> = 0..253_402_300_800_000_000;

/// A larger value is left out of a summary, so that it does not displace the others.
const SUMMARY_VALUE_BYTES_MAX: usize = METRIC_SUMMARY_BYTES_MAX / 8;
/// What a metric adds to a summary besides its name and value.
const SUMMARY_ENTRY_BYTES: usize = 32;

/// The values that were recorded together. Its text is one line with tabs between the fields: `log`
/// or `track`, the time in microseconds, the step or nothing, and the name and JSON of each value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricRecord<'a> {
    /// Whether it was recorded in the way of Magnus or runnable, such as by a `*_TRACK_*` variable.
    /// As in those tools, the JSON run log then shows the whole series instead of the last value.
    pub is_tracked: bool,
    pub time: WallTime,
    pub step: Option<i64>,
    /// The name and the JSON text of each value.
    pub values: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> MetricRecord<'a> {
    /// Parses and validates a line without its end.
    pub fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split('\t');
        let is_tracked = match fields.next()? {
            "log" => false,
            "track" => true,
            _ => return None,
        };

        let time = WallTime(fields.next()?.parse().ok()?);
        if !TIMES.contains(&time.0) {
            return None;
        }
        let step = match fields.next()? {
            "" => None,
            step => Some(step.parse().ok()?),
        };
        let mut values = Vec::new();
        while let Some(name) = fields.next() {
            let json = fields.next()?;
            if !is_name(name) || !Value::is_valid(json) {
                return None;
            }
            values.push((name.into(), json.into()));
        }

        Some(MetricRecord {
            is_tracked,
            time,
            step,
            values,
        })
    }

    /// A record of a `*_TRACK_*` variable, or of a return value with `kind: metric`.
    pub fn tracked(name: String, step: Option<i64>, value: &Value, time: WallTime) -> Self {
        let values = vec![(name.into(), value.raw_json().to_owned().into())];
        MetricRecord {
            is_tracked: true,
            time,
            step,
            values,
        }
    }

    /// Parses `MAGNUS_TRACK_loss` or `MAGNUS_TRACK_loss_STEP_3`. None for any other variable.
    pub fn from_variable(variable: &str, text: &str, time: WallTime) -> Option<Self> {
        let whole = PREFIXES
            .iter()
            .find_map(|prefix| variable.strip_prefix(prefix))?;
        let (name, step) = if let Some((name, suffix)) = whole.rsplit_once(STEP_SEPARATOR)
            && let Ok(step) = suffix.parse::<u32>()
        {
            (name, Some(step.into()))
        } else {
            (whole, None)
        };
        is_name(name).then(|| Self::tracked(name.to_lowercase(), step, &Value::infer(text), time))
    }
}

impl fmt::Display for MetricRecord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}\t{}\t",
            if self.is_tracked { "track" } else { "log" },
            self.time.0
        )?;
        if let Some(step) = self.step {
            write!(f, "{step}")?;
        }
        for (name, json) in &self.values {
            write!(f, "\t{name}\t{json}")?;
        }
        Ok(())
    }
}

/// The line with which an attempt starts its metrics if it continues a series. `origin` is the
/// fence of the attempt that began the series.
pub fn continuation_line(origin: Fence) -> String {
    format!("{CONTINUATION_PREFIX}{origin}\n")
}

pub fn is_name(name: &str) -> bool {
    (1..=METRIC_NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// True for a variable that a task sets to track a metric.
pub fn is_variable(variable: &str) -> bool {
    PREFIXES.iter().any(|prefix| variable.starts_with(prefix))
}

/// The number that the JSON of a metric stands for. NaN and the infinities are strings.
pub fn number(json: &str) -> Option<f64> {
    match json {
        "\"NaN\"" => Some(f64::NAN),
        "\"Infinity\"" => Some(f64::INFINITY),
        "\"-Infinity\"" => Some(f64::NEG_INFINITY),
        json => json.parse().ok(),
    }
}

/// The inverse of [`number`].
pub fn number_to_json(number: f64) -> Json {
    match number {
        f64::INFINITY => json!("Infinity"),
        f64::NEG_INFINITY => json!("-Infinity"),
        _ if number.is_nan() => json!("NaN"),
        _ => json!(number),
    }
}

/// The last value of each metric of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MetricSummary {
    pub last_values: SortedMap<String, LastValue>,
    /// Whether metrics are missing, because they did not fit into the outcome, or because the
    /// attempt continues earlier ones.
    pub is_partial: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LastValue {
    pub json: String,
    /// The length of the series.
    pub count: u64,
    /// Whether the JSON run log shows the series as an object from step to value.
    pub is_tracked: bool,
}

impl MetricSummary {
    pub fn add(&mut self, record: &MetricRecord<'_>) {
        for (name, json) in &record.values {
            let last = entry(&mut self.last_values, name);
            json.as_ref().clone_into(&mut last.json);
            last.count += 1;
            // A metric with nothing but step 0 is shown as a plain value, not as a series.
            last.is_tracked |= record.is_tracked && record.step.is_some_and(|step| step != 0);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.last_values.is_empty() && !self.is_partial
    }

    /// The summary for an outcome: only valid JSON, and about [`METRIC_SUMMARY_BYTES_MAX`] at most.
    #[must_use]
    pub fn bounded(&self) -> MetricSummary {
        let mut last_values = SortedMap::new();
        let mut budget = METRIC_SUMMARY_BYTES_MAX;
        for (name, last) in &self.last_values {
            let Ok(value) = Value::parse(&last.json) else {
                continue;
            };
            let json = value.raw_json().to_owned();
            let bytes = SUMMARY_ENTRY_BYTES + name.len() + json.len();
            if json.len() <= SUMMARY_VALUE_BYTES_MAX && bytes <= budget {
                budget -= bytes;
                last_values.insert(name.clone(), LastValue { json, ..*last });
            }
        }
        MetricSummary {
            is_partial: self.is_partial || last_values.len() < self.last_values.len(),
            last_values,
        }
    }
}

/// Like [`SortedMap::entry`], but copies the name only if it is new.
pub fn entry<'m, T: Default>(map: &'m mut SortedMap<String, T>, name: &str) -> &'m mut T {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), T::default());
    }
    map.get_mut(name).expect("the name was just inserted")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary_of(lines: &[impl AsRef<str>]) -> MetricSummary {
        let mut summary = MetricSummary::default();
        for line in lines.iter() {
            summary.add(&MetricRecord::parse(line.as_ref()).unwrap());
        }
        summary.bounded()
    }

    #[test]
    fn records_are_validated() {
        for line in [
            "log\t5\t\tval/Loss\t1e-05\tnote\t\"NaN\"",
            "track\t5\t-3\ta b\t[1, 2]",
        ] {
            assert_eq!(MetricRecord::parse(line).unwrap().to_string(), line);
        }

        let invalid = [
            "other\t5\t\ta\t1",
            "log\t-5\t\ta\t1",
            "log\t5\tx\ta\t1",
            "log\t5\t\ta",
        ];
        for line in invalid
            .into_iter()
            .chain(["log\t5\t\t\t1", "log\t5\t\ta\tnan", ""])
        {
            assert_eq!(MetricRecord::parse(line), None, "{line}");
        }
    }

    #[test]
    fn variables_name_a_metric_and_its_step() {
        let parse = |variable| {
            MetricRecord::from_variable(variable, "hey", WallTime(1))
                .map(|record| record.to_string())
        };
        assert_eq!(
            parse("MAGNUS_TRACK_Spam_STEP_10").unwrap(),
            "track\t1\t10\tspam\t\"hey\""
        );
        assert_eq!(
            parse("DAGMAR_TRACK_a_STEP_b").unwrap(),
            "track\t1\t\ta_step_b\t\"hey\""
        );
        assert_eq!(
            (parse("MAGNUS_PRM_x"), parse("MAGNUS_TRACK_")),
            (None, None)
        );
    }

    #[test]
    fn a_summary_is_bounded_and_says_when_it_is_incomplete() {
        let summary = summary_of(&["log\t1\t\ta\t1\tb\t2", "log\t2\t\ta\t3"]);
        let last = LastValue {
            json: "3".into(),
            count: 2,
            is_tracked: false,
        };
        assert_eq!(
            (&summary.last_values["a"], summary.is_partial),
            (&last, false)
        );

        let many: Vec<String> = (0..5_000)
            .map(|name| format!("log\t1\t\tm{name}\t1"))
            .collect();
        let summary = summary_of(&many);
        let bytes = summary
            .last_values
            .iter()
            .map(|(name, last)| SUMMARY_ENTRY_BYTES + name.len() + last.json.len());
        assert!(bytes.sum::<usize>() <= METRIC_SUMMARY_BYTES_MAX);
        assert!(summary.is_partial);
    }
}
