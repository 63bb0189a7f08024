//! The keys about a pipeline as a whole: `partition`, `on`, `refresh`, `max_runs`, `deadline` and
//! `notify`.
//!
//! They say when runs start and who is told about them. A partition is the period, such as one day,
//! whose data a run processes. A bound parameter gets its value from the partition or the schedule.

mod partition;
mod triggers;
mod values;

use dagmar_types::graph::{AlertEvent, AlertRule, PipelineSettings, SCHEDULED_TIME_PARAMETER};
use dagmar_types::parameter_kind::ParameterKind;

use self::partition::read_partitioning;
use self::triggers::{TriggerOwner, read_refresh, read_triggers};
use self::values::{one_or_more, read_keyword, read_name, required};
use super::field_reader::{Field, Fields};
use super::{ParameterSpec, describe_kind, key_tables};
use crate::diagnostic::{DiagnosticCode, Report};

const KEYS: [&str; 6] = [
    "partition",
    "on",
    "refresh",
    "max_runs",
    "deadline",
    "notify",
];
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
        let name = parameter.name.value;
        let partitioning = settings.partition.as_ref();
        let is_range = partitioning.is_some_and(|own| own.has_ranges() && own.name == name);
        let is_text = is_range || settings.key_parameter() == Some(name);
        if is_text || settings.binds(name) {
            check_bound_parameter(parameter, is_text, report);
        }
    }
    settings
}

/// Checks that the declaration of a bound parameter does not conflict with the value that the
/// partition or the schedule gives it.
fn check_bound_parameter(parameter: &ParameterSpec<'_>, is_text: bool, report: &mut Report<'_>) {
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
        DateTime => !is_text,
        Date => !is_text && !is_scheduled_time,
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
