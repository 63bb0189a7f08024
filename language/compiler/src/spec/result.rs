//! The key `result`: what a pipeline returns.
//!
//! It is a literal value, or `$name` for the value that a parameter has at the end of the run.

use dagmar_types::graph::StepArgument;
use dagmar_types::limits::RESULT_BYTES_MAX;
use dagmar_types::run_result;
use dagmar_types::value::Value;

use super::arguments;
use super::field_reader::Field;
use crate::diagnostic::{DiagnosticCode, Report};
use crate::source::Spanned;

#[derive(Debug)]
pub(crate) struct ResultSpec {
    pub(crate) value: Value,
    /// The name in `result: $name`.
    pub(crate) reference: Option<Spanned<String>>,
}

/// Reads the value like an entry of `with`.
pub(super) fn read(field: Field<'_>, report: &mut Report<'_>) -> Option<ResultSpec> {
    match arguments::read_entry("result", field, report)? {
        StepArgument::Parameter { from, .. } => Some(ResultSpec {
            value: run_result::parameter(&from),
            reference: Some(Spanned {
                value: from,
                span: field.value.span(),
            }),
        }),
        StepArgument::Value { value, .. } if value.raw_json().len() > RESULT_BYTES_MAX => {
            let message = format!("`result` is larger than {} MiB", RESULT_BYTES_MAX >> 20);
            let help = "let a step compute the value, and refer to its output";
            report
                .error(DiagnosticCode::TooLarge, field.key.span, message)
                .help(help);
            None
        }
        StepArgument::Value { value, .. } => Some(ResultSpec {
            value,
            reference: None,
        }),
    }
}
