//! The metrics in `dagmar show`, with one line for each step or item that has any.
//!
//! The run log has the last values of a finished attempt. Those of a running, cancelled or lost
//! attempt are only in its log, which the caller fetches if [`Metrics::needs_logs`] says so.

use std::sync::Arc;

use dagmar_proto::v1;
use dagmar_run_log::{AttemptStatus, RunLogEntry};
use dagmar_types::step_path::format_step_path;
use dagmar_types::value::Value;

use super::map_items::{Items, RowLimit};
use super::text::{escaped, padded, truncate, width};

/// Steps that are shown; `dagmar metrics` has all.
const STEPS_MAX: usize = 50;
/// Longer values are truncated; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 30;
/// The significant digits of a fraction.
const DIGITS: usize = 6;

#[derive(Default)]
pub struct Metrics {
    rows: Vec<Row>,
    unsummarized: Vec<UnsummarizedStep>,
    omitted: usize,
    items: Items,
    limit: RowLimit,
}

struct Row {
    name: String,
    values: String,
}

/// A step whose metrics, if it has any, are only in its log.
struct UnsummarizedStep {
    path: Arc<str>,
    name: String,
}

impl Metrics {
    pub fn push(&mut self, entry: &RunLogEntry) {
        self.items.push(entry);
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        let metrics = &node.metadata.metrics.last_values;
        let is_partial = node.metadata.metrics.is_partial;
        if !metrics.is_empty() {
            let mut values: Vec<_> = metrics
                .iter()
                .map(|(name, last)| describe(name, &last.json, last.count))
                .collect();
            if is_partial {
                values.push("…".to_owned());
            }
            self.add(&node.path, self.items.name(&node.path), values.join("  "));
            return;
        }

        let has_no_outcome = node.attempts.last().is_some_and(|last| {
            last.log.is_some()
                && !matches!(
                    last.status,
                    AttemptStatus::Succeeded | AttemptStatus::Failed
                )
        });
        if (has_no_outcome || is_partial) && self.unsummarized.len() < STEPS_MAX {
            self.unsummarized.push(UnsummarizedStep {
                path: node.path.clone(),
                name: self.items.name(&node.path),
            });
        }
    }

    /// Whether [`Self::add_from_logs`] may add anything, such as the metrics of running steps.
    pub fn needs_logs(&self) -> bool {
        !self.unsummarized.is_empty()
    }

    pub fn add_from_logs(&mut self, attempts: &[v1::AttemptMetrics]) {
        for UnsummarizedStep { path, name } in std::mem::take(&mut self.unsummarized) {
            let step = format_step_path(&path);
            let Some(attempt) = attempts.iter().find(|attempt| attempt.step == step) else {
                continue;
            };
            let values = attempt
                .metrics
                .iter()
                .map(|metric| describe(&metric.name, &metric.last_json, metric.count));
            if !attempt.metrics.is_empty() {
                self.add(&path, name, values.collect::<Vec<_>>().join("  "));
            }
        }
    }

    fn add(&mut self, path: &str, name: String, values: String) {
        if self.rows.len() == STEPS_MAX || !self.limit.try_add(path) {
            self.omitted += 1;
        } else {
            self.rows.push(Row { name, values });
        }
    }

    pub fn lines(&self) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let name_width = self
            .rows
            .iter()
            .map(|row| width(&row.name))
            .max()
            .unwrap_or(0);
        let mut lines = vec![String::new(), "METRICS".to_owned()];
        for Row { name, values } in &self.rows {
            lines.push(format!("{}  {values}", padded(name, name_width)));
        }
        if self.omitted > 0 {
            lines.push(format!(
                "… and {} more steps; `dagmar metrics` lists all",
                self.omitted
            ));
        }
        lines
    }
}

/// `loss=0.25 (of 10)`: the last value, and the length of the series.
fn describe(name: &str, json: &str, count: u64) -> String {
    let series = if count > 1 {
        format!(" (of {count})")
    } else {
        String::new()
    };
    format!(
        "{}={}{series}",
        escaped(name),
        truncate(&format_value(json), VALUE_WIDTH_MAX)
    )
}

/// A value for a terminal: text without quotes, and a long fraction rounded.
pub fn format_value(json: &str) -> String {
    let is_long_fraction = json.contains('.') && json.len() > "0.".len() + DIGITS;
    // Scientific notation rounds to significant digits, and parsing it again drops trailing zeros.
    let rounded = match json.parse::<f64>() {
        Ok(number) if is_long_fraction => format!("{number:.*e}", DIGITS - 1).parse::<f64>().ok(),
        _ => None,
    };
    match rounded {
        Some(rounded) if (1e-4..1e9).contains(&rounded.abs()) => rounded.to_string(),
        Some(rounded) => format!("{rounded:e}"),
        None => escaped(&Value::from_raw_json(json).unquoted()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_fractions_are_rounded() {
        let values = [
            "0.90",
            "0.30000000000000004",
            "1.23456789e-7",
            "123456789012",
            "\"a.b\\n\"",
        ];
        assert_eq!(
            values.map(format_value),
            ["0.90", "0.3", "1.23457e-7", "123456789012", "a.b\\n"]
        );
    }
}
