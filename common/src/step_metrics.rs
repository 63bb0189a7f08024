//! Metrics that steps track. They are kept in the run log, and not visible to later steps.

use std::collections::BTreeMap;

use crate::lease::{OutputSource, OutputValue};
use crate::output::OutputKind;
use crate::value::Value;

/// Prefixes of environment variables that are metrics.
const PREFIXES: [&str; 3] = ["MAGNUS_TRACK_", "RUNNABLE_TRACK_", "DAGMAR_TRACK_"];

/// Separates the name of the metric from the step number in such a variable.
const STEP_SEPARATOR: &str = "_STEP_";

/// The values of a metric: with their positions if it is a series, else one.
pub fn points(value: &Value) -> Vec<(Option<i64>, serde_json::Value)> {
    match value.to_json() {
        serde_json::Value::Object(series)
            if !series.is_empty()
                && series.keys().all(|position| position.parse::<i64>().is_ok()) =>
        {
            series.into_iter().map(|(position, value)| (position.parse().ok(), value)).collect()
        }
        value => vec![(None, value)],
    }
}

/// True for a variable that a task sets to track a metric.
pub fn is_variable(variable: &str) -> bool {
    PREFIXES.iter().any(|prefix| variable.starts_with(prefix))
}

/// A metric as an output.
pub fn output(name: &str, value: Value) -> OutputValue {
    let key = OutputKind::Metric.key(name);
    OutputValue { key, value, source: OutputSource::Variable }
}

/// Metrics from environment variables: `MAGNUS_TRACK_loss`, or `MAGNUS_TRACK_loss_STEP_3`.
#[derive(Debug, Default)]
pub struct TrackedMetrics(BTreeMap<String, BTreeMap<u32, Value>>);

impl TrackedMetrics {
    /// Adds a variable; false if it is not a metric.
    pub fn add(&mut self, variable: &str, text: &str) -> bool {
        let mut names = PREFIXES.iter().filter_map(|prefix| variable.strip_prefix(prefix));
        let Some(name) = names.next().filter(|name| !name.is_empty()) else { return false };
        let (name, step) = match name.rsplit_once(STEP_SEPARATOR) {
            Some((name, step)) if step.parse::<u32>().is_ok() => (name, step.parse().unwrap_or(0)),
            _ => (name, 0),
        };
        let steps = self.0.entry(name.to_lowercase()).or_default();
        steps.insert(step, Value::infer(text));
        true
    }

    /// The metrics as outputs. One with several steps is an object from step to value.
    pub fn outputs(self) -> impl Iterator<Item = OutputValue> {
        self.0.into_iter().map(|(name, steps)| match steps.get(&0) {
            Some(value) if steps.len() == 1 => output(&name, value.clone()),
            _ => {
                let steps =
                    steps.iter().map(|(step, value)| format!("\"{step}\": {}", value.raw_json()));
                let steps = steps.collect::<Vec<_>>().join(", ");
                output(&name, Value::from_raw_json(format!("{{{steps}}}")))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameter;

    #[test]
    fn variables_with_step_numbers_form_one_series() {
        let mut tracked = TrackedMetrics::default();
        for (variable, text) in [
            ("MAGNUS_TRACK_spam", "hello"),
            ("MAGNUS_TRACK_spam_STEP_10", "hey"),
            ("DAGMAR_TRACK_Answer", "42.0"),
            ("DAGMAR_TRACK_a_STEP_b", "1"),
            ("RUNNABLE_TRACK_late_STEP_2", "[1,2]"),
        ] {
            assert!(is_variable(variable) && tracked.add(variable, text), "{variable}");
        }
        assert!(!tracked.add("MAGNUS_PRM_x", "1") && !tracked.add("MAGNUS_TRACK_", "1"));
        let outputs: Vec<_> = tracked.outputs().collect();
        assert!(outputs.iter().all(|output| !parameter::is_name(&output.key)));
        let found: Vec<_> = outputs
            .iter()
            .map(|output| {
                (OutputKind::Metric.name_in(&output.key).unwrap(), output.value.raw_json())
            })
            .collect();
        let expected = [
            ("a_step_b", "1"),
            ("answer", "42.0"),
            ("late", "{\"2\": [1, 2]}"),
            ("spam", "{\"0\": \"hello\", \"10\": \"hey\"}"),
        ];
        assert_eq!(found, expected);
        assert_eq!(OutputKind::Metric.name_in("spam"), None);
    }
}
