//! Errors as one line of text, with their details and their help.

use dagmar_common::error::Error;

/// Formats an error for the last lines of a step. Lists of failed steps show only the last line.
pub fn error_text(context: &str, error: &Error) -> String {
    format!("{context}: {}", single_line(error))
}

pub fn single_line(error: &Error) -> String {
    let details = error.details.iter().map(|detail| format!("; {detail}"));
    let help = error.help.iter().map(|help| format!("; try: {help}"));
    details
        .chain(help)
        .fold(error.message.clone(), |line, part| line + &part)
}
