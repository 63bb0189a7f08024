//! The keys `cache` and `trace`, of a pipeline or a task.
//!
//! A trace records what a step read and wrote. The cache uses traces to decide whether an earlier
//! result still holds, so a cached step is always traced.

use dagmar_types::graph::{CacheDefaults, CachePolicy, Function, Task, TaskCommand};
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::limits::{IGNORED_PATHS_MAX, IGNORED_VARIABLES_MAX};

use super::field_reader::{Field, Fields, describe_value};
use super::key_tables;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::View;

/// Variables that differ between steps with the same cache key.
const UNKEYED_VARIABLES: [&str; 5] = [
    "DAGMAR_RUN",
    "DAGMAR_TAG",
    "DAGMAR_STEP",
    "DAGMAR_ITEM",
    "DAGMAR_SCHEDULED_TIME",
];

/// Overrides inherited settings with the keys of a file or a step.
pub(super) fn read(fields: &Fields<'_>, settings: &mut CacheDefaults, report: &mut Report<'_>) {
    let cache = fields.get("cache");
    if let Some(field) = cache {
        settings.cache = read_policy(field, settings.cache.take().unwrap_or_default(), report);
    }
    let Some(trace) = fields.get("trace") else {
        return;
    };
    let Some(is_traced) = trace.boolean(report) else {
        return;
    };

    settings.trace = is_traced;
    if is_traced {
        return;
    }

    // The cache depends on traces, so turning off tracing also turns off the cache. That is an
    // error only if the same mapping turns the cache on.
    let was_cached = settings.cache.take().is_some();
    if was_cached && let Some(cache) = cache {
        let message = "`cache` cannot be combined with `trace: false`";
        report
            .error(DiagnosticCode::SynonymousKeys, trace.key.span, message)
            .note(cache.key.span, "`cache` is set here")
            .help("cached steps are always traced; remove one of the keys");
    }
}

/// Sets `cache` and `trace` of a task whose other keys have been read.
pub(super) fn apply(
    settings: CacheDefaults,
    fields: &Fields<'_>,
    task: &mut Task,
    report: &mut Report<'_>,
) {
    task.cache = settings.cache;
    task.trace = settings.trace;
    if task.cache.is_none() {
        return;
    }
    if task.guarantees.at_most_once {
        disable_cache(task, fields, report);
    } else {
        warn_of_unkeyed_variables(&task.function, fields, report);
    }
}

/// A cache hit would skip the side effects of an `idempotent: false` step. An inherited `cache`
/// is reduced to tracing; the step's own `cache` is an error.
fn disable_cache(task: &mut Task, fields: &Fields<'_>, report: &mut Report<'_>) {
    task.cache = None;
    task.trace = true;
    if let Some(cache) = fields.get("cache") {
        let message = "`cache` cannot be combined with `idempotent: false`";
        let help =
            "a cache hit would skip the step's side effects; use `trace: true` to record its files";
        report
            .error(DiagnosticCode::SynonymousKeys, cache.key.span, message)
            .help(help);
    }
}

/// Reads `cache` on top of the `inherited` policy. None if it is `false` or invalid.
fn read_policy(
    field: Field<'_>,
    inherited: CachePolicy,
    report: &mut Report<'_>,
) -> Option<CachePolicy> {
    let map = match field.value.view() {
        View::Map(map) => map,
        View::Scalar(scalar) if scalar.boolean().is_some() => {
            return field.boolean(report)?.then_some(inherited);
        }
        _ => return field.reject("true, false or a mapping", report),
    };

    let fields = Fields::read(map, key_tables::CACHE, "`cache`", report);
    let mut policy = inherited;
    if let Some(field) = fields.get("ignore") {
        read_ignored_paths(field, &mut policy.ignored_paths, report);
    }
    if let Some(field) = fields.get("ignore_env") {
        read_ignored_variables(field, &mut policy.ignored_variables, report);
    }

    if let Some(field) = fields.get("network")
        && let Some(network) = field.text(report)
    {
        policy.ignores_network = network.value == "ignore";
        if !policy.ignores_network {
            let message = format!(
                "`network` must be `ignore`, found {}",
                describe_value(field.value)
            );
            let help = "without `network`, a step that uses the network is not cached";
            report
                .error(DiagnosticCode::WrongType, network.span, message)
                .help(help);
        }
    }

    if let Some(field) = fields.get("ttl") {
        policy.ttl = field.duration(report);
    }
    Some(policy)
}

fn read_ignored_paths(field: Field<'_>, patterns: &mut Vec<String>, report: &mut Report<'_>) {
    for pattern in field.text_elements(report) {
        match IgnoredPaths::validate(pattern.value) {
            Ok(()) => patterns.push(pattern.value.to_owned()),
            Err(error) => {
                let message = format!("cannot ignore `{}`: {error}", sanitize(pattern.value));
                let help = "start at the root of the project, at `~/` or at `/`, as in `logs/**`";
                report
                    .error(DiagnosticCode::WrongType, pattern.span, message)
                    .help(help);
            }
        }
    }

    patterns.sort_unstable();
    patterns.dedup();
    if patterns.len() > IGNORED_PATHS_MAX {
        let message = format!("`ignore` has more than {IGNORED_PATHS_MAX} entries");
        let help = "use patterns such as `logs/**`";
        report
            .error(DiagnosticCode::TooLarge, field.key.span, message)
            .help(help);
    }
}

fn read_ignored_variables(field: Field<'_>, patterns: &mut Vec<String>, report: &mut Report<'_>) {
    for pattern in field.text_elements(report) {
        if CachePolicy::is_variable_pattern(pattern.value) {
            patterns.push(pattern.value.to_owned());
        } else {
            let help = "for example, `BUILD_ID` or `CI_*`";
            report.invalid(DiagnosticCode::Variable, "variable name", pattern, help);
        }
    }

    patterns.sort_unstable();
    patterns.dedup();
    if patterns.len() > IGNORED_VARIABLES_MAX {
        let message = format!("`ignore_env` has more than {IGNORED_VARIABLES_MAX} entries");
        let help = "use patterns such as `CI_*`";
        report
            .error(DiagnosticCode::TooLarge, field.key.span, message)
            .help(help);
    }
}

fn warn_of_unkeyed_variables(function: &Function, fields: &Fields<'_>, report: &mut Report<'_>) {
    let is_used = |name: &&str| command_expands(function, name);
    let Some(name) = UNKEYED_VARIABLES.into_iter().find(is_used) else {
        return;
    };
    let message = format!("the step is cached, but `${name}` is not part of its cache key");
    let help = "a hit may reuse a result with another value; use a parameter, or `cache: false`";
    let span = fields.get("command").map(Field::span);
    report
        .warning(DiagnosticCode::UnkeyedVariable, span, message)
        .help(help);
}

/// Whether the text of a command contains `$name` or `${name}`.
pub(crate) fn command_expands(function: &Function, name: &str) -> bool {
    let texts = match function {
        Function::Process(TaskCommand::Script { text, .. }) => std::slice::from_ref(text),
        Function::Process(TaskCommand::Argv(argv)) => argv.as_slice(),
        _ => return false,
    };
    texts.iter().any(|text| expands(text, name))
}

fn expands(script: &str, name: &str) -> bool {
    let continues_name = |next: char| next.is_ascii_alphanumeric() || next == '_';
    script.split('$').skip(1).any(|rest| {
        let rest = rest.strip_prefix('{').unwrap_or(rest).strip_prefix(name);
        rest.is_some_and(|rest| !rest.starts_with(continues_name))
    })
}
