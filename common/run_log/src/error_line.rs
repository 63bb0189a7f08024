//! The line of a failed attempt's output that best describes its error.
//!
//! Summaries and alerts have room for one line, and the last one is often a hint or unrelated
//! output. These heuristics look for a line such as `KeyError: 'region'` instead.

use dagmar_types::lease::ExitReason;
use dagmar_types::metadata::StepMetadata;

use super::AttemptRecord;

/// The start of a frame in a Python traceback.
const PYTHON_FRAME: &str = "  File \"";
/// Dagmar's messages at the end of a failed attempt say why it failed, except for warnings.
const OWN_MESSAGE: &str = "dagmar: ";
const WARNING: &str = "dagmar: warning:";
const SIGKILL: u8 = 9;

impl AttemptRecord {
    /// The line of `last_lines` that best describes the error; empty if none does.
    ///
    /// The replicated state machine puts this line into alerts, so all replicas must choose the same
    /// one. A change of the heuristics therefore needs a new [`dagmar_types::rule_level`].
    pub fn error_line(&self) -> &str {
        error_line_of(&self.last_lines, self.reason)
    }
}

/// What an attempt has found that fails its whole run, whatever the status of the attempt.
#[inline]
pub fn run_error_of(metadata: &StepMetadata) -> Option<String> {
    let race = metadata.races.iter().find(|race| race.is_error)?;
    Some(crate::display::race(race))
}

/// [`AttemptRecord::error_line`] of an attempt that has no record yet.
pub fn error_line_of(last_lines: &str, reason: Option<ExitReason>) -> &str {
    let was_killed = matches!(
        reason,
        Some(
            ExitReason::TimeLimit
                | ExitReason::OutOfMemory
                | ExitReason::ProcessLimit
                | ExitReason::Signal(SIGKILL)
        )
    );
    error_line(last_lines, was_killed)
}

/// Prefers the exception of the last Python traceback, then a final message of Dagmar, then the last
/// line that is labelled as an error, and then the last line. A process that was killed had no
/// chance to say why, so its ordinary output does not count.
fn error_line(last_lines: &str, was_killed: bool) -> &str {
    let mut lines = last_lines
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with(WARNING));

    if let Some(exception) = python_exception(lines.clone()) {
        return exception.trim();
    }

    let last = lines.clone().next_back().unwrap_or_default();
    if last.starts_with(OWN_MESSAGE) {
        return last.trim();
    }
    if was_killed {
        return "";
    }
    let labelled = lines.rfind(|line| has_error_label(line));
    labelled.unwrap_or(last).trim()
}

/// The exception of the last traceback: the first line after its frames that looks like one. It need
/// not be the last line, because a long message, hints and buffered standard output can follow it.
fn python_exception<'a>(lines: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut exception = None;
    let mut is_in_traceback = false;
    for line in lines {
        if line.starts_with(PYTHON_FRAME) {
            exception = None;
            is_in_traceback = true;
        } else if is_in_traceback && is_exception(line) {
            exception = Some(line);
            is_in_traceback = false;
        }
    }
    exception
}

/// Whether a line has a log level such as `ERROR`, or a label such as `fatal:` or `TypeError:`.
fn has_error_label(line: &str) -> bool {
    line.split_whitespace().any(|word| {
        let name = word.trim_matches(['[', ']', ':']);
        let is_label = matches!(name, "error" | "fatal" | "panic")
            || name.ends_with("Error")
            || name.ends_with("Exception");
        matches!(name, "ERROR" | "FATAL" | "CRITICAL") || (word.ends_with(':') && is_label)
    })
}

/// Whether a line is the name of a class, with or without a message.
fn is_exception(line: &str) -> bool {
    let name = line
        .split_once(':')
        .map_or(line.trim_end(), |(name, _)| name);
    let class = name.rsplit('.').next().unwrap_or_default();
    !name.contains(char::is_whitespace) && class.starts_with(char::is_uppercase)
}

#[cfg(test)]
mod tests {
    fn error_line(last_lines: &str) -> &str {
        super::error_line(last_lines, false)
    }

    #[test]
    fn a_labelled_line_is_preferred_to_what_follows_it() {
        for (error, rest) in [
            (
                "psql:load.sql:3: ERROR:  no such table",
                "LINE 1: FROM orders\n     ^",
            ),
            ("12:00:01 [ERROR] upload failed", "closing the connection"),
            (
                "java.io.IOException: disk full",
                "\tat Main.main(Main.java:4)",
            ),
            (
                "TypeError: x is not a function",
                "    at main.js:1\n\nNode.js v20",
            ),
            ("fatal: not a git repository", "cleaned up without an error"),
        ] {
            assert_eq!(
                error_line(&format!("ERROR: retrying\n{error}\n{rest}")),
                error
            );
        }
        assert_eq!(
            error_line("ERROR: retrying\ndagmar: no output"),
            "dagmar: no output"
        );
    }

    #[test]
    fn the_output_of_a_killed_process_is_not_its_error() {
        assert_eq!(super::error_line("ERROR: retrying\nepoch 3", true), "");
        assert_eq!(
            super::error_line("epoch 3\ndagmar: too slow", true),
            "dagmar: too slow"
        );
    }

    #[test]
    fn the_default_is_the_last_line_with_text() {
        assert_eq!(error_line(""), "");
        assert_eq!(error_line("loading\n  no such file \n \n"), "no such file");
        assert_eq!(
            error_line("no such file\ndagmar: warning: slow"),
            "no such file"
        );
        let own = "dagmar: cannot start this step: no plugin";
        assert_eq!(error_line(&format!("loading\n{own}")), own);
    }

    #[test]
    fn a_traceback_gives_its_exception() {
        let frame = "  File \"fit.py\", line 7, in fit\n    model.fit(x)\n    ^^^^^^^^^^^^\n";
        for rest in [
            "",
            "\nSee https://example.org",
            "\nEpoch: 3",
            "\ndagmar: a hint",
        ] {
            let text = format!("{frame}ValueError: X contains NaN.{rest}");
            assert_eq!(error_line(&text), "ValueError: X contains NaN.");
        }

        let chained = format!("{frame}KeyError: 'a'\n\nDuring handling:\n\n{frame}app.Stop\nbye");
        assert_eq!(error_line(&chained), "app.Stop");
        assert_eq!(
            error_line(&format!("{frame}it was cut off")),
            "it was cut off"
        );
    }
}
