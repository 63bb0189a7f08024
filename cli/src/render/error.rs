//! Errors on stderr: message, details and help for people, or JSON for programs.

use dagmar_compiler::{Diagnostic, Diagnostics, Severity};
use dagmar_types::error::{Code, Error};

use super::Screen;
use super::text::escaped;

/// Renders `error[E0702]: no run "etl-20" here`, then the details and the help.
pub fn lines(error: &Error, screen: &Screen) -> Vec<String> {
    let head = screen.red(&format!("error[{}]", error.code));
    let mut lines = vec![format!("{head}: {}", escaped(&error.message))];
    if !error.location.is_empty() {
        lines.push(format!("  --> {}", escaped(&error.location)));
    }

    for detail in &error.details {
        lines.push(format!("  {}", escaped(detail)));
    }
    for help in &error.help {
        lines.push(format!("  try: {}", escaped(help)));
    }
    lines
}

/// Renders a rejected pipeline as one error with all diagnostics.
pub fn rejection_json(diagnostics: &Diagnostics) -> serde_json::Value {
    let code = Code::BadPipeline;
    serde_json::json!({
        "code": code.to_string(),
        "reason": code.reason(),
        "message": "the pipeline is invalid; nothing was submitted",
        "location": "",
        "details": json_of_diagnostics(diagnostics),
        "help": [],
    })
}

/// The error of a program that cannot be loaded, in the form of a diagnostic.
pub fn json_of_program_error(error: &Error) -> serde_json::Value {
    let mut lines = vec![error.message.clone()];
    lines.extend_from_slice(&error.details);
    serde_json::json!({
        "code": error.code.to_string(),
        "severity": "error",
        "message": lines.join("\n"),
        "location": error.location,
        "help": error.help.join("\n"),
    })
}

pub fn json_of_diagnostics(diagnostics: &Diagnostics) -> Vec<serde_json::Value> {
    diagnostics.iter().map(diagnostic_json).collect()
}

fn diagnostic_json(diagnostic: &Diagnostic) -> serde_json::Value {
    let location = diagnostic
        .location
        .as_ref()
        .map(|location| format!("{}:{}:{}", location.file, location.line, location.column));
    serde_json::json!({
        "code": diagnostic.code.to_string(),
        "severity": if diagnostic.severity == Severity::Error { "error" } else { "warning" },
        "message": diagnostic.message,
        "location": location.unwrap_or_default(),
        "help": diagnostic.help.as_deref().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error() -> Error {
        Error::new(Code::NotFound, "no run \"etl\u{1b}[2J\" here")
            .at("here")
            .with_detail("did you mean etl-2042?")
            .with_help("dagmar ls --all")
    }

    #[test]
    fn an_error_has_a_message_details_and_help() {
        assert_eq!(
            lines(&error(), &Screen::plain()).join("\n"),
            "error[E0702]: no run \"etl\\u{1b}[2J\" here\n  --> here\n  did you mean etl-2042?\n  \
             try: dagmar ls --all"
        );
    }

    #[test]
    fn json_has_the_same_fields() {
        let json = error().to_json();
        assert_eq!(
            (&json["code"], &json["reason"]),
            (&"E0702".into(), &"NOT_FOUND".into())
        );
        assert_eq!(json["help"][0], "dagmar ls --all");
    }
}
