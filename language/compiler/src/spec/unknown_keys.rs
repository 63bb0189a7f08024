//! The diagnostic for a key that its mapping does not have.
//!
//! The help guesses what was meant: a typo (`comand`), or a valid key in the wrong place
//! (`iterate_on` in a task).

use super::key_tables::{
    CONFIGURATION, Keys, PIPELINE, Presence, SECTION, STEP, STEP_TABLES, TASK,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::nearest;

/// The keys that determine the order of steps.
const EDGE_KEYS: [&str; 4] = ["needs", "next", "on_failure", "start_at"];

/// What the author of an unknown key probably meant.
#[derive(Clone, Copy, Debug)]
pub(super) enum Suggestion {
    Misspelling(&'static str),
    /// A key of another mapping.
    Misplaced(&'static Keys),
}

impl Suggestion {
    pub fn find(name: &str, keys: &Keys) -> Option<Suggestion> {
        let similar = nearest(name, keys.names());

        // `branches` in a map is more likely a misspelt `branch` than a misplaced key.
        if let Some(similar) = similar
            && let Some(key) = keys.get(similar)
            && key.presence == Presence::Required
        {
            return Some(Suggestion::Misspelling(similar));
        }

        Suggestion::find_elsewhere(name, keys).or(similar.map(Suggestion::Misspelling))
    }

    /// Looks in the mappings that are easily confused: steps, branches and the top level.
    fn find_elsewhere(name: &str, keys: &Keys) -> Option<Suggestion> {
        let easily_confused = [&PIPELINE, &SECTION, &STEP];
        if !easily_confused.iter().any(|table| keys.includes(table)) {
            return None;
        }
        let mut tables = [&STEP]
            .into_iter()
            .chain(STEP_TABLES)
            .chain([&PIPELINE, &CONFIGURATION]);
        tables
            .find(|table| table.has(name))
            .map(Suggestion::Misplaced)
    }

    /// Whether the unknown key explains why the mapping lacks the key `name`.
    pub fn stands_for(self, name: &str, keys: &Keys) -> bool {
        match self {
            Suggestion::Misspelling(known) => known == name,
            // The mapping was read as a task, the default type, and is probably another step.
            Suggestion::Misplaced(table) => keys.id == TASK.id && table.includes(&STEP),
        }
    }

    fn help(self, name: &str) -> String {
        match self {
            Suggestion::Misspelling(known) => format!("did you mean `{known}`?"),
            Suggestion::Misplaced(table) => format!("`{name}` belongs {}", table.location()),
        }
    }
}

/// Reports a key that `keys` does not have. `owner` names the mapping, such as `a task`.
pub(super) fn reject(key: Spanned<&str>, keys: &Keys, owner: &str, report: &mut Report<'_>) {
    let name = key.value;
    if keys.planned.contains(&name) {
        let message = format!("`{name}` is not supported yet");
        let help = Suggestion::find_elsewhere(name, keys).map(|suggestion| suggestion.help(name));
        report
            .error(DiagnosticCode::NotImplemented, key.span, message)
            .help_if(help);
        return;
    }

    if keys.allows_unknown {
        return;
    }
    let message = format!("unknown key `{}` in {owner}", sanitize(name));
    // The error will only be counted, so skip the search for a suggestion.
    if report.is_full() {
        report.error(DiagnosticCode::UnknownKey, key.span, message);
        return;
    }

    let help = match Suggestion::find(name, keys) {
        Some(suggestion) => {
            // A misspelt `needs` leaves an edge out. Suppress the warnings that would follow from
            // that.
            if let Suggestion::Misspelling(known) = suggestion {
                report.lacks_edges |= EDGE_KEYS.contains(&known);
            }
            suggestion.help(name)
        }
        None => {
            let names: Vec<_> = keys.all().map(|key| key.name).collect();
            format!(
                "expected one of {}; custom keys must start with `x-`",
                names.join(", ")
            )
        }
    };

    report
        .error(DiagnosticCode::UnknownKey, key.span, message)
        .help(help);
}
