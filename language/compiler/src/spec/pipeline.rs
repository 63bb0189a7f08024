//! The top level of a pipeline file, and its sections.
//!
//! Two layouts are accepted: Dagmar's, with `steps` at the top level, and that of Magnus and
//! runnable, with the same keys under `dag:`. The second also selects the defaults of those tools.

use dagmar_types::graph::{SecretSource, StepNameError, check_step_name};
use dagmar_types::limits::{PIPELINE_STEPS_MAX, STEP_NAME_BYTES_MAX};

use super::defaults::Defaults;
use super::field_reader::{Field, Fields};
use super::{
    PipelineSpec, SectionSpec, confusables, key_tables, parameter, result, secrets, settings, step,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::{SourceSpan, Spanned};
use crate::suggest::nearest;
use crate::yaml::{Map, View, Yaml};

#[derive(Clone, Copy)]
enum FileLayout {
    Dagmar,
    Magnus,
}

/// Reads a pipeline; None if there is nothing to compile.
pub(crate) fn read<'t>(root: Yaml<'t>, report: &mut Report<'_>) -> Option<PipelineSpec<'t>> {
    let top = match root.view() {
        View::Map(map) if !map.is_empty() => map,
        View::Invalid => return None,
        View::Scalar(scalar) if !scalar.is_null() => return reject_root(root, report),
        View::List(_) => return reject_root(root, report),
        View::Map(_) | View::Scalar(_) => {
            report_empty(report);
            return None;
        }
    };

    if top
        .iter()
        .all(|(key, _)| key_tables::CONFIGURATION.has(key.value))
    {
        let message = "this file is a configuration, not a pipeline";
        let help = "pass it with `dagmar run PIPELINE -c FILE`";
        report
            .error(DiagnosticCode::WrongType, top.span, message)
            .help(help);
        return None;
    }

    let Some(dag) = top.field("dag") else {
        let fields = Fields::read(top, key_tables::PIPELINE, "a pipeline", report);
        let start = SourceSpan {
            start: top.span.start,
            end: top.span.start,
        };
        return read_pipeline(
            start,
            &fields,
            fields.get("parameters"),
            FileLayout::Dagmar,
            report,
        );
    };

    warn_beside_dag(top, report);
    let map = dag.map(report)?;
    let fields = Fields::read(map, key_tables::PIPELINE, "`dag`", report);
    let parameters = match (fields.get("parameters"), top.field("parameters")) {
        (Some(inside), Some(outside)) => {
            let message = "`parameters` is set both inside and outside `dag`";
            report
                .error(DiagnosticCode::SynonymousKeys, outside.key.span, message)
                .note(inside.key.span, "also set here")
                .help("remove one of them");
            Some(inside)
        }
        (inside, outside) => inside.or(outside),
    };
    read_pipeline(
        dag.key.span,
        &fields,
        parameters,
        FileLayout::Magnus,
        report,
    )
}

pub(crate) fn report_empty(report: &mut Report<'_>) {
    let message = "the pipeline is empty: missing `steps`";
    let help = "for example, `steps: {hello: {command: echo hello}}`";
    report
        .error(DiagnosticCode::Empty, SourceSpan::default(), message)
        .help(help);
}

fn reject_root<T>(root: Yaml<'_>, report: &mut Report<'_>) -> Option<T> {
    let message = format!(
        "a pipeline must be a mapping with `steps`, found {}",
        root.kind()
    );
    report.error(DiagnosticCode::WrongType, root.span(), message);
    None
}

/// A missing `steps` is reported at `span`. `parameters` is separate from `fields`, because the
/// Magnus layout also allows that key outside `dag`.
fn read_pipeline<'t>(
    span: SourceSpan,
    fields: &Fields<'t>,
    parameters: Option<Field<'t>>,
    layout: FileLayout,
    report: &mut Report<'_>,
) -> Option<PipelineSpec<'t>> {
    let mut text = |key: &str| {
        let text = fields.text(key, report);
        text.map_or_else(String::new, |text| text.value.to_owned())
    };
    let name = text("name");
    let description = text("description");
    let limit = fields.either("time_limit", "max_time", report);
    let time_limit = limit.and_then(|field| field.duration(report));
    let parameters = parameters
        .map(|field| parameter::read(field, report))
        .unwrap_or_default();
    let settings = settings::read(fields, &name, &parameters, report);
    let result = fields
        .get("result")
        .and_then(|field| result::read(field, report));
    let defaults = read_defaults(fields, layout, report);
    let root = read_section(span, fields, &defaults, report)?;
    Some(PipelineSpec {
        name,
        description,
        parameters,
        time_limit,
        settings,
        pass_env: defaults.environment.pass_env,
        result,
        root,
    })
}

/// Reads the top-level keys that all steps inherit.
fn read_defaults<'t>(
    fields: &Fields<'t>,
    layout: FileLayout,
    report: &mut Report<'_>,
) -> Defaults<'t> {
    let sections = fields.get("sections").and_then(|field| field.map(report));
    let built_in = match layout {
        FileLayout::Magnus => Defaults::magnus(),
        FileLayout::Dagmar => Defaults {
            conversion: report.value_defaults.conversion,
            ..Defaults::default()
        },
    };
    Defaults {
        sections,
        secrets: read_secret_source(fields, report),
        caching: report.cache_defaults.clone(),
        ..built_in
    }
    .with_project_packages(fields, report)
    .with_overrides(fields, report)
}

/// The provider in the configuration takes precedence over the one in the pipeline file.
fn read_secret_source(fields: &Fields<'_>, report: &mut Report<'_>) -> SecretSource {
    let own_secrets = fields.get("secrets");
    if report.is_dynamic
        && let Some(own_secrets) = own_secrets
    {
        let message = "a generated section cannot set its own secrets provider";
        let help = "remove `secrets`, or move it to the pipeline file";
        report
            .error(DiagnosticCode::UnknownKey, own_secrets.key.span, message)
            .help(help);
    }

    let own_source = own_secrets.and_then(|field| secrets::read_source(field, report));
    report
        .configuration
        .secrets()
        .or(own_source)
        .unwrap_or_default()
}

/// Reads a section. A missing `steps` is reported at `span`.
pub(crate) fn read_section<'t>(
    span: SourceSpan,
    fields: &Fields<'t>,
    defaults: &Defaults<'t>,
    report: &mut Report<'_>,
) -> Option<SectionSpec<'t>> {
    let start_at = fields.text("start_at", report);
    let fail_fast = fields.boolean("fail_fast", report);
    let Some(field) = fields.get("steps") else {
        if !fields.has_misspelling_of("steps") {
            report.error(DiagnosticCode::MissingKey, span, "missing key `steps`");
        }
        return None;
    };

    let map = match field.value.view() {
        View::Map(map) if !map.is_empty() => map,
        View::List(_) => {
            let message = "`steps` must be a mapping of names to steps, found a list";
            let help = "write each step as `NAME: {command: …}`, without a leading dash";
            report
                .error(DiagnosticCode::WrongType, field.key.span, message)
                .help(help);
            return None;
        }
        view if matches!(view, View::Map(_)) || field.is_empty() => {
            report.error(DiagnosticCode::Empty, field.key.span, "`steps` is empty");
            return None;
        }
        _ => return field.reject("a mapping", report),
    };

    // A named section is expanded at each use, so a small file can describe a huge graph.
    if !report.charge_steps(map.len()) {
        let max = PIPELINE_STEPS_MAX;
        let message = format!(
            "the pipeline has more than {max} steps after expanding sections and nested files"
        );
        report.error(DiagnosticCode::TooLarge, field.key.span, message);
        return None;
    }

    let mut steps = Vec::with_capacity(map.len());
    for (name, value) in map.iter() {
        if name.value.starts_with("x-") {
            warn_of_step_like_annotation(name, value, report);
            continue;
        }
        check_name(name, report);
        steps.push(step::read(name, value, defaults, report));
    }

    confusables::check(steps.iter().map(|step| step.name), report);
    Some(SectionSpec {
        span: field.key.span,
        start_at,
        steps,
        fail_fast: fail_fast == Some(true),
    })
}

/// Warns about an annotation (`x-…`) among the steps that looks like a step.
fn warn_of_step_like_annotation(name: Spanned<&str>, value: Yaml<'_>, report: &mut Report<'_>) {
    // A mapping with an anchor is a template for other steps, and is not meant to run.
    if matches!(value.view(), View::Map(_)) && !value.has_anchor() {
        let message = format!("`{}` is an annotation, not a step", sanitize(name.value));
        let help = "keys that start with `x-` are ignored; rename the step to run it";
        report
            .warning(DiagnosticCode::StepLikeAnnotation, name.span, message)
            .help(help);
    }
}

fn check_name(name: Spanned<&str>, report: &mut Report<'_>) {
    let Err(error) = check_step_name(name.value) else {
        return;
    };
    let text = sanitize(name.value);
    let (message, help) = match error {
        StepNameError::Empty => ("a step name must not be empty".to_owned(), None),
        StepNameError::TooLong => {
            let bytes = name.value.len();
            let message =
                format!("a step name must be at most {STEP_NAME_BYTES_MAX} bytes (got {bytes})");
            (message, None)
        }
        StepNameError::Separator(c) => (
            format!("`{c}` is not allowed in the name `{text}`"),
            Some(format!("for example, `{}`", text.replace(['.', '%'], "_"))),
        ),
        StepNameError::Control(c) => {
            let number = c as u32;
            (
                format!("the control character U+{number:04X} is not allowed in a name"),
                None,
            )
        }
        StepNameError::Bidirectional(c) => {
            let number = c as u32;
            (
                format!("the bidirectional control U+{number:04X} is not allowed in a name"),
                None,
            )
        }
    };

    report
        .error(DiagnosticCode::StepName, name.span, message)
        .help_if(help);
}

/// Warns about keys next to `dag` that resemble keys of the language. Others are allowed, since
/// they hold anchors.
fn warn_beside_dag(top: Map<'_>, report: &mut Report<'_>) {
    for (key, value) in top.iter() {
        let name = key.value;
        if ["dag", "parameters"].contains(&name) || name.starts_with("x-") || value.has_anchor() {
            continue;
        }
        let known = key_tables::PIPELINE.names().chain(["dag"]);
        let help = match nearest(name, known) {
            Some(suggestion) if suggestion == name => "move it into `dag`".to_owned(),
            Some(suggestion) => format!("did you mean `{suggestion}`?"),
            None => continue,
        };

        let message = format!("`{}` is ignored outside `dag`", sanitize(name));
        report
            .warning(DiagnosticCode::KeyOutsideDag, key.span, message)
            .help(help);
    }
}
