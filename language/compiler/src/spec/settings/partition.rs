//! Reads the key `partition`, which divides a pipeline's data into the slices that its runs
//! process.
//!
//! In `partition: {day: {every: day, from: 2026-10-01}, customer: [acme, globex]}`, the entry `day`
//! defines the periods, and the optional entry `customer` lists the keys. There is one
//! partition for each period and key.
//!
//! A function that finds a mistake adds an error to the `Report` and returns None.

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{OBJECT_PARAMETER, SCHEDULED_TIME_PARAMETER};
use dagmar_types::limits::{PARTITION_KEYS_MAX, RANGE_PERIODS_MAX};
use dagmar_types::parameter;
use dagmar_types::partition::{
    Calendar, KeyDimension, PARTITION_KEY_RULE, PartitionKey, PartitionNo, Partitioning, Period,
};
use dagmar_types::template::is_reference_name;

use super::values::{read_time_zone, required};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::field_reader::{Field, Fields};
use crate::spec::key_tables;
use crate::yaml::View;

pub(super) const PARTITION_EXAMPLE: &str =
    "for example, `partition: {day: {every: day, from: 2026-10-01}}`";

/// Reads the entry for the period, which is a mapping, and the optional list of keys.
pub(super) fn read_partitioning(field: Field<'_>, report: &mut Report<'_>) -> Option<Partitioning> {
    if matches!(field.value.view(), View::Invalid) {
        return None;
    }
    let entries = field
        .value
        .as_map()
        .into_iter()
        .flat_map(|map| map.fields());
    let (periods, lists): (Vec<_>, Vec<_>) =
        entries.partition(|entry| entry.value.as_map().is_some());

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

    let mut keys = SortedMap::new();
    for value in entry.list(report)?.iter() {
        let item = Field { value, ..entry };
        let (key, start) = read_key(item, periods, report)?;
        if keys.get(&key).is_some_and(|other| *other != start) {
            let message = format!("`{key}` is listed twice, with different starts");
            report.error(DiagnosticCode::Partition, item.span(), message);
            return None;
        }
        keys.insert(key, start);
    }

    if !(1..=PARTITION_KEYS_MAX).contains(&keys.len()) {
        let message = format!("`{name}` must list from 1 to {PARTITION_KEYS_MAX} keys");
        report.error(DiagnosticCode::Partition, entry.key.span, message);
        return None;
    }
    Some(KeyDimension {
        name: name.to_owned(),
        keys: keys.keys().cloned().collect(),
        starts: keys
            .into_iter()
            .filter_map(|(key, start)| Some((key, start?)))
            .collect(),
    })
}

/// Reads `acme`, or `{key: acme, from: 2026-11-01}`.
fn read_key(
    mut item: Field<'_>,
    periods: &Partitioning,
    report: &mut Report<'_>,
) -> Option<(PartitionKey, Option<PartitionNo>)> {
    const EXAMPLE: &str = "for example, `customer: [acme, {key: globex, from: 2026-11-01}]`";
    let mut start = None;
    if let Some(map) = item.value.as_map() {
        let fields = Fields::read(map, key_tables::PARTITION_KEY, "a partition key", report);
        let key = required(item, &fields, "key", EXAMPLE, report)?;
        let from = required(item, &fields, "from", EXAMPLE, report)?.text(report)?;

        // The date stays valid if the `from` of the periods moves past it.
        let all_periods = Partitioning {
            first: PartitionNo(0),
            ..periods.clone()
        };
        let calendar = Calendar::new(&all_periods).ok()?;
        start = Some(read_first_partition(&calendar, from, report)?);
        item = key;
    }

    let text = item.text(report)?;
    let Some(key) = PartitionKey::new(text.value) else {
        report.invalid(DiagnosticCode::Partition, "key", text, PARTITION_KEY_RULE);
        return None;
    };
    Some((key, start))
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
    let max_per_run = fields
        .get("max_per_run")
        .and_then(|count| count.unsigned(1, RANGE_PERIODS_MAX.into(), report));
    let name = entry.key.value;
    let mut partitioning = Partitioning {
        name: name.to_owned(),
        period: period?,
        // Set below: parsing `from` needs a calendar, which is built from the other fields.
        first: PartitionNo(0),
        time_zone: zone?,
        dimension: None,
        max_per_run: max_per_run.unwrap_or(1) as u32,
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
