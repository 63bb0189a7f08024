//! The keys about a pipeline as a whole: `partition`, `on`, `max_runs`, `deadline` and `notify`.
//!
//! They say when runs start and who is told about them. A partition is the period, such as one day,
//! whose data a run processes. A bound parameter gets its value from the partition or the schedule.

use dagmar_common::graph::{
    AlertEvent, AlertRule, ObjectTrigger, PIPELINE_NAME_RULE, ParameterKind, Partitioning,
    PipelineSettings, SCHEDULED_TIME_PARAMETER, SETTINGS_ENTRIES_MAX, ScheduleTrigger, Triggers,
    is_pipeline_name,
};
use dagmar_common::parameter;
use dagmar_common::partition::{Calendar, PartitionNo, Period};
use dagmar_common::schedule::{self, CronExpression};
use dagmar_common::template::is_reference_name;
use dagmar_common::time::Span;

use super::field_reader::{Field, Fields};
use super::key_tables::{self, Keys};
use super::{ParameterSpec, describe_kind};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::did_you_mean;
use crate::yaml::View;

const KEYS: [&str; 5] = ["partition", "on", "max_runs", "deadline", "notify"];
const OBJECT_SCHEMES: [&str; 4] = ["s3://", "gs://", "az://", "file:///"];
const POLL_INTERVAL_DEFAULT: Span = Span::from_secs(60);
const POLL_INTERVAL_MIN: Span = Span::from_secs(1);
/// The limit of a cron expression or a URL. It keeps the settings within the size a graph allows.
const TEXT_BYTES_MAX: usize = 1_024;
const MAX_RUNS_MAX: u64 = 1_000_000;

/// Reads the settings of the pipeline `name`, which declares `parameters`.
pub(super) fn read(
    fields: &Fields<'_>,
    name: &str,
    parameters: &[ParameterSpec<'_>],
    report: &mut Report<'_>,
) -> PipelineSettings {
    if report.is_dynamic {
        for field in KEYS.into_iter().filter_map(|key| fields.get(key)) {
            let message = format!("a generated section cannot have `{}`", field.key.value);
            let help = "move it to the pipeline file";
            report
                .error(DiagnosticCode::UnknownKey, field.key.span, message)
                .help(help);
        }
        return PipelineSettings::default();
    }

    // The settings of a nested file are ignored. They apply when the file runs on its own.
    if report.files.as_ref().is_some_and(|files| files.is_nested()) {
        return PipelineSettings::default();
    }
    let partition = fields.get("partition");
    // Take the name from the YAML, so that an invalid partition does not also make its placeholder
    // in `on.objects` an error.
    let partition_name = partition
        .and_then(|field| field.value.as_map()?.iter().next())
        .map(|(name, _)| name.value);
    let triggers = fields
        .get("on")
        .and_then(|on| read_triggers(on, name, partition_name, report));
    let max_runs = fields
        .get("max_runs")
        .and_then(|max_runs| max_runs.unsigned(1, MAX_RUNS_MAX, report));
    let settings = PipelineSettings {
        partition: partition.and_then(|field| read_partitioning(field, report)),
        triggers: triggers.unwrap_or_default(),
        max_runs: max_runs.map(|count| count as u32),
        deadline: fields
            .get("deadline")
            .and_then(|field| field.duration(report)),
        notify: fields
            .get("notify")
            .map(|field| read_alert_rules(field, report))
            .unwrap_or_default(),
    };
    for parameter in parameters {
        if settings.binds(parameter.name.value) {
            check_bound_parameter(parameter, report);
        }
    }
    settings
}

/// Checks that the declaration of a bound parameter does not conflict with the value that the
/// partition or the schedule gives it.
fn check_bound_parameter(parameter: &ParameterSpec<'_>, report: &mut Report<'_>) {
    use ParameterKind::{Any, Date, DateTime, Text};
    let ParameterSpec {
        name,
        kind,
        default,
        choices,
        ..
    } = parameter;
    let is_scheduled_time = name.value == SCHEDULED_TIME_PARAMETER;
    let is_type_allowed = match kind {
        Any | Text | DateTime => true,
        Date => !is_scheduled_time,
        _ => false,
    };
    let conflict = if !is_type_allowed {
        format!("be {}", describe_kind(*kind))
    } else if !choices.is_empty() {
        "have `choices`".to_owned()
    } else if default.is_some() && !is_scheduled_time {
        "have a default".to_owned()
    } else {
        return;
    };

    let (source, help) = if is_scheduled_time {
        ("on.schedule", "declare it as `{type: datetime}`")
    } else {
        (
            "partition",
            "remove the declaration; `partition` declares the parameter",
        )
    };

    let message = format!(
        "parameter {} gets its value from `{source}`, so it cannot {conflict}",
        name.value
    );
    report
        .error(DiagnosticCode::Declaration, name.span, message)
        .help(help);
}

fn read_partitioning(field: Field<'_>, report: &mut Report<'_>) -> Option<Partitioning> {
    const EXAMPLE: &str = "for example, `partition: {day: {every: day, from: 2026-10-01}}`";
    let entries = field
        .value
        .as_map()
        .map(|map| map.iter().collect::<Vec<_>>());
    let entry = match entries.as_deref() {
        Some(&[(key, value)]) if value.as_map().is_some() => Field { key, value },
        _ if matches!(field.value.view(), View::Invalid) => return None,
        _ => {
            let message = "`partition` must map one parameter name to its `every` and `from`";
            report
                .error(DiagnosticCode::Partition, field.span(), message)
                .help(EXAMPLE);
            return None;
        }
    };

    let fields = Fields::read(
        entry.map(report)?,
        key_tables::PARTITION,
        "a partition",
        report,
    );
    let period = required(entry, &fields, "every", EXAMPLE, report)
        .and_then(|every| read_keyword(every, &Period::ALL, Period::as_str, report));
    let from = required(entry, &fields, "from", EXAMPLE, report).and_then(|from| from.text(report));
    let zone = fields
        .get("time_zone")
        .map_or(Some("UTC".to_owned()), |zone| read_time_zone(zone, report));
    let name = entry.key.value;
    let mut partitioning = Partitioning {
        name: name.to_owned(),
        period: period?,
        // Set below: parsing `from` needs a calendar, which is built from the other fields.
        first: PartitionNo(0),
        time_zone: zone?,
    };
    if !has_valid_name(&partitioning) {
        let message = format!("`{}` cannot be the name of a partition", sanitize(name));
        let help = "steps get it as a variable, so use a name such as `day`";
        report
            .error(DiagnosticCode::Partition, entry.key.span, message)
            .help(help);
        return None;
    }
    partitioning.first = read_first_partition(&Calendar::new(&partitioning).ok()?, from?, report)?;
    Some(partitioning)
}

/// Whether the partition's name, and the parameter names derived from it, can be given to steps.
fn has_valid_name(partitioning: &Partitioning) -> bool {
    let is_usable = |name: &String| {
        parameter::is_name(name) && !parameter::is_hidden(name) && !parameter::is_reserved(name)
    };
    let name = partitioning.name.as_str();
    is_reference_name(name)
        && name != SCHEDULED_TIME_PARAMETER
        && partitioning.parameter_names().iter().all(is_usable)
}

fn read_first_partition(
    calendar: &Calendar<'_>,
    from: Spanned<&str>,
    report: &mut Report<'_>,
) -> Option<PartitionNo> {
    if let Ok(number) = calendar.parse(from.value) {
        return Some(number);
    }
    let text = sanitize(from.value);
    let period = calendar.partitioning().period.as_str();
    let (message, help) = match calendar.parse_range(from.value) {
        Ok(range) => (
            format!("`{text}` is not the start of its {period}"),
            format!("write `from: {}`", calendar.key(*range.start())),
        ),
        Err(_) => (
            format!("`from` must be a date or a time since 1970, found `{text}`"),
            "for example, `from: 2026-06-01`".to_owned(),
        ),
    };

    report
        .error(DiagnosticCode::Partition, from.span, message)
        .help(help);
    None
}

fn read_triggers(
    on: Field<'_>,
    pipeline: &str,
    partition: Option<&str>,
    report: &mut Report<'_>,
) -> Option<Triggers> {
    let Some(map) = on.value.as_map() else {
        return on.reject("a mapping with `schedule`, `success` or `objects`", report);
    };
    let fields = Fields::read(map, key_tables::TRIGGERS, "`on`", report);
    let success = fields
        .get("success")
        .map(|field| read_upstream_pipelines(field, pipeline, report));
    Some(Triggers {
        schedule: fields
            .get("schedule")
            .and_then(|field| read_schedule_trigger(field, report)),
        success: success.unwrap_or_default(),
        objects: fields
            .get("objects")
            .and_then(|field| read_object_trigger(field, partition, report)),
    })
}

fn read_schedule_trigger(field: Field<'_>, report: &mut Report<'_>) -> Option<ScheduleTrigger> {
    const EXAMPLE: &str = "for example, `0 6 * * MON-FRI` runs at 06:00 on weekdays";
    let (cron, fields) =
        read_text_with_options(field, key_tables::SCHEDULE, "cron", EXAMPLE, report);
    let option = |key| fields?.get(key);
    let time_zone = option("time_zone").and_then(|field| read_time_zone(field, report));
    let catch_up = option("catch_up").and_then(|field| field.duration(report));
    let cron = cron?;
    if let Err(error) = cron.value.parse::<CronExpression>() {
        report
            .error(DiagnosticCode::Schedule, cron.span, error.to_string())
            .help(EXAMPLE);
        return None;
    }

    let cron = cron.value.split_whitespace().collect::<Vec<_>>().join(" ");
    Some(ScheduleTrigger {
        cron,
        time_zone,
        catch_up,
    })
}

fn read_upstream_pipelines(
    field: Field<'_>,
    pipeline: &str,
    report: &mut Report<'_>,
) -> Vec<String> {
    let mut names = Vec::new();
    for item in one_or_more(field, report) {
        let Some(name) = read_name(item, "pipeline", report) else {
            continue;
        };
        if name == pipeline {
            let message = format!("pipeline `{name}` cannot be triggered by its own success");
            let help = "name the pipelines that must succeed before this one starts";
            report
                .error(DiagnosticCode::Trigger, item.span(), message)
                .help(help);
        }
        names.push(name);
    }

    names.sort();
    names.dedup();
    names
}

fn read_object_trigger(
    field: Field<'_>,
    partition: Option<&str>,
    report: &mut Report<'_>,
) -> Option<ObjectTrigger> {
    const EXAMPLE: &str = "for example, `s3://bucket/incoming/` or `file:///srv/incoming/`";
    let (url, fields) =
        read_text_with_options(field, key_tables::OBJECTS, "prefix", EXAMPLE, report);
    let every = fields.and_then(|fields| fields.get("every"));
    let poll_interval = every
        .and_then(|every| every.duration(report))
        .unwrap_or(POLL_INTERVAL_DEFAULT);
    if let Some(every) = every
        && poll_interval < POLL_INTERVAL_MIN
    {
        report.error(
            DiagnosticCode::Duration,
            every.span(),
            "`every` must be at least 1s",
        );
    }

    let url = url?;
    let path = OBJECT_SCHEMES
        .iter()
        .find_map(|scheme| url.value.strip_prefix(scheme));
    if path.is_none_or(|path| path.is_empty() || path.starts_with('/')) {
        let message = format!(
            "`{}` is not an `s3://`, `gs://`, `az://` or `file:///` URL",
            sanitize(url.value)
        );
        report
            .error(DiagnosticCode::Trigger, url.span, message)
            .help(EXAMPLE);
        return None;
    }

    if !check_placeholders(url, partition, report) {
        return None;
    }

    Some(ObjectTrigger {
        url: url.value.to_owned(),
        poll_interval,
    })
}

/// Returns whether the placeholders in an object prefix are valid, and reports an error if not.
fn check_placeholders(
    url: Spanned<&str>,
    partition: Option<&str>,
    report: &mut Report<'_>,
) -> bool {
    // Remove the one allowed placeholder, such as `${day}`. Any that remains is an error.
    let placeholder = partition.map(|name| format!("${{{name}}}"));
    let rest = placeholder
        .as_ref()
        .map(|placeholder| url.value.replacen(placeholder, "", 1));
    if rest.as_deref().unwrap_or(url.value).contains("${") {
        let (message, help) = match placeholder {
            Some(placeholder) => (
                format!("the prefix can only contain `{placeholder}`, and only once"),
                None,
            ),
            None => (
                "the prefix can only have a placeholder if the pipeline has a `partition`".into(),
                Some("remove it; each run gets the URL of its object as `$object`".to_owned()),
            ),
        };

        report
            .error(DiagnosticCode::Trigger, url.span, message)
            .help_if(help);
        return false;
    }
    true
}

fn read_alert_rules(field: Field<'_>, report: &mut Report<'_>) -> Vec<AlertRule> {
    one_or_more(field, report)
        .into_iter()
        .filter_map(|item| read_alert_rule(item, report))
        .collect()
}

fn read_alert_rule(field: Field<'_>, report: &mut Report<'_>) -> Option<AlertRule> {
    const EXAMPLE: &str = "for example, `notify: [{on: [failure, late], to: team-slack}]`";
    let Some(map) = field.value.as_map() else {
        return field.reject("a list of mappings with `on` and `to`", report);
    };
    let fields = Fields::read(map, key_tables::ALERT_RULE, "an entry of `notify`", report);
    let notifier = required(field, &fields, "to", EXAMPLE, report)
        .and_then(|to| read_name(to, "notifier", report));
    let mut events: Vec<AlertEvent> =
        one_or_more(required(field, &fields, "on", EXAMPLE, report)?, report)
            .into_iter()
            .filter_map(|event| read_keyword(event, &AlertEvent::ALL, AlertEvent::as_str, report))
            .collect();
    events.sort();
    events.dedup();
    Some(AlertRule {
        events,
        notifier: notifier?,
    })
}

/// Reads a setting with a short and a long form, such as `schedule: TEXT` and
/// `schedule: {cron: TEXT, time_zone: UTC}`, where `key` is `cron`.
///
/// Returns the text (None after an error) and the fields of the long form (None for the short one).
fn read_text_with_options<'t>(
    field: Field<'t>,
    keys: Keys,
    key: &str,
    example: &str,
    report: &mut Report<'_>,
) -> (Option<Spanned<&'t str>>, Option<Fields<'t>>) {
    let owner = format!("`{}`", field.key.value);
    let fields = field
        .value
        .as_map()
        .map(|map| Fields::read(map, keys, &owner, report));
    let main = fields.map_or(Some(field), |fields| {
        required(field, &fields, key, example, report)
    });
    let text = main.and_then(|main| main.text(report));
    if let Some(text) = text.filter(|text| text.value.len() > TEXT_BYTES_MAX) {
        let message = format!("`{key}` must be at most {TEXT_BYTES_MAX} bytes");
        report.error(DiagnosticCode::TooLarge, text.span, message);
        return (None, fields);
    }
    (text, fields)
}

fn required<'t>(
    owner: Field<'t>,
    fields: &Fields<'t>,
    key: &str,
    example: &str,
    report: &mut Report<'_>,
) -> Option<Field<'t>> {
    let field = fields.get(key);
    if field.is_none() && !fields.has_misspelling_of(key) {
        let message = format!("`{}` is missing `{key}`", sanitize(owner.key.value));
        report
            .error(DiagnosticCode::MissingKey, owner.span(), message)
            .help(example);
    }
    field
}

/// The items of a list, or the value itself.
fn one_or_more<'t>(field: Field<'t>, report: &mut Report<'_>) -> Vec<Field<'t>> {
    let View::List(list) = field.value.view() else {
        return vec![field];
    };
    let items: Vec<_> = list
        .iter()
        .map(|value| Field {
            key: field.key,
            value,
        })
        .collect();
    let key = field.key.value;
    if items.is_empty() {
        report.error(
            DiagnosticCode::Empty,
            field.key.span,
            format!("`{key}` is empty"),
        );
    } else if items.len() > SETTINGS_ENTRIES_MAX {
        let message = format!("`{key}` must have at most {SETTINGS_ENTRIES_MAX} entries");
        report.error(DiagnosticCode::TooLarge, field.key.span, message);
    }
    items
}

fn read_keyword<T: Copy>(
    field: Field<'_>,
    all: &[T],
    word_of: fn(T) -> &'static str,
    report: &mut Report<'_>,
) -> Option<T> {
    let text = field.text(report)?;
    let found = all
        .iter()
        .copied()
        .find(|candidate| word_of(*candidate) == text.value);
    if found.is_none() {
        let words: Vec<&str> = all.iter().copied().map(word_of).collect();
        let key = field.key.value;
        let found = sanitize(text.value);
        let message = format!(
            "`{key}` must be one of {}, found `{found}`",
            words.join(", ")
        );
        let help = did_you_mean(text.value, words.iter().copied());
        report
            .error(DiagnosticCode::WrongType, text.span, message)
            .help_if(help);
    }
    found
}

/// The name of a pipeline or a notifier.
fn read_name(field: Field<'_>, what: &str, report: &mut Report<'_>) -> Option<String> {
    let name = field.text(report)?;
    if !is_pipeline_name(name.value) {
        let message = format!("invalid {what} name `{}`", sanitize(name.value));
        report
            .error(DiagnosticCode::Trigger, name.span, message)
            .help(PIPELINE_NAME_RULE);
        return None;
    }
    Some(name.value.to_owned())
}

fn read_time_zone(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = field.text(report)?;
    // Store the canonical spelling of the name, because systemd is case-sensitive.
    let zone = schedule::time_zone(text.value).ok();
    let name = zone.and_then(|zone| zone.iana_name().map(str::to_owned));
    if name.is_none() {
        let message = format!("unknown time zone `{}`", sanitize(text.value));
        let help = "use an IANA name such as `Europe/Oslo` or `UTC`";
        report
            .error(DiagnosticCode::Schedule, text.span, message)
            .help(help);
    }
    name
}
