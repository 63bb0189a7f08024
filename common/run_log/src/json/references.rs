//! The key `references` of a JSON run log.
//!
//! It lists each reference, such as `ref:churn@prod`, with the runs from which it took its value.
//! The key is omitted if the run has no references.

use dagmar_types::context::RunContext;
use dagmar_types::step_path::format_step_path;
use serde_json::{Value as Json, json};

/// The references of a run, by their parameters.
pub(super) fn references(context: &RunContext) -> Option<Json> {
    let references = context.references.iter().map(|reference| {
        let targets = reference.targets.iter().map(|target| {
            json!({
                "run_id": target.run_id,
                "generation": target.generation,
                "partition": target.partition,
                "step": format_step_path(&target.step),
            })
        });
        let fields = json!({
            "ref": reference.label(),
            "is_resolved": !context.awaits_references,
            "targets": targets.collect::<Json>(),
        });
        (&reference.parameter, fields)
    });
    (!context.references.is_empty()).then(|| references.collect())
}
