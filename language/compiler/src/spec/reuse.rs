//! The key `reuse`: which steps a resident process can serve.
//!
//! A resident process is a Python interpreter that stays alive between attempts, so that they share
//! expensive setup such as loading a model.

use dagmar_types::graph::Task;

use super::field_reader::Fields;
use crate::diagnostic::{DiagnosticCode, Report};

/// Checks a task that has `reuse: true`.
pub(super) fn check(task: &Task, fields: &Fields<'_>, report: &mut Report<'_>) {
    let Some(reuse) = fields.get("reuse") else {
        return;
    };
    if task.resident_function().is_none() {
        let message = "`reuse` applies only to Python functions";
        let help = "remove `reuse`, or move the code into a function with `command_type: python`";
        report
            .error(DiagnosticCode::SynonymousKeys, reuse.key.span, message)
            .help(help);
        return;
    }

    // `mutex` implies `exclusive`. Name the key that the user wrote.
    let (key, help) = match task.mutex {
        Some(_) => (
            "mutex",
            "remove `reuse`, or limit concurrency with `resources` or a map's `max_parallel` \
             instead of `mutex`",
        ),
        None => (
            "exclusive",
            "remove `reuse`, so that each attempt has a process of its own, or remove `exclusive`",
        ),
    };

    if task.guarantees.exclusive
        && let Some(conflict) = fields.get(key)
    {
        let message = format!("`reuse` cannot be combined with `{key}`");
        report
            .error(DiagnosticCode::SynonymousKeys, reuse.key.span, message)
            .note(
                conflict.key.span,
                "requires the process to end with its attempt",
            )
            .help(help);
    }
}

/// No process is reused in a container or under an executor plugin. The configuration can select
/// either, so it must have been applied to `task` already.
pub(super) fn check_location(task: &Task, fields: &Fields<'_>, report: &mut Report<'_>) {
    if task.resident_function().is_none() {
        return;
    }
    // An export prints one notice for the whole pipeline instead.
    if report.configuration.export_target().is_some() {
        return;
    }
    let location = match (&task.environment.executor, &task.environment.container) {
        (Some(_), _) => "under an executor plugin",
        (None, Some(_)) => "in a container",
        (None, None) => return,
    };

    if let Some(field) = fields.get("concurrency") {
        // A warning would not do: each item would take the resources that were meant for hundreds.
        let message = format!("`concurrency` cannot be used {location}");
        let help = "each item would start a process; run the step directly on a worker, or replace \
                    `concurrency` with `batch` on the map and `asyncio.gather` in the function";
        report
            .error(DiagnosticCode::SynonymousKeys, field.key.span, message)
            .help(help);
    } else if let Some(field) = fields.get("reuse") {
        let message = format!("`reuse` has no effect {location}");
        let help =
            "each attempt starts a new process; use `batch` on the map to do more work in each";
        report
            .warning(DiagnosticCode::IneffectiveReuse, field.key.span, message)
            .help(help);
    }
}
