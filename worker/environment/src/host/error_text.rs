//! Errors as one line of text, with their details and their help.

use dagmar_types::error::Error;

/// Formats an error for the last lines of a step. Lists of failed steps show only the last line.
pub fn error_text(context: &str, error: &Error) -> String {
    format!("{context}: {}", single_line(error))
}

pub fn single_line(error: &Error) -> String {
    let mut line = error.message.clone();
    for detail in &error.details {
        line += &format!("; {detail}");
    }
    for help in &error.help {
        line += &format!("; try: {help}");
    }
    line
}
