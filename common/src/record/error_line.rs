//! The line of a failed attempt's output that best describes its error.

/// The start of a frame in a Python traceback.
const PYTHON_FRAME: &str = "  File \"";
/// Dagmar's other messages at the end of a failed attempt say why it failed.
const WARNING: &str = "dagmar: warning:";

/// Returns the exception of the last Python traceback, or else the last line that is neither empty
/// nor a warning of Dagmar.
///
/// `apply` puts this line into alerts, so a change of the rules needs a new rule level.
pub fn error_line(last_lines: &str) -> &str {
    let lines =
        || last_lines.lines().filter(|it| !it.trim().is_empty() && !it.starts_with(WARNING));
    // The rest of a long message, hints and buffered standard output can follow an exception.
    let (mut exception, mut is_in_traceback) = (None, false);
    for line in lines() {
        if line.starts_with(PYTHON_FRAME) {
            (exception, is_in_traceback) = (None, true);
        } else if is_in_traceback && is_exception(line) {
            (exception, is_in_traceback) = (Some(line), false);
        }
    }
    exception.or_else(|| lines().next_back()).unwrap_or_default().trim()
}

/// Whether a line is the name of a class, with or without a message.
fn is_exception(line: &str) -> bool {
    let name = line.split_once(':').map_or(line.trim_end(), |(name, _)| name);
    let class = name.rsplit('.').next().unwrap_or_default();
    !name.contains(char::is_whitespace) && class.starts_with(char::is_uppercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_the_last_line_with_text() {
        assert_eq!(error_line(""), "");
        assert_eq!(error_line("loading\n  no such file \n \n"), "no such file");
        assert_eq!(error_line("no such file\ndagmar: warning: slow"), "no such file");
        let own = "dagmar: cannot start this step: no plugin";
        assert_eq!(error_line(&format!("loading\n{own}")), own);
    }

    #[test]
    fn a_traceback_gives_its_exception() {
        let frame = "  File \"fit.py\", line 7, in fit\n    model.fit(x)\n    ^^^^^^^^^^^^\n";
        for rest in ["", "\nSee https://example.org", "\nEpoch: 3", "\ndagmar: a hint"] {
            let text = format!("{frame}ValueError: X contains NaN.{rest}");
            assert_eq!(error_line(&text), "ValueError: X contains NaN.");
        }
        let chained = format!("{frame}KeyError: 'a'\n\nDuring handling:\n\n{frame}app.Stop\nbye");
        assert_eq!(error_line(&chained), "app.Stop");
        assert_eq!(error_line(&format!("{frame}it was cut off")), "it was cut off");
    }
}
