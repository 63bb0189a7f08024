//! The `schedule` key: when a pipeline runs automatically.

use dagmar_common::schedule::{CronExpression, Schedule};
use jiff::tz::TimeZone;

use super::field_reader::{Field, Fields};
use super::key_tables;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::View;

/// Reads `0 6 * * MON-FRI`, or a mapping that also has a time zone.
pub(super) fn read(field: Field<'_>, report: &mut Report<'_>) -> Option<Schedule> {
    let (cron, time_zone) = match field.value.view() {
        View::Map(map) => {
            let fields = Fields::read(map, key_tables::SCHEDULE, "`schedule`", report);
            let Some(cron) = fields.get("cron") else {
                if !fields.has_misspelling_of("cron") {
                    let help = "for example, `cron: 0 6 * * MON-FRI`";
                    report
                        .error(
                            DiagnosticCode::Schedule,
                            field.key.span,
                            "`schedule` is missing `cron`",
                        )
                        .help(help);
                }
                return None;
            };
            let time_zone = match fields.get("time_zone") {
                Some(field) => Some(time_zone(field, report)?),
                None => None,
            };
            (cron, time_zone)
        }
        _ => (field, None),
    };
    let text = cron.text(report)?;
    match text.value.parse::<CronExpression>() {
        Ok(cron) => Some(Schedule { cron, time_zone }),
        Err(error) => {
            let help = "for example, `0 6 * * MON-FRI` runs at 06:00 on weekdays";
            report.error(DiagnosticCode::Schedule, text.span, error.to_string()).help(help);
            None
        }
    }
}

fn time_zone(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = field.text(report)?;
    let zone = TimeZone::get(text.value).ok();
    // The canonical name, because systemd is case-sensitive.
    let name = zone.and_then(|zone| zone.iana_name().map(str::to_owned));
    if name.is_none() {
        let message = format!("unknown time zone `{}`", sanitize(text.value));
        let help = "use an IANA name such as `Europe/Oslo` or `UTC`";
        report.error(DiagnosticCode::Schedule, text.span, message).help(help);
    }
    name
}
