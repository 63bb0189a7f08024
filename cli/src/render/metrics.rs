//! The metrics of a run, with one line for each step that tracked any.

use dagmar_common::output::OutputKind;
use dagmar_common::record::{NodeRecord, RunLogEntry};
use dagmar_common::step_metrics;
use dagmar_common::value::Value;

use super::map_items::{Items, RowLimit};
use super::text::{escaped, padded, truncate, width};

/// Steps that are shown; `-o json` has all.
const STEPS_MAX: usize = 50;
/// Longer values are truncated; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 30;

#[derive(Default)]
pub struct Metrics {
    rows: Vec<(String, String)>,
    omitted: usize,
    items: Items,
    limit: RowLimit,
}

impl Metrics {
    pub fn push(&mut self, entry: &RunLogEntry) {
        self.items.push(entry);
        let RunLogEntry::Node(node) = entry else { return };
        let Some(text) = text_of(node) else { return };
        if self.rows.len() == STEPS_MAX || !self.limit.admits(&node.path) {
            self.omitted += 1;
            return;
        }
        self.rows.push((self.items.name(&node.path), text));
    }

    pub fn lines(&self) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let column = self.rows.iter().map(|(step, _)| width(step)).max().unwrap_or(0);
        let rows = self.rows.iter().map(|(step, text)| format!("{}  {text}", padded(step, column)));
        let rest = (self.omitted > 0).then(|| format!("… and {} more steps", self.omitted));
        [String::new(), "METRICS".to_owned()].into_iter().chain(rows).chain(rest).collect()
    }
}

/// `loss=0.25 (of 10)  score=0.9`. A series shows its last value.
fn text_of(node: &NodeRecord) -> Option<String> {
    let metrics = node.outputs.iter().filter_map(|(name, value)| {
        let (last, steps) = last_value(value);
        let series = if steps > 1 { format!(" (of {steps})") } else { String::new() };
        let name = escaped(OutputKind::Metric.name_in(name)?);
        Some(format!("{name}={}{series}", truncate(&escaped(&last), VALUE_WIDTH_MAX)))
    });
    let all: Vec<String> = metrics.collect();
    (!all.is_empty()).then(|| all.join("  "))
}

fn last_value(value: &Value) -> (String, usize) {
    let points = step_metrics::points(value);
    let last = points.iter().max_by_key(|(at, _)| *at);
    match last {
        Some((Some(_), last)) => (Value::from_json(last).unquoted(), points.len()),
        _ => (value.unquoted(), 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_shows_its_last_value() {
        let check = |json: &str, expected: (&str, usize)| {
            let (text, steps) = last_value(&Value::infer(json));
            assert_eq!((text.as_str(), steps), expected, "{json}");
        };
        check(r#"{"0": 0.5, "10": 0.1, "9": 0.2}"#, ("0.1", 3));
        check(r#"{"ham": "x"}"#, (r#"{"ham": "x"}"#, 1));
        check("0.90", ("0.90", 1));
    }
}
