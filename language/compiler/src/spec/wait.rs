//! Steps that wait: `type: approval`, `type: wait` and `type: run`.
//!
//! They wait for a person, for a time, and for a run of a deployed pipeline. The exception is
//! `type: wait` with `until`: it polls a command, so it compiles to a task.

use dagmar_types::graph::{Approvers, PollPolicy, Return, Task, Wait};
use dagmar_types::ids::{PIPELINE_NAME_RULE, is_pipeline_name};
use dagmar_types::limits::{CONDITION_BYTES_MAX, SHOWN_FILES_MAX};
use dagmar_types::role::Role;
use dagmar_types::template::Template;

use super::defaults::Defaults;
use super::field_reader::{Field, Fields};
use super::{StepKind, arguments, catalog, key_tables, returns, step};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::yaml::View;

/// The keys that say what a step of `type: wait` waits for.
const EVENT_KEYS: [&str; 3] = ["for", "at", "until"];

pub(super) fn read_approval<'t>(fields: &Fields<'t>, report: &mut Report<'_>) -> StepKind<'t> {
    let message = fields
        .get("message")
        .and_then(|field| read_template(field, report));
    StepKind::Wait(Box::new(Wait::Approval {
        message: message.unwrap_or_default().to_owned(),
        show: fields
            .get("show")
            .map_or_else(Vec::new, |field| read_show(field, report)),
        timeout: fields
            .get("timeout")
            .and_then(|field| field.duration(report)),
        approvers: Approvers {
            role: fields
                .get("role")
                .and_then(|field| read_role(field, report)),
            second_person: fields.boolean("second_person", report).unwrap_or(false),
        },
    }))
}

fn read_role(field: Field<'_>, report: &mut Report<'_>) -> Option<Role> {
    let role = Approvers::parse_role(field.text(report)?.value);
    role.or_else(|| field.reject("`operator` or `admin`", report))
}

fn read_show(field: Field<'_>, report: &mut Report<'_>) -> Vec<String> {
    if let View::Scalar(_) = field.value.view() {
        return catalog::read_pattern(field, None, report)
            .into_iter()
            .collect();
    }

    let patterns = catalog::patterns(field, report);
    if patterns.len() > SHOWN_FILES_MAX {
        let count = patterns.len();
        let message = format!("`show` has {count} entries, but the limit is {SHOWN_FILES_MAX}");
        let help = "show the files that matter most, or one report that contains the others";
        report
            .error(DiagnosticCode::TooLarge, field.span(), message)
            .help(help);
    }
    patterns
}

pub(super) fn read_wait<'t>(
    name: Spanned<&'t str>,
    fields: &Fields<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> StepKind<'t> {
    let Some(event) = fields
        .all()
        .find(|field| EVENT_KEYS.contains(&field.key.value))
    else {
        if !EVENT_KEYS.iter().any(|key| fields.has_misspelling_of(key)) {
            let message = format!("step `{}` has nothing to wait for", sanitize(name.value));
            let help = "add `for: 10m`, `at: 2026-12-01T06:00:00Z` or `until: ./is-ready.sh`";
            report
                .error(DiagnosticCode::MissingKey, name.span, message)
                .help(help);
        }
        return StepKind::Invalid;
    };

    let event_key = event.key.value;
    reject_conflicting_keys(fields, event_key, report);

    let wait = match event_key {
        "for" => event.duration(report).map(Wait::Duration),
        "at" => read_time(event, report),
        _ => return step::read_task(name, fields, defaults, report),
    };
    wait.map_or(StepKind::Invalid, |wait| StepKind::Wait(Box::new(wait)))
}

/// Reports a second event key, and options for polling on a step that does not poll.
fn reject_conflicting_keys(fields: &Fields<'_>, event_key: &str, report: &mut Report<'_>) {
    // Apart from the event keys, all keys that are specific to `type: wait` are options for
    // polling.
    let is_wait_key = |name: &str| key_tables::WAIT.own.iter().any(|known| known.name == name);
    for Field { key, .. } in fields.all() {
        if key.value == event_key {
            continue;
        }
        let help = if EVENT_KEYS.contains(&key.value) {
            "use one step for each thing to wait for"
        } else if event_key != "until" && is_wait_key(key.value) {
            "this key applies only to a command that is polled with `until`"
        } else {
            continue;
        };
        let message = format!("`{}` cannot be combined with `{event_key}`", key.value);
        report
            .error(DiagnosticCode::SynonymousKeys, key.span, message)
            .help(help);
    }
}

/// Makes a task with `until` a polled one. Its `timeout` then covers all polls.
pub(super) fn read_poll_policy(fields: &Fields<'_>, task: &mut Task, report: &mut Report<'_>) {
    if fields.get("until").is_some() {
        let every = fields
            .get("every")
            .and_then(|field| field.duration(report))
            .unwrap_or(PollPolicy::DEFAULT_INTERVAL);
        task.poll = Some(PollPolicy {
            every,
            timeout: task.time_limit.take(),
        });
    }
}

pub(super) fn read_run<'t>(
    name: Spanned<&'t str>,
    fields: &Fields<'t>,
    report: &mut Report<'_>,
) -> StepKind<'t> {
    let arguments = arguments::read(fields, report).unwrap_or_default();
    let help = "name a deployed pipeline; to include a pipeline file, use `type: dag`";
    let owner = format!("step `{}`", sanitize(name.value));
    let field = fields.required("pipeline", &owner, name.span, Some(help), report);
    let Some(pipeline) = field.and_then(|field| field.text(report)) else {
        return StepKind::Invalid;
    };
    if !is_pipeline_name(pipeline.value) {
        let help = if pipeline.value.contains('/') {
            help
        } else {
            PIPELINE_NAME_RULE
        };
        report.invalid(DiagnosticCode::WrongType, "pipeline name", pipeline, help);
        return StepKind::Invalid;
    }

    StepKind::Wait(Box::new(Wait::Run {
        pipeline: pipeline.value.to_owned(),
        arguments,
        output: fields
            .get("returns")
            .and_then(|field| read_child_output(field, report)),
    }))
}

/// Reads `returns: [name]`.
fn read_child_output(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    match &returns::read(field, report)[..] {
        [] => None,
        [only] if *only == Return::named(&only.name) => Some(only.name.clone()),
        _ => {
            let message = "a child run has one result, so `returns` takes one plain name";
            report.error(DiagnosticCode::Declaration, field.span(), message);
            None
        }
    }
}

fn read_time(field: Field<'_>, report: &mut Report<'_>) -> Option<Wait> {
    let text = read_template(field, report)?;
    // A time with placeholders can only be checked at run time.
    if Template(text).placeholders().next().is_none()
        && let Err(error) = Wait::parse_time(text)
    {
        let help = "for a time of day, use a placeholder for the date: `${day}T06:00:00Z`";
        report
            .error(DiagnosticCode::WrongType, field.span(), error.to_string())
            .help(help);
        return None;
    }
    Some(Wait::Time(text.to_owned()))
}

fn read_template<'t>(field: Field<'t>, report: &mut Report<'_>) -> Option<&'t str> {
    let text = field.text(report)?;
    if text.value.len() > CONDITION_BYTES_MAX {
        let message = format!(
            "`{}` is longer than {CONDITION_BYTES_MAX} bytes",
            field.key.value
        );
        report.error(DiagnosticCode::TooLarge, text.span, message);
    }
    Some(text.value)
}
