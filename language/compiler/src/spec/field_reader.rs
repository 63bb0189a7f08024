//! Reading of mappings whose keys are checked against a table.
//!
//! A reader such as `Field::text` reports a wrong value itself and returns `None`. Callers
//! therefore skip the value or use a default without another message; the reported error still
//! fails the compilation.

use super::key_tables::Keys;
use super::unknown_keys::{self, Suggestion};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::{SourceSpan, Spanned};
use crate::yaml::{List, Map, Scalar, View, Yaml};

/// A mapping after its keys were checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'t> {
    map: Map<'t>,
    keys: Keys,
}

/// A key with its value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Field<'t> {
    pub(crate) key: Spanned<&'t str>,
    pub(crate) value: Yaml<'t>,
}

/// Whether a key is an error. Keys that start with `x-` are the user's own.
fn is_rejected(key: &str, keys: &Keys) -> bool {
    !key.starts_with("x-") && !keys.has(key)
}

impl<'t> Map<'t> {
    pub fn fields(self) -> impl Iterator<Item = Field<'t>> {
        self.iter().map(|(key, value)| Field { key, value })
    }

    pub fn field(self, name: &str) -> Option<Field<'t>> {
        self.fields().find(|field| field.key.value == name)
    }
}

impl<'t> Fields<'t> {
    /// Reports all keys that are not in `keys`. `owner` names the mapping in messages: "a branch".
    pub fn read(map: Map<'t>, keys: Keys, owner: &str, report: &mut Report<'_>) -> Self {
        for (key, _) in map.iter().filter(|(key, _)| is_rejected(key.value, &keys)) {
            unknown_keys::reject(key, &keys, owner, report);
        }
        Fields { map, keys }
    }

    /// True if an unknown key was reported that probably stands for `name`, which then need not be
    /// reported as missing. Also true if the key suggests that a task was meant to be another type of
    /// step, which may not need `name` at all.
    pub fn has_misspelling_of(&self, name: &str) -> bool {
        let rejected = self
            .map
            .iter()
            .filter(|(key, _)| is_rejected(key.value, &self.keys));
        let mut suggestions =
            rejected.filter_map(|(key, _)| Suggestion::find(key.value, &self.keys));
        suggestions.any(|suggestion| suggestion.stands_for(name, &self.keys))
    }

    /// Looks up a key that must be present. If it is not, reports that `owner` at `span` is missing it,
    /// unless a misspelling of the key was already reported.
    pub fn required(
        &self,
        key: &str,
        owner: &str,
        span: SourceSpan,
        help: Option<&str>,
        report: &mut Report<'_>,
    ) -> Option<Field<'t>> {
        let field = self.get(key);
        if field.is_none() && !self.has_misspelling_of(key) {
            let message = format!("{owner} is missing `{key}`");
            report
                .error(DiagnosticCode::MissingKey, span, message)
                .help_if(help.map(str::to_owned));
        }
        field
    }

    /// All keys with their values, in order.
    pub fn all(&self) -> impl Iterator<Item = Field<'t>> {
        self.map.fields()
    }

    pub fn get(&self, name: &str) -> Option<Field<'t>> {
        self.map.field(name)
    }

    /// Like [`Fields::get`], but a key without a value counts as absent.
    pub fn non_empty(&self, name: &str) -> Option<Field<'t>> {
        self.get(name).filter(|field| !field.is_empty())
    }

    pub fn text(&self, name: &str, report: &mut Report<'_>) -> Option<Spanned<&'t str>> {
        self.get(name)?.text(report)
    }

    pub fn boolean(&self, name: &str, report: &mut Report<'_>) -> Option<bool> {
        self.get(name)?.boolean(report)
    }

    /// The entries of the mapping under `name`; none if the key is absent, empty or not a mapping.
    pub fn entries(&self, name: &str, report: &mut Report<'_>) -> Vec<Field<'t>> {
        self.non_empty(name)
            .and_then(|field| field.entries(report))
            .unwrap_or_default()
    }

    /// Returns whichever of two synonymous keys is present. If both are, reports an error and returns
    /// the earlier one.
    pub fn either(&self, key: &str, synonym: &str, report: &mut Report<'_>) -> Option<Field<'t>> {
        match (self.get(key), self.get(synonym)) {
            (Some(first), Some(second)) => {
                let (first, second) = if first.key.span < second.key.span {
                    (first, second)
                } else {
                    (second, first)
                };
                let message =
                    format!("`{key}` and `{synonym}` are synonyms and cannot be combined");
                report
                    .error(DiagnosticCode::SynonymousKeys, second.key.span, message)
                    .note(first.key.span, "also set here")
                    .help("remove one of them");
                Some(first)
            }
            (first, second) => first.or(second),
        }
    }
}

impl<'t> Field<'t> {
    /// Reads any scalar as text; an empty value is an error.
    pub fn text(self, report: &mut Report<'_>) -> Option<Spanned<&'t str>> {
        let key = self.key.value;
        match self.value.view() {
            View::Scalar(scalar) if !scalar.is_null() => Some(Spanned {
                value: scalar.text,
                span: scalar.span,
            }),
            View::Invalid => None,
            View::Scalar(_) => {
                let message = format!("`{key}` has no value");
                report.error(DiagnosticCode::WrongType, self.key.span, message);
                None
            }
            View::List(_) | View::Map(_) => self.reject("a string", report),
        }
    }

    pub fn string(self, report: &mut Report<'_>) -> Option<String> {
        Some(self.text(report)?.value.to_owned())
    }

    /// True if the key has no value.
    pub fn is_empty(self) -> bool {
        matches!(self.value.view(), View::Scalar(scalar) if scalar.is_null())
    }

    pub fn list(self, report: &mut Report<'_>) -> Option<List<'t>> {
        match self.value.view() {
            View::List(list) => Some(list),
            _ => self.reject("a list", report),
        }
    }

    /// The elements of a list, each under the key of the list; none if the value is not a list.
    pub fn elements(self, report: &mut Report<'_>) -> Vec<Field<'t>> {
        let values = self.list(report).into_iter().flat_map(List::iter);
        values.map(|value| Field { value, ..self }).collect()
    }

    /// Reads a list of scalars as text, and leaves out the invalid ones.
    pub fn text_elements(self, report: &mut Report<'_>) -> Vec<Spanned<&'t str>> {
        let elements = self.elements(report).into_iter();
        elements
            .filter_map(|element| element.text(report))
            .collect()
    }

    /// Reads a list of scalars as text; stops at the first error.
    pub fn texts(self, report: &mut Report<'_>) -> Option<Vec<String>> {
        let items = self.list(report)?.iter();
        items
            .map(|value| Field { value, ..self }.string(report))
            .collect()
    }

    pub fn map(self, report: &mut Report<'_>) -> Option<Map<'t>> {
        self.value
            .as_map()
            .or_else(|| self.reject("a mapping", report))
    }

    /// Reads a mapping whose keys the user chooses.
    pub fn entries(self, report: &mut Report<'_>) -> Option<Vec<Field<'t>>> {
        Some(self.map(report)?.fields().collect())
    }

    pub fn boolean(self, report: &mut Report<'_>) -> Option<bool> {
        let flag = self.value.as_scalar().and_then(Scalar::boolean);
        flag.or_else(|| self.reject("true or false", report))
    }

    /// Reads an integer in `min..=max`.
    pub fn unsigned(self, min: u64, max: u64, report: &mut Report<'_>) -> Option<u64> {
        let number = match self.value.view() {
            View::Invalid => return None,
            View::Scalar(scalar) => scalar.unsigned(),
            View::List(_) | View::Map(_) => None,
        };

        if let Some(number) = number.filter(|number| (min..=max).contains(number)) {
            return Some(number);
        }
        let message = format!(
            "`{}` must be an integer from {min} to {max}, found {}",
            self.key.value,
            describe_value(self.value)
        );
        report.error(DiagnosticCode::Number, self.value.span(), message);
        None
    }

    /// Reads a scalar with `parse`. If that fails, reports what is `expected`.
    pub fn number<T>(
        self,
        parse: impl FnOnce(Scalar<'t>) -> Option<T>,
        expected: &str,
        help: &str,
        report: &mut Report<'_>,
    ) -> Option<T> {
        let number = self.value.as_scalar().and_then(parse);
        if number.is_none() && !matches!(self.value.view(), View::Invalid) {
            let found = describe_value(self.value);
            let message = format!("`{}` must be {expected}, found {found}", self.key.value);
            report
                .error(DiagnosticCode::Number, self.span(), message)
                .help(help);
        }
        number
    }

    /// Reports what is expected here, unless the value itself was reported before.
    pub fn reject<T>(self, expected: &str, report: &mut Report<'_>) -> Option<T> {
        if !matches!(self.value.view(), View::Invalid) {
            let found = self.value.kind();
            let message = format!("`{}` must be {expected}, found {found}", self.key.value);
            report.error(DiagnosticCode::WrongType, self.span(), message);
        }
        None
    }

    /// The position of the value, or of its key if the value is empty.
    pub fn span(self) -> SourceSpan {
        let span = self.value.span();
        if span.start == span.end {
            self.key.span
        } else {
            span
        }
    }
}

/// Describes a value for a message: a scalar by its text, others by their kind.
pub(crate) fn describe_value(value: Yaml<'_>) -> String {
    match value.view() {
        View::Scalar(scalar) if scalar.is_null() => "nothing".to_owned(),
        View::Scalar(scalar) if scalar.is_plain => format!("`{}`", sanitize(scalar.text)),
        View::Scalar(scalar) => format!("\"{}\"", sanitize(scalar.text)),
        _ => value.kind().to_owned(),
    }
}
