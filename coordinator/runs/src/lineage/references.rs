//! Lets the lineage search follow a value from one run into another.
//!
//! For a reference, this module tells which of the other run's returned values the parameter has
//! received. Files need no such link, because the search follows them by their content.

use dagmar_run_log::RunRecord;
use dagmar_types::context::ReferenceTarget;
use dagmar_types::reference::ResultReference;
use dagmar_types::value::Value;

/// The part of one run's results that a parameter has got.
pub(super) struct ReferencedResult {
    pub(crate) target: ReferenceTarget,
    output: Option<String>,
}

impl ReferencedResult {
    /// Returns one entry for each target, or none if the parameter is not a reference.
    pub fn of_parameter(record: &RunRecord, parameter: &str) -> Vec<ReferencedResult> {
        let Some(reference) = record.context.reference_in(parameter) else {
            return Vec::new();
        };
        let definition = ResultReference::from_value(&Value::infer(&reference.definition));
        let output = definition.ok().and_then(|definition| definition.output);
        let targets = reference.targets.iter().cloned();
        targets
            .map(|target| ReferencedResult {
                target,
                output: output.clone(),
            })
            .collect()
    }

    /// Whether it includes a value that a step of the target has returned. `result` is the `result`
    /// of the target's pipeline.
    pub fn includes(&self, step_path: &str, name: &str, result: Option<&Value>) -> bool {
        let is_whole_run = self.target.step.is_empty();
        // Only the steps at the top level give their values to the run.
        let has_step = if is_whole_run {
            !step_path.contains('.')
        } else {
            self.target.step == step_path
        };
        let has_name = match (&self.output, result) {
            (Some(output), _) => output == name,
            // A result is an expression in JSON, which has the names of its values as strings.
            (None, Some(result)) if is_whole_run => {
                result.raw_json().contains(Value::text(name).raw_json())
            }
            (None, _) => true,
        };
        has_step && has_name
    }
}
