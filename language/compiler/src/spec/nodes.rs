//! The key `nodes`, which runs a step on several workers at once, and the keys that it excludes.

use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::limits::NODES_MAX;

use super::field_reader::Fields;
use crate::diagnostic::{DiagnosticCode, Report};

/// Reads `nodes`. Call it when the rest of the task has been read.
pub(super) fn apply(fields: &Fields<'_>, task: &mut Task, report: &mut Report<'_>) {
    let Some(field) = fields.get("nodes") else {
        return;
    };
    let nodes = field.unsigned(1, NODES_MAX.into(), report);
    task.placement.nodes = nodes.map(|nodes| nodes as u32);

    if let Some(Conflict { key, reason }) = find_conflict(fields, task) {
        let message = format!("`nodes` cannot be combined with `{key}`");
        report
            .error(DiagnosticCode::SynonymousKeys, field.key.span, message)
            .help(format!("{reason}; remove one of the two"));
    }
    // If the step only inherits `cache` or `trace` from the pipeline, we turn it off without an
    // error.
    task.cache = None;
    task.trace = false;
}

/// A key of the step that cannot be combined with `nodes`.
struct Conflict {
    key: &'static str,
    reason: &'static str,
}

fn find_conflict(fields: &Fields<'_>, task: &Task) -> Option<Conflict> {
    const OWN_PROCESS: &str = "each rank needs a new process of its own";
    const UNOBSERVED: &str = "no worker sees all that the ranks read";

    let is_set = |key| fields.get(key).is_some();
    let conflict = |key, reason| Some(Conflict { key, reason });
    if is_set("concurrency") {
        conflict("concurrency", OWN_PROCESS)
    } else if task.resident_function().is_some() {
        conflict("reuse", OWN_PROCESS)
    } else if is_set("cache") && task.cache.is_some() {
        conflict("cache", UNOBSERVED)
    } else if is_set("trace") && task.trace {
        conflict("trace", UNOBSERVED)
    } else if matches!(task.function, Function::Process(TaskCommand::Notebook(_))) {
        conflict(
            "command_type: notebook",
            "all ranks would write the same notebook",
        )
    } else {
        None
    }
}
