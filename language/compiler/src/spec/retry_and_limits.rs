//! The policy of a task: `retry`, `timeout`, `resources`, `exclusive`, `mutex`, `idempotent`.

use dagmar_types::formatting::format_cpus;
use dagmar_types::graph::{
    self, Backoff, ExecutionGuarantees, POOL_NAME_RULE, Task, parse_thousandths,
};
use dagmar_types::limits::{ATTEMPTS_MAX, BACKOFF_CAP_DEFAULT, TASK_CPUS_MAX};
use dagmar_types::time::Span;

use super::field_reader::{Field, Fields};
use super::{key_tables, placement};
use crate::diagnostic::{DiagnosticCode, Report};
use crate::yaml::{Scalar, View};

/// Returns a task that has the step's policy, and defaults for everything else.
pub(crate) fn read(step: &Fields<'_>, report: &mut Report<'_>) -> Task {
    let mutex = step
        .get("mutex")
        .and_then(|field| read_pool_name(field, "mutex", report));
    if let (Some(mutex), Some(pool)) = (step.get("mutex"), step.get("pool")) {
        report
            .error(
                DiagnosticCode::SynonymousKeys,
                pool.key.span,
                "`pool` cannot be combined with `mutex`",
            )
            .note(mutex.key.span, "is a pool with one slot")
            .help("remove one of them");
    }

    let mut task = Task {
        mutex,
        ..Task::default()
    };
    let retry = step.get("retry");
    let attempts_in_retry = retry.and_then(|retry| read_retry(retry, &mut task, report));
    if let Some(attempts) = step.get("max_attempts") {
        if let Some(attempts_in_retry) = attempts_in_retry {
            let message = "`max_attempts` is set both on the step and in `retry`";
            report
                .error(DiagnosticCode::SynonymousKeys, attempts.key.span, message)
                .note(attempts_in_retry.key.span, "also set here")
                .help("remove one of them");
        } else if let Some(number) = read_attempts(attempts, report) {
            task.max_attempts = number;
        }
    }

    if let Some(limit) = step.either("timeout", "max_time", report) {
        task.time_limit = limit.duration(report);
    }
    if let Some(resources) = step.get("resources") {
        read_resources(resources, &mut task, report);
    }

    placement::read(step, &mut task.placement, report);
    let exclusive = step.boolean("exclusive", report);
    let idempotent = step.boolean("idempotent", report);
    task.guarantees = ExecutionGuarantees {
        // While a lost process may still be running, no other may acquire its mutex.
        exclusive: exclusive == Some(true) || task.mutex.is_some(),
        at_most_once: idempotent == Some(false),
    };
    task
}

pub(super) fn read_pool_name(
    field: Field<'_>,
    key: &str,
    report: &mut Report<'_>,
) -> Option<String> {
    let name = field.text(report)?;
    if !graph::is_pool_name(name.value) {
        let what = format!("{key} name");
        report.invalid(DiagnosticCode::MutexName, &what, name, POOL_NAME_RULE);
        return None;
    }
    Some(name.value.to_owned())
}

/// Reads `retry` into `task`. Returns the field that sets the number of attempts, if there is one:
/// `retry` itself in `retry: 3`, or `max_attempts` in `retry: {max_attempts: 3}`.
fn read_retry<'t>(retry: Field<'t>, task: &mut Task, report: &mut Report<'_>) -> Option<Field<'t>> {
    if let View::Scalar(scalar) = retry.value.view()
        && scalar.unsigned().is_some()
    {
        // In Magnus 0.4, `retry` was just the number of attempts.
        task.max_attempts = read_attempts(retry, report).unwrap_or(1);
        return Some(retry);
    }

    let View::Map(map) = retry.value.view() else {
        return retry.reject("a number or a mapping", report);
    };
    let fields = Fields::read(map, key_tables::RETRY, "`retry`", report);
    task.backoff = fields
        .get("backoff")
        .and_then(|backoff| read_backoff(backoff, report));
    task.retry_on = fields
        .get("on")
        .map_or_else(Vec::new, |on| read_exit_codes(on, report));
    let attempts = fields.get("max_attempts");
    if let Some(number) = attempts.and_then(|attempts| read_attempts(attempts, report)) {
        task.max_attempts = number;
    }
    attempts
}

/// Reads the retryable exit codes.
fn read_exit_codes(field: Field<'_>, report: &mut Report<'_>) -> Vec<u8> {
    let mut codes = Vec::new();
    for item in field.elements(report) {
        if let Some(code) = item.unsigned(1, u64::from(u8::MAX), report) {
            codes.push(code as u8);
        }
    }
    codes.sort_unstable();
    codes.dedup();
    codes
}

fn read_attempts(field: Field<'_>, report: &mut Report<'_>) -> Option<u32> {
    field
        .unsigned(1, u64::from(ATTEMPTS_MAX), report)
        .map(|number| number as u32)
}

/// Reads `5s` or `{first: 5s, most: 1m}`. The delay doubles with each attempt, up to `most` or a
/// default cap.
fn read_backoff(field: Field<'_>, report: &mut Report<'_>) -> Option<Backoff> {
    let with_default_cap = |initial: Span| Backoff {
        initial,
        max: BACKOFF_CAP_DEFAULT.max(initial),
    };
    let View::Map(map) = field.value.view() else {
        return field.duration(report).map(with_default_cap);
    };

    let fields = Fields::read(map, key_tables::BACKOFF, "`backoff`", report);
    let Some(first) = fields.get("first") else {
        let message = "`backoff` is missing `first`, the delay before the second attempt";
        if !fields.has_misspelling_of("first") {
            report.error(DiagnosticCode::MissingKey, field.key.span, message);
        }
        return None;
    };

    let initial = first.duration(report);
    let Some(most) = fields.get("most") else {
        return initial.map(with_default_cap);
    };

    let max = most.duration(report)?;
    let initial = initial?;
    if max < initial {
        let message = "`most` must not be shorter than `first`";
        report.error(DiagnosticCode::Duration, most.value.span(), message);
        return None;
    }
    Some(Backoff { initial, max })
}

fn read_resources(field: Field<'_>, task: &mut Task, report: &mut Report<'_>) {
    let Some(map) = field.map(report) else { return };
    let fields = Fields::read(map, key_tables::RESOURCES, "`resources`", report);
    placement::read_amounts(&fields, &mut task.placement, report);
    if let Some(cpus) = fields.get("cpus")
        && let Some(millis) = read_cpu_millis(cpus, report)
    {
        task.resources.cpu_millis = millis;
        warn_if_unschedulable(cpus, millis, report);
    }
}

fn read_cpu_millis(cpus: Field<'_>, report: &mut Report<'_>) -> Option<u32> {
    let allowed = 1..=TASK_CPUS_MAX * 1_000;
    let parse =
        |scalar: Scalar<'_>| parse_cpus(scalar.text).filter(|millis| allowed.contains(millis));
    let expected = format!("a number from 0.001 to {TASK_CPUS_MAX}");
    let help = "for example, `2`, or `0.5` for half a CPU";
    cpus.number(parse, &expected, help, report)
}

/// Warns if the pipeline runs locally and this machine has too few CPUs.
fn warn_if_unschedulable(cpus: Field<'_>, millis: u32, report: &mut Report<'_>) {
    let capacity = report.capacity.as_ref().map(|capacity| capacity.cpu_millis);
    if let Some(capacity) = capacity
        && capacity < millis
    {
        let requested = format_cpus(millis.into());
        let capacity = format_cpus(capacity.into());
        let message = format!("the step requests {requested}, but this machine has {capacity}");
        let help = format!("the step will wait indefinitely; request at most {capacity}");
        report
            .warning(DiagnosticCode::ExceedsCapacity, cpus.span(), message)
            .help(help);
    }
}

/// Reads a number of CPUs as milli-cpus.
fn parse_cpus(text: &str) -> Option<u32> {
    parse_thousandths(text)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_counted_in_thousandths() {
        let check = |text, millis| assert_eq!(parse_cpus(text), millis, "{text}");
        check("1", Some(1_000));
        check("0.5", Some(500));
        check("2.125", Some(2_125));
        check("0", Some(0));
        check("1e6", None);
        check("-1", None);
        check("0.0001", None);
        check("9999999999", None);
    }
}
