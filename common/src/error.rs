//! The error type for users and API clients: a stable code, a message, a location, and help.

use std::fmt;
use std::io::ErrorKind;

/// A request that could not be fulfilled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub code: Code,
    /// One sentence that names what failed.
    pub message: String,
    /// `file:line:column`, a run or a step; empty if the message names it.
    pub location: String,
    /// Causes, one line each.
    pub details: Vec<String>,
    /// Suggested commands or changes, one line each.
    pub help: Vec<String>,
}

/// Declares the codes with their numbers and their machine-readable names.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal => $reason:literal,)*) => {
        /// The kind of an error. Numbers are stable, because scripts compare them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum Code {
            $($(#[$doc])* $name = $number,)*
        }

        impl Code {
            pub const ALL: [Code; [$($number),*].len()] = [$(Code::$name,)*];

            /// The machine-readable name of the code.
            pub fn reason(self) -> &'static str {
                match self {
                    $(Code::$name => $reason,)*
                }
            }
        }
    };
}

codes! {
    /// The pipeline file does not exist.
    NoPipelineFile = 1 => "NO_PIPELINE_FILE",
    /// The command line is incomplete or contradicts itself.
    Usage = 2 => "USAGE",
    /// The pipeline or its parameters have errors, each with a code of its own (E0101 to E0299).
    BadPipeline = 100 => "BAD_PIPELINE",
    /// The submitted graph is not valid.
    BadGraph = 140 => "BAD_GRAPH",
    /// The files of the project cannot be uploaded to a cluster.
    BadProject = 155 => "BAD_PROJECT",
    /// The run id is not allowed, or is taken.
    BadRunId = 300 => "BAD_RUN_ID",
    RunIdTaken = 301 => "ALREADY_EXISTS",
    /// The run has ended, and the request needs a live one.
    RunEnded = 302 => "RUN_ENDED",
    /// The process that owned the run is gone.
    Interrupted = 303 => "INTERRUPTED",
    /// The run is still in progress, and the request needs a stopped one.
    StillRunning = 304 => "STILL_RUNNING",
    /// A request id was used again with different content.
    RequestReused = 305 => "REQUEST_REUSED",
    /// Too many requests are waiting; try again later.
    Busy = 306 => "BUSY",
    /// No step of the run would run again.
    NothingToRetry = 307 => "NOTHING_TO_RETRY",
    /// Artifacts of earlier steps are missing from the catalog.
    FilesMissing = 309 => "FILES_MISSING",
    /// The object belongs to another user, or the request is not allowed.
    Forbidden = 401 => "FORBIDDEN",
    /// The owner of the run does not respond.
    Unreachable = 501 => "UNREACHABLE",
    Ambiguous = 701 => "AMBIGUOUS",
    NotFound = 702 => "NOT_FOUND",
    /// Stored bytes differ from those that were written.
    Damaged = 901 => "DAMAGED",
    /// An I/O operation failed.
    Storage = 902 => "STORAGE",
    /// The data or the request comes from a newer version of the program.
    Newer = 903 => "NEWER",
    /// The data or the request comes from an older build that is no longer supported.
    Older = 904 => "OLDER",
    /// A bug in Dagmar.
    Internal = 999 => "INTERNAL",
}

impl Code {
    pub fn number(self) -> u16 {
        self as u16
    }

    pub fn from_number(number: u16) -> Option<Self> {
        Code::ALL.into_iter().find(|code| code.number() == number)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "E{:04}", self.number())
    }
}

impl Error {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Error {
            code,
            message: message.into(),
            location: String::new(),
            details: Vec::new(),
            help: Vec::new(),
        }
    }

    /// The error for a system call that failed on `path` during `action`.
    pub fn storage(action: &str, path: &std::path::Path, cause: &std::io::Error) -> Self {
        let description = describe_io_error(cause);
        let error =
            Error::new(Code::Storage, format!("cannot {action} {}: {description}", path.display()));
        match io_error_help(cause.kind()) {
            Some(help) => error.with_help(help),
            None => error,
        }
    }

    /// The error for a symbolic link inside a state directory, which is never followed.
    pub fn symlink_in_state(link: &std::path::Path) -> Self {
        let link = escape_invisible(&link.to_string_lossy());
        Error::new(Code::Forbidden, format!("{link} is a symbolic link"))
            .with_detail(
                "Dagmar does not follow links in its state directory, to avoid deleting their \
                 targets",
            )
            .with_help(format!("rm {}    to remove only the link", shell_quote(&link)))
    }

    /// Renders the error as plain text: message, location, details and help.
    pub fn report(&self) -> String {
        let mut text = format!("error[{}]: {}", self.code, self.message);
        if !self.location.is_empty() {
            text += &format!("\n  --> {}", self.location);
        }
        self.details.iter().for_each(|detail| text += &format!("\n  {detail}"));
        self.help.iter().for_each(|help| text += &format!("\n  try: {help}"));
        text
    }

    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "code": self.code.to_string(),
            "reason": self.code.reason(),
            "message": self.message,
            "place": self.location,
            "details": self.details,
            "help": self.help,
        })
    }

    #[must_use]
    pub fn at(mut self, location: impl Into<String>) -> Self {
        self.location = location.into();
        self
    }

    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.details.push(detail.into());
        self
    }

    #[must_use]
    pub fn with_help(mut self, help: impl Into<String>) -> Self {
        self.help.push(help.into());
        self
    }
}

/// The operating system's message without the suffix ` (os error 2)`.
pub fn describe_io_error(error: &std::io::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(" (os error").unwrap_or(text.len()));
    text
}

/// Help for an I/O error, if there is an obvious remedy.
fn io_error_help(kind: ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "free up space on the file system, then run the command again"
        }
        ErrorKind::PermissionDenied => {
            "run the command as the file's owner, or change the permissions"
        }
        ErrorKind::ReadOnlyFilesystem => "run the command in a writable directory",
        _ => return None,
    })
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// Prepares untrusted text for a message: truncated, with control characters escaped.
pub fn sanitize(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", escape_invisible(&text[..end])),
        None => escape_invisible(text),
    }
}

/// Escapes control and invisible characters, for example in file names.
pub fn escape_invisible(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        let is_hidden = c.is_control()
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{2069}' | '\u{61c}' | '\u{feff}');
        if is_hidden {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Quotes a word for the shell if necessary, for commands in messages.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@=,+%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_unique_and_documented() {
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), Some(code));
            let same = Code::ALL.iter().filter(|other| other.reason() == code.reason());
            assert_eq!(same.count(), 1, "{code}");
            let row = format!("| {code} | `{}` |", code.reason());
            assert!(include_str!("../../docs/errors.md").contains(&row), "no {row}");
        }
        assert_eq!(Code::from_number(3), None);
        assert_eq!(Code::Usage.to_string(), "E0002");
    }

    #[test]
    fn invisible_characters_are_escaped() {
        assert_eq!(sanitize("a\u{202e}b\0\n"), "a\\u{202e}b\\u{0}\\n");
        assert_eq!(sanitize(&"x".repeat(99)), format!("{}…", "x".repeat(60)));
    }

    #[test]
    fn shell_words_are_quoted_if_necessary() {
        assert_eq!(shell_quote("r/square.3:2"), "r/square.3:2");
        assert_eq!(shell_quote("r/square[3]"), "'r/square[3]'");
        assert_eq!(shell_quote("it's"), "'it'\\''s'");
    }
}
