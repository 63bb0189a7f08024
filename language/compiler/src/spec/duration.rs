//! Durations: `90s`, `5m`, `2h`, `1d`, `500ms`; a number without a unit means seconds.

use dagmar_types::limits::TIME_LIMIT_MAX;
use dagmar_types::time::Span;

use super::field_reader::{Field, describe_value};
use crate::diagnostic::{DiagnosticCode, Report};
use crate::yaml::View;

const DAY_MICROS: u64 = 24 * 3_600_000_000;

impl Field<'_> {
    /// Reads a duration above zero and up to [`TIME_LIMIT_MAX`].
    pub fn duration(self, report: &mut Report<'_>) -> Option<Span> {
        let parsed = match self.value.view() {
            View::Invalid => return None,
            View::Scalar(scalar) if !scalar.is_null() => Span::parse(scalar.text),
            _ => None,
        };

        let key = self.key.value;
        let message = match parsed {
            Some(span) if span > Span(0) && span <= TIME_LIMIT_MAX => return Some(span),
            Some(Span(0)) => format!("`{key}` must be greater than 0"),
            Some(_) => {
                let days = TIME_LIMIT_MAX.0 / DAY_MICROS;
                format!(
                    "`{key}` must be at most {days} days, found {}",
                    describe_value(self.value)
                )
            }
            None => format!(
                "`{key}` must be a duration, found {}",
                describe_value(self.value)
            ),
        };

        let help = "for example, `90s`, `5m`, `2h`, `1d` or `500ms`; a plain number means seconds";
        report
            .error(DiagnosticCode::Duration, self.span(), message)
            .help(help);
        None
    }
}
