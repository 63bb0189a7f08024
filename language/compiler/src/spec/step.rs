//! Parsing of a step of any type.
//!
//! The keys that link steps (`next`, `on_failure`, `needs`, `when`) are read here, and `type`
//! selects the reader for the rest. A step with errors is still returned, so that references to its
//! name do not cause more errors.

use dagmar_types::graph::{Catalog, Function, ProcessReuse, Task, TaskCommand};
use dagmar_types::limits::STEP_DESCRIPTION_BYTES_MAX;
use dagmar_types::template::Template;

use super::defaults::{Defaults, min_time_limit, read_mounts};
use super::field_reader::{Field, Fields};
use super::key_tables::{self, Keys};
use super::magnus_requests::ImplicitRequests;
use super::{
    ConditionSpec, NeedsSpec, StepKind, StepSpec, arguments, cache, catalog, command, composite,
    concurrency, magnus_requests, nodes, retry_and_limits, returns, reuse, secrets, wait,
};
use crate::condition::{self, References};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::did_you_mean;
use crate::yaml::{View, Yaml};

pub(crate) fn read<'t>(
    name: Spanned<&'t str>,
    value: Yaml<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> StepSpec<'t> {
    let View::Map(map) = value.view() else {
        if !matches!(value.view(), View::Invalid) {
            let step = sanitize(name.value);
            let found = value.kind();
            let message = format!("step `{step}` must be a mapping, found {found}");
            let help = "for example, `{command: echo hello}`";
            report
                .error(DiagnosticCode::WrongType, name.span, message)
                .help(help);
        }
        return StepSpec::new(name, StepKind::Invalid);
    };

    // The type is looked up first, because it decides which keys are allowed.
    let type_name = match map.field("type") {
        Some(field) => read_type(field, report),
        None => Some("task"),
    };
    let (keys, owner) = keys_of(type_name);
    let fields = Fields::read(map, keys, owner, report);

    let mut step = StepSpec::new(name, StepKind::Invalid);
    step.description = read_description(&fields, report);
    let is_terminal = matches!(type_name, Some("success" | "fail"));
    if !is_terminal {
        step.next = fields.text("next", report);
        step.on_failure = fields.text("on_failure", report);
        step.needs = fields.get("needs").map(|field| read_needs(field, report));
        step.condition = read_condition(&fields, report);
    }
    if type_name == Some("approval")
        && let Some(condition) = &step.condition
    {
        reject_finalizer(condition, report);
    }
    if let Some(type_name) = type_name {
        step.kind = read_kind(name, type_name, &fields, defaults, report);
    }

    let configuration = report.configuration.clone();
    configuration.apply(name.value, &mut step.kind, &fields, report);
    if let StepKind::Task(task) = &step.kind {
        reuse::check_location(task, &fields, report);
    }
    step.references = arguments::references(&step.kind, &fields, name.span);
    step
}

/// Reads the keys that are specific to the type of a step.
fn read_kind<'t>(
    name: Spanned<&'t str>,
    type_name: &'static str,
    fields: &Fields<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> StepKind<'t> {
    match type_name {
        "task" => read_task(name, fields, defaults, report),
        "approval" => wait::read_approval(fields, report),
        "wait" => wait::read_wait(name, fields, defaults, report),
        "run" => wait::read_run(name, fields, report),
        "stub" => StepKind::Stub,
        "success" => StepKind::Success,
        "fail" => StepKind::Fail,
        _ => {
            let step = composite::CompositeReader {
                name,
                kind: type_name,
                fields,
                defaults,
            };
            composite::read(&step, report)
        }
    }
}

/// Returns the type; None if it was rejected.
fn read_type(field: Field<'_>, report: &mut Report<'_>) -> Option<&'static str> {
    let type_name = field.text(report)?;
    // Magnus once called a stub `as-is`.
    let name = if type_name.value == "as-is" {
        "stub"
    } else {
        type_name.value
    };

    if let Some(known) = key_tables::TYPES.iter().find(|known| **known == name) {
        return Some(known);
    }
    let message = format!("unknown step type `{}`", sanitize(name));
    let help = did_you_mean(name, key_tables::TYPES.iter().copied())
        .unwrap_or_else(|| format!("expected one of: {}", key_tables::TYPES.join(", ")));
    report
        .error(DiagnosticCode::UnknownType, type_name.span, message)
        .help(help);
    None
}

/// Returns the allowed keys of a type, and its name for messages.
fn keys_of(type_name: Option<&str>) -> (Keys, &'static str) {
    match type_name {
        Some("task") => (key_tables::TASK, "a task"),
        Some("map") => (key_tables::MAP, "a map"),
        Some("parallel") => (key_tables::PARALLEL, "a parallel step"),
        Some("dag") => (key_tables::FILE, "a step of `type: dag`"),
        Some("section") => (key_tables::USE, "a step of `type: section`"),
        Some("conditional") => (key_tables::CONDITIONAL, "a conditional"),
        Some("loop") => (key_tables::LOOP, "a loop"),
        Some("stub") => (key_tables::STUB, "a stub"),
        Some("approval") => (key_tables::APPROVAL, "an approval"),
        Some("wait") => (key_tables::WAIT, "a step of `type: wait`"),
        Some("run") => (key_tables::RUN, "a step of `type: run`"),
        Some("success" | "fail") => (key_tables::TERMINAL, "a terminal"),
        _ => (key_tables::UNSUPPORTED_STEP, "a step"),
    }
}

/// Reads `description`; a blank one counts as absent.
fn read_description<'t>(fields: &Fields<'t>, report: &mut Report<'_>) -> Option<&'t str> {
    let description = fields.non_empty("description")?.text(report)?;
    let text = description.value.trim();
    if text.len() > STEP_DESCRIPTION_BYTES_MAX {
        let message = format!("`description` is longer than {STEP_DESCRIPTION_BYTES_MAX} bytes");
        report.error(DiagnosticCode::TooLarge, description.span, message);
    }
    (!text.is_empty()).then_some(text)
}

/// Reads `enabled` and `when`. A disabled step gets a condition whose `when` is None.
fn read_condition(fields: &Fields<'_>, report: &mut Report<'_>) -> Option<Box<ConditionSpec>> {
    // `when` is read first, so that its errors are reported for a disabled step too.
    let when = fields
        .get("when")
        .and_then(|field| read_when(field, report));
    if let Some(enabled) = fields.get("enabled")
        && enabled.boolean(report) == Some(false)
    {
        // A step whose `when` calls `failure()` or `always()` is a finalizer. It stays one when it
        // is disabled, or the finalizers that need it would start too early.
        let references = when.map(|when| when.references).unwrap_or_default();
        return Some(Box::new(ConditionSpec {
            span: enabled.key.span,
            when: None,
            references: References {
                calls_failure: references.calls_failure,
                calls_always: references.calls_always,
                ..References::default()
            },
        }));
    }
    when.map(Box::new)
}

fn read_when(field: Field<'_>, report: &mut Report<'_>) -> Option<ConditionSpec> {
    let text = field.text(report)?;
    match condition::parse(text.value) {
        Ok(parsed) => Some(ConditionSpec {
            span: field.key.span,
            when: Some(text.value.to_owned()),
            references: parsed.references,
        }),
        Err(reason) => {
            let message = format!("invalid `when`: {reason}");
            report
                .error(DiagnosticCode::Condition, text.span, message)
                .help("for example, `when: params.n > 3` or `when: failure()`");
            None
        }
    }
}

fn reject_finalizer(condition: &ConditionSpec, report: &mut Report<'_>) {
    if condition.references.calls_failure || condition.references.calls_always {
        let message =
            "an approval cannot be a finalizer: its `when` must not use `failure()` or `always()`";
        report.error(DiagnosticCode::Condition, condition.span, message);
    }
}

fn read_needs<'t>(field: Field<'t>, report: &mut Report<'_>) -> NeedsSpec<'t> {
    let mut needs = NeedsSpec {
        key: field.key.span,
        names: Vec::new(),
    };
    if let View::Scalar(scalar) = field.value.view() {
        let message = format!("`needs` must be a list, found {}", scalar.kind());
        let help = if scalar.is_null() {
            "for a step without dependencies, use `needs: []`".to_owned()
        } else {
            format!("use `needs: [{}]`", sanitize(scalar.text))
        };
        report
            .error(DiagnosticCode::WrongType, field.span(), message)
            .help(help);
        return needs;
    }

    for name in field.elements(report) {
        match name.value.view() {
            View::Scalar(scalar) if !scalar.is_null() => {
                needs.names.push(Spanned {
                    value: scalar.text,
                    span: scalar.span,
                });
            }
            _ => {
                name.reject::<()>("a list of step names", report);
            }
        }
    }
    needs
}

pub(super) fn read_task<'t>(
    name: Spanned<&'t str>,
    fields: &Fields<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> StepKind<'t> {
    let mut policy = retry_and_limits::read(fields, report);
    wait::read_poll_policy(fields, &mut policy, report);
    let settings = read_task_settings(fields, defaults, report);

    let returns = fields
        .get("returns")
        .map(|field| returns::read(field, report))
        .unwrap_or_default();
    let mut catalog = fields
        .get("catalog")
        .map(|field| catalog::read(field, report))
        .unwrap_or_default();
    let secret_names = fields
        .get("secrets")
        .map(|field| secrets::read_names(field, report))
        .unwrap_or_default();
    let Some(function) = command::read(name, fields, &settings, report) else {
        return StepKind::Invalid;
    };

    let requests = magnus_requests::read(&function, &settings, report);
    add_implicit_files(&mut catalog, &function, &requests);
    let secrets = secrets::of_task(secret_names, requests.secrets, &settings.secrets);
    returns::check_objects(&returns, fields.get("returns"), &function, report);

    let mut environment = settings.environment;
    // A container uses the Python of its image.
    if environment.container.is_some() {
        environment.python = None;
    }
    // A mutex is a pool with one slot, and replaces a pool inherited from the file.
    let pool = if policy.mutex.is_some() {
        None
    } else {
        settings.pool
    };

    // Every field is listed, without `..policy`, so that a new field of `Task` cannot be forgotten.
    let mut task = Task {
        attached_streams: None,
        function,
        arguments: arguments::read(fields, report),
        max_attempts: policy.max_attempts,
        retry_on: policy.retry_on,
        backoff: policy.backoff,
        time_limit: min_time_limit(policy.time_limit, settings.time_limit),
        resources: policy.resources,
        placement: policy.placement,
        guarantees: policy.guarantees,
        mutex: policy.mutex,
        pool,
        environment,
        returns,
        catalog,
        secrets,
        cache: None,
        trace: false,
        varies: fields
            .get("varies")
            .map_or_else(Vec::new, |field| catalog::patterns(field, report)),
        replay: None,
        poll: policy.poll,
    };

    // These keys exclude others, so they are checked against the assembled task.
    if settings.reuse == ProcessReuse::Always {
        reuse::check(&task, fields, report);
    }
    concurrency::apply(fields, &mut task, report);

    // A polled command checks external state that changes, so a cached result would be stale.
    if task.poll.is_none() {
        cache::apply(settings.caching, fields, &mut task, report);
    }
    nodes::apply(fields, &mut task, report);
    StepKind::Task(Box::new(task))
}

/// The defaults of the file, overridden by the task's own keys.
fn read_task_settings<'t>(
    fields: &Fields<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> Defaults<'t> {
    let reuse = fields.boolean("reuse", report);
    let mut settings = Defaults {
        reuse: ProcessReuse::from_key(reuse),
        ..defaults.with_overrides(fields, report)
    };
    if let Some(field) = fields.get("mounts") {
        settings.environment.mounts = read_mounts(field, report);
    }
    settings
}

/// Adds the files that a task gets or puts without declaring them.
fn add_implicit_files(catalog: &mut Catalog, function: &Function, requests: &ImplicitRequests) {
    catalog.requested = requests
        .files
        .iter()
        .map(|name| Template::escape(name))
        .collect();
    if let Function::Process(TaskCommand::Notebook(notebook)) = function {
        catalog.put.push(Template::escape(&notebook.output_path));
    }
}
