//! Reads the kinds of values that occur under `partition`, `on` and `notify`, such as names and
//! time zones. Mistakes are added to the `Report`.

use dagmar_types::graph::SETTINGS_ENTRIES_MAX;
use dagmar_types::ids::{PIPELINE_NAME_RULE, is_pipeline_name};
use dagmar_types::schedule;

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::field_reader::{Field, Fields};
use crate::suggest::did_you_mean;
use crate::yaml::View;

/// Looks up `key` among the `fields` of the mapping `owner`. If it is missing, reports an error
/// with `example` as its help, unless a misspelling of the key was already reported.
pub(super) fn required<'t>(
    owner: Field<'t>,
    fields: &Fields<'t>,
    key: &str,
    example: &str,
    report: &mut Report<'_>,
) -> Option<Field<'t>> {
    let name = format!("`{}`", sanitize(owner.key.value));
    fields.required(key, &name, owner.span(), Some(example), report)
}

/// The items of a list, or the value itself.
pub(super) fn one_or_more<'t>(field: Field<'t>, report: &mut Report<'_>) -> Vec<Field<'t>> {
    if !matches!(field.value.view(), View::List(_)) {
        return vec![field];
    }
    let items = field.elements(report);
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

pub(super) fn read_keyword<T: Copy>(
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
pub(super) fn read_name(field: Field<'_>, what: &str, report: &mut Report<'_>) -> Option<String> {
    let name = field.text(report)?;
    if !is_pipeline_name(name.value) {
        let what = format!("{what} name");
        report.invalid(DiagnosticCode::Trigger, &what, name, PIPELINE_NAME_RULE);
        return None;
    }
    Some(name.value.to_owned())
}

pub(super) fn read_time_zone(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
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
