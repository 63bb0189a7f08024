//! Reads the keys `on` and `refresh`, which say when a deployed pipeline runs.
//!
//! Each entry of `on` is a cron `schedule`, the `success` of other pipelines, or new `objects` in a
//! bucket. Some options count in periods, such as days, and therefore need the pipeline's
//! `partition`.

use std::ops::RangeInclusive;

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{ObjectTrigger, ScheduleTrigger, Triggers};
use dagmar_types::limits::MAPPING_PERIODS_MAX;
use dagmar_types::partition::{Dependency, Partitioning};
use dagmar_types::schedule::CronExpression;
use dagmar_types::time::Span;

use super::partition::PARTITION_EXAMPLE;
use super::values::{one_or_more, read_name, read_time_zone, required};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::field_reader::{Field, Fields};
use crate::spec::key_tables::{self, Keys};

const OBJECT_SCHEMES: [&str; 4] = ["s3://", "gs://", "az://", "file:///"];
const POLL_INTERVAL_DEFAULT: Span = Span::from_secs(60);
const POLL_INTERVAL_MIN: Span = Span::from_secs(1);
/// The limit of a cron expression or a URL. It keeps the settings within the size a graph allows.
const TEXT_BYTES_MAX: usize = 1_024;

/// The pipeline whose triggers are being read.
#[derive(Clone, Copy)]
pub(super) struct TriggerOwner<'a> {
    pub(crate) name: &'a str,
    /// Whether the file has the key `partition`, even an invalid one.
    pub(crate) has_partition: bool,
    pub(crate) partitioning: Option<&'a Partitioning>,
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

pub(super) fn read_triggers(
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

pub(super) fn read_refresh(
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

/// Reads `on.catch_up`, which can also be written as `on.schedule.catch_up`.
fn read_catch_up(
    on: &Fields<'_>,
    owner: TriggerOwner<'_>,
    report: &mut Report<'_>,
) -> Option<Span> {
    let schedule = on.get("schedule");
    let in_schedule = schedule.and_then(|schedule| schedule.value.as_map()?.field("catch_up"));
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
    let mut dependencies = SortedSet::new();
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

    let date_parts = partitioning.date_placeholders(url.value);
    let mut names = date_parts.to_vec();
    if names.is_empty() {
        names.push(&partitioning.name);
    }
    names.extend(partitioning.key_parameter());
    let allowed: Vec<String> = names.iter().map(|name| format!("${{{name}}}")).collect();

    let parts = &allowed[..date_parts.len()];
    if let Some(missing) = parts.iter().find(|part| !url.value.contains(*part)) {
        let period = partitioning.period.noun();
        let message =
            format!("the prefix needs `{missing}` to tell which {period} an object is for");
        report.error(DiagnosticCode::Trigger, url.span, message);
        return false;
    }

    // Remove each allowed placeholder once. Any that remains is an error.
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
