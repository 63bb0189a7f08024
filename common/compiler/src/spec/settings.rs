//! The keys about a pipeline as a whole: `partition`, `on`, `refresh`, `max_runs`, `deadline` and
//! `notify`.
//!
//! They say when runs start and who is told about them. A partition is the period, such as one day,
//! whose data a run processes. A bound parameter gets its value from the partition or the schedule.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use dagmar_common::graph::{
    AlertEvent, AlertRule, Dependency, OBJECT_PARAMETER, ObjectTrigger, PIPELINE_NAME_RULE,
    ParameterKind, Partitioning, PipelineSettings, SCHEDULED_TIME_PARAMETER, SETTINGS_ENTRIES_MAX,
    ScheduleTrigger, Triggers, is_pipeline_name,
};
use dagmar_common::limits::{MAPPING_PERIODS_MAX, PARTITION_KEYS_MAX};
use dagmar_common::parameter;
use dagmar_common::partition::{
    Calendar, KeyDimension, PARTITION_KEY_RULE, PartitionKey, PartitionNo, Period,
};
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

const KEYS: [&str; 6] = [
    "partition",
    "on",
    "refresh",
    "max_runs",
    "deadline",
    "notify",
];
const OBJECT_SCHEMES: [&str; 4] = ["s3://", "gs://", "az://", "file:///"];
const POLL_INTERVAL_DEFAULT: Span = Span::from_secs(60);
const POLL_INTERVAL_MIN: Span = Span::from_secs(1);
/// The limit of a cron expression or a URL. It keeps the settings within the size a graph allows.
const TEXT_BYTES_MAX: usize = 1_024;
const MAX_RUNS_MAX: u64 = 1_000_000;
const PARTITION_EXAMPLE: &str = "for example, `partition: {day: {every: day, from: 2026-10-01}}`";

/// The pipeline whose triggers are being read.
#[derive(Clone, Copy)]
struct TriggerOwner<'a> {
    name: &'a str,
    /// Whether the file has the key `partition`, even an invalid one.
    has_partition: bool,
    partitioning: Option<&'a Partitioning>,
}

impl<'a> TriggerOwner<'a> {
    /// The partitioning that a key needs. If this returns None, an error has been reported.
    fn partitioning_for(
        self,
        field: Field<'_>,
        report: &mut Report<'_>,
    ) -> Option<&'a Partitioning> {
        if !self.has_partition {
            let message = format!("`{}` needs a pipeline with a `partition`", field.key.value);
            report
                .error(DiagnosticCode::Partition, field.key.span, message)
                .help(PARTITION_EXAMPLE);
        }
        self.partitioning
    }
}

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
    let partitioning = partition.and_then(|field| read_partitioning(field, report));
    let owner = TriggerOwner {
        name,
        has_partition: partition.is_some(),
        partitioning: partitioning.as_ref(),
    };
    let triggers = fields
        .get("on")
        .and_then(|on| read_triggers(on, owner, report));
    let refresh = fields
        .get("refresh")
        .and_then(|field| read_refresh(field, owner, report));
    let max_runs = fields
        .get("max_runs")
        .and_then(|max_runs| max_runs.unsigned(1, MAX_RUNS_MAX, report));
    let settings = PipelineSettings {
        partition: partitioning,
        refresh,
        referenced: Vec::new(),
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
        let is_key = settings.key_parameter() == Some(parameter.name.value);
        if is_key || settings.binds(parameter.name.value) {
            check_bound_parameter(parameter, is_key, report);
        }
    }
    settings
}

/// Checks that the declaration of a bound parameter does not conflict with the value that the
/// partition or the schedule gives it.
fn check_bound_parameter(parameter: &ParameterSpec<'_>, is_key: bool, report: &mut Report<'_>) {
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
        Any | Text => true,
        DateTime => !is_key,
        Date => !is_key && !is_scheduled_time,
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

/// Reads the entry for the period, which is a mapping, and the optional list of keys.
fn read_partitioning(field: Field<'_>, report: &mut Report<'_>) -> Option<Partitioning> {
    if matches!(field.value.view(), View::Invalid) {
        return None;
    }
    let mut periods = Vec::new();
    let mut lists = Vec::new();
    if let Some(map) = field.value.as_map() {
        for (key, value) in map.iter() {
            match value.view() {
                View::Map(_) => periods.push(Field { key, value }),
                _ => lists.push(Field { key, value }),
            }
        }
    }

    let [period] = periods[..] else {
        let message = "`partition` must map one parameter name to its `every` and `from`";
        report
            .error(DiagnosticCode::Partition, field.span(), message)
            .help(PARTITION_EXAMPLE);
        return None;
    };
    if let Some(extra) = lists.get(1) {
        let message = "`partition` can have only one list of keys";
        report
            .error(DiagnosticCode::Partition, extra.key.span, message)
            .help("combine the lists, as in `market: [eu-retail, eu-trade, us-retail]`");
        return None;
    }

    let mut partitioning = read_periods(period, report)?;
    if let Some(list) = lists.first() {
        partitioning.dimension = Some(read_keys(*list, &partitioning, report)?);
    }
    Some(partitioning)
}

fn read_keys(
    entry: Field<'_>,
    periods: &Partitioning,
    report: &mut Report<'_>,
) -> Option<KeyDimension> {
    let name = entry.key.value;
    if !is_usable_name(name) || name == OBJECT_PARAMETER || periods.determines(name) {
        let message = format!("`{}` cannot be the name of the keys", sanitize(name));
        report
            .error(DiagnosticCode::Partition, entry.key.span, message)
            .help("steps get it as a variable of its own, so use a name such as `customer`");
        return None;
    }

    let mut keys = BTreeSet::new();
    for value in entry.list(report)?.iter() {
        let text = Field { value, ..entry }.text(report)?;
        let Some(key) = PartitionKey::new(text.value) else {
            let message = format!("invalid key `{}`", sanitize(text.value));
            report
                .error(DiagnosticCode::Partition, text.span, message)
                .help(PARTITION_KEY_RULE);
            return None;
        };
        keys.insert(key);
    }

    if !(1..=PARTITION_KEYS_MAX).contains(&keys.len()) {
        let message = format!("`{name}` must list from 1 to {PARTITION_KEYS_MAX} keys");
        report.error(DiagnosticCode::Partition, entry.key.span, message);
        return None;
    }
    Some(KeyDimension {
        name: name.to_owned(),
        keys: keys.into_iter().collect(),
    })
}

fn read_periods(entry: Field<'_>, report: &mut Report<'_>) -> Option<Partitioning> {
    let fields = Fields::read(
        entry.map(report)?,
        key_tables::PARTITION,
        "a partition",
        report,
    );
    let period = required(entry, &fields, "every", PARTITION_EXAMPLE, report)
        .and_then(|every| read_period(every, report));
    let from = required(entry, &fields, "from", PARTITION_EXAMPLE, report)
        .and_then(|from| from.text(report));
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
        dimension: None,
    };
    let names = partitioning.parameter_names();
    if !names.iter().all(|name| is_usable_name(name)) {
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

fn read_period(field: Field<'_>, report: &mut Report<'_>) -> Option<Period> {
    let text = field.text(report)?;
    let period = Period::parse(text.value);
    if period.is_none() {
        let message = format!(
            "`every` must be one of hour, day, week, month, or a part of a day, found `{}`",
            sanitize(text.value)
        );
        report
            .error(DiagnosticCode::Partition, text.span, message)
            .help("hours must divide a day, as `4h` does, and minutes an hour, as `15m` does");
    }
    period
}

/// Whether a parameter of the partition can be given to steps under this name.
fn is_usable_name(name: &str) -> bool {
    is_reference_name(name)
        && parameter::is_name(name)
        && !parameter::is_hidden(name)
        && !parameter::is_reserved(name)
        && name != SCHEDULED_TIME_PARAMETER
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
    let period = calendar.partitioning().period.noun();
    let (message, help) = match calendar.parse_range(from.value) {
        Ok(range) => (
            format!("`{text}` is not the start of its {period}"),
            format!("write `from: {}`", calendar.label(*range.start())),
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

fn read_refresh(
    field: Field<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<Span> {
    owner.partitioning_for(field, report)?;
    read_time_window(field, report)
}

/// Reads a duration that must have a unit, because whoever writes `refresh: 7` does not mean seconds.
fn read_time_window(field: Field<'_>, report: &mut Report<'_>) -> Option<Span> {
    if field.text(report)?.value.parse::<u64>().is_ok() {
        return field.reject("a duration with a unit, such as `7d`", report);
    }
    field.duration(report)
}

fn read_triggers(
    on: Field<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<Triggers> {
    let Some(map) = on.value.as_map() else {
        return on.reject("a mapping with `schedule`, `success` or `objects`", report);
    };
    let fields = Fields::read(map, key_tables::TRIGGERS, "`on`", report);
    let success = fields
        .get("success")
        .map(|field| read_dependencies(field, owner, report));
    Some(Triggers {
        schedule: fields
            .get("schedule")
            .and_then(|field| read_schedule_trigger(field, report)),
        success: success.unwrap_or_default(),
        objects: fields
            .get("objects")
            .and_then(|field| read_object_trigger(field, owner, report)),
        catch_up: read_catch_up(&fields, owner, report),
    })
}

/// Reads `on.catch_up`, which can also be written as `on.schedule.catch_up`.
fn read_catch_up(
    on: &Fields<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<Span> {
    let schedule = on.get("schedule");
    let in_schedule = schedule
        .and_then(|schedule| schedule.value.as_map())
        .and_then(|map| map.iter().find(|(key, _)| key.value == "catch_up"))
        .map(|(key, value)| Field { key, value });
    let Some(field) = on.get("catch_up") else {
        return in_schedule?.duration(report);
    };

    let message = if in_schedule.is_some() {
        "`catch_up` is also set under `schedule`"
    } else if schedule.is_none() && !owner.has_partition {
        "`catch_up` has no effect without a `schedule` or a `partition`"
    } else {
        return read_time_window(field, report);
    };
    report
        .error(DiagnosticCode::Trigger, field.key.span, message)
        .help("remove it");
    None
}

fn read_schedule_trigger(field: Field<'_>, report: &mut Report<'_>) -> Option<ScheduleTrigger> {
    const EXAMPLE: &str = "for example, `0 6 * * MON-FRI` runs at 06:00 on weekdays";
    let (cron, fields) =
        read_text_with_options(field, key_tables::SCHEDULE, "cron", EXAMPLE, report);
    let time_zone = fields
        .and_then(|fields| fields.get("time_zone"))
        .and_then(|field| read_time_zone(field, report));
    let cron = cron?;
    if let Err(error) = cron.value.parse::<CronExpression>() {
        report
            .error(DiagnosticCode::Schedule, cron.span, error.to_string())
            .help(EXAMPLE);
        return None;
    }

    let cron = cron.value.split_whitespace().collect::<Vec<_>>().join(" ");
    Some(ScheduleTrigger { cron, time_zone })
}

fn read_dependencies(
    field: Field<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Vec<Dependency> {
    let mut dependencies = BTreeSet::new();
    for item in one_or_more(field, report) {
        let Some(dependency) = read_dependency(item, owner, report) else {
            continue;
        };
        let name = &dependency.pipeline;
        if name == owner.name && !dependency.mapping.is_in_past() {
            let message = format!("pipeline `{name}` cannot be triggered by its own success");
            let help = if owner.has_partition {
                format!("for its previous partition, write `{{pipeline: {name}, offset: -1}}`")
            } else {
                "name the pipelines that must succeed before this one starts".to_owned()
            };
            report
                .error(DiagnosticCode::Trigger, item.span(), message)
                .help(help);
        }
        dependencies.insert(dependency);
    }
    dependencies.into_iter().collect()
}

/// Reads `orders`, or `{pipeline: orders, offset: -1, window: 7d}`.
fn read_dependency(
    item: Field<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<Dependency> {
    const EXAMPLE: &str = "for example, `success: [{pipeline: orders, window: 7d}]`";
    const MAX: i32 = MAPPING_PERIODS_MAX.cast_signed();
    let Some(map) = item.value.as_map() else {
        return read_name(item, "pipeline", report).map(Dependency::on);
    };
    let fields = Fields::read(map, key_tables::DEPENDENCY, "an entry of `success`", report);
    let name = required(item, &fields, "pipeline", EXAMPLE, report)?;

    let mut dependency = Dependency::on(read_name(name, "pipeline", report)?);
    if let Some(field) = fields.get("offset") {
        dependency.mapping.offset = read_period_count(field, -MAX..=MAX, owner, report)?;
    }
    if let Some(field) = fields.get("window") {
        dependency.mapping.window =
            read_period_count(field, 1..=MAX, owner, report)?.unsigned_abs();
    }
    Some(dependency)
}

/// Reads a number of the pipeline's own periods, which may be written as a duration.
fn read_period_count(
    field: Field<'_>,
    allowed: RangeInclusive<i32>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<i32> {
    let period = owner.partitioning_for(field, report)?.period;
    let text = field.text(report)?;
    if let Some(count) = period.parse_count(text.value)
        && allowed.contains(&count)
    {
        return Some(count);
    }

    let message = format!(
        "`{}` must be a whole number of {}s from {} to {}, found `{}`",
        field.key.value,
        period.noun(),
        allowed.start(),
        allowed.end(),
        sanitize(text.value)
    );
    report
        .error(DiagnosticCode::Trigger, text.span, message)
        .help("it counts the periods of this pipeline, as in `window: 3` or `offset: -1`");
    None
}

fn read_object_trigger(
    field: Field<'_>,
    owner: TriggerOwner<'_>,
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

    if !check_placeholders(url, owner, report) {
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
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> bool {
    if !url.value.contains("${") {
        return true;
    }
    let Some(partitioning) = owner.partitioning else {
        // An invalid partition has its own error.
        if !owner.has_partition {
            let message =
                "the prefix can only have a placeholder if the pipeline has a `partition`";
            report
                .error(DiagnosticCode::Trigger, url.span, message)
                .help("remove it; each run gets the URL of its object as `$object`");
        }
        return false;
    };

    // Remove each allowed placeholder once. Any that remains is an error.
    let mut allowed = vec![format!("${{{}}}", partitioning.name)];
    allowed.extend(
        partitioning
            .key_parameter()
            .map(|name| format!("${{{name}}}")),
    );
    let mut rest = url.value.to_owned();
    for placeholder in &allowed {
        rest = rest.replacen(placeholder, "", 1);
    }
    if rest.contains("${") {
        let allowed = allowed.join("` and `");
        let message = format!("the prefix can only contain `{allowed}`, and only once");
        report.error(DiagnosticCode::Trigger, url.span, message);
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
