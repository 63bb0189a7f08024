//! The key `concurrency`, with which one process runs many attempts of an async function at once,
//! and the keys that it excludes.
//!
//! Those attempts, usually the items of a map, share the process and its working directory. So they
//! cannot have any option that needs one attempt to be isolated from the others.

use dagmar_types::graph::{Function, ProcessReuse, Task, TaskCommand};
use dagmar_types::limits::CONCURRENCY_MAX;

use super::field_reader::Fields;
use crate::diagnostic::{DiagnosticCode, Report};

/// Reads `concurrency`, which implies `reuse`. Call it when the rest of the task has been read.
pub(super) fn apply(fields: &Fields<'_>, task: &mut Task, report: &mut Report<'_>) {
    let Some(field) = fields.get("concurrency") else {
        return;
    };
    let conflict = find_conflict(fields, task);

    let Function::Process(TaskCommand::Python(function)) = &mut task.function else {
        let message = "`concurrency` applies only to async Python functions";
        let help = "to limit how many steps run at once, write `max_parallel: 4` on their map, or \
                    `pool: warehouse` for a limit across all runs";
        report
            .error(DiagnosticCode::SynonymousKeys, field.key.span, message)
            .help(help);
        return;
    };
    if let Some(Conflict { key, help }) = conflict {
        let message = format!("`concurrency` cannot be combined with `{key}`");
        report
            .error(DiagnosticCode::SynonymousKeys, field.key.span, message)
            .help(help);
        return;
    }

    let limit = field.unsigned(1, CONCURRENCY_MAX.into(), report);
    function.concurrency = limit.map(|limit| limit as u32);
    function.reuse = ProcessReuse::Always;
}

/// A key of the step that cannot be combined with `concurrency`.
struct Conflict {
    key: &'static str,
    help: &'static str,
}

fn find_conflict(fields: &Fields<'_>, task: &Task) -> Option<Conflict> {
    let conflict = |key, help| Some(Conflict { key, help });
    // `mutex` implies `exclusive`, so it comes first to name the key that the user wrote.
    if task.mutex.is_some() {
        conflict(
            "mutex",
            "a mutex lets only one item run; use a `pool` instead",
        )
    } else if task.guarantees.at_most_once {
        conflict(
            "idempotent: false",
            "an item runs again if another one ends their process; remove one of the two",
        )
    } else if task.guarantees.exclusive {
        conflict(
            "exclusive",
            "an exclusive attempt needs a process of its own; remove one of the two",
        )
    } else if !task.catalog.is_empty() {
        conflict(
            "catalog",
            "the items share a working directory; take files as arguments, write them to \
             `dg.scratch()`, and return them as `dg.File`",
        )
    } else if fields.get("reuse").is_some() && task.resident_function().is_none() {
        conflict("reuse: false", "the items share a process; remove `reuse`")
    } else {
        None
    }
}
