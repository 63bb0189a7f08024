//! The error type for users and API clients: a stable code, a message, a location, and help.
//!
//! Callers branch on the [`Code`], never on the message. [`Error::report`] prints a first line such
//! as `error[E0702]: MESSAGE`, then the details, and each line of help after `try:`.
//!
//! An error keeps the one that caused it as its [source](std::error::Error::source), for programs.
//! Its own texts already say what people need to know about the cause, so nothing prints the source.

use std::error::Error as StdError;
use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

/// A request that could not be fulfilled.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Error {
    pub code: Code,
    /// One sentence that names what failed.
    pub message: String,
    /// `file:line:column`, a run or a step; empty if the message names it.
    pub location: String,
    /// Further explanations, one line each.
    pub details: Vec<String>,
    /// Suggested commands or changes, one line each.
    pub help: Vec<String>,
    pub source: ErrorSource,
}

/// Any error that can be the source of an [`Error`].
pub type Cause = Box<dyn StdError + Send + Sync>;

/// The source of an [`Error`], if it has one. It is neither stored, sent nor compared, so an error
/// equals its copy in another process.
#[derive(Clone, Debug, Default)]
pub struct ErrorSource(Option<Arc<Cause>>);

impl PartialEq for ErrorSource {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ErrorSource {}

impl Encode for ErrorSource {
    fn encode<E: Encoder>(&self, _: &mut E) -> Result<(), EncodeError> {
        Ok(())
    }
}

impl<C> Decode<C> for ErrorSource {
    fn decode<D: Decoder<Context = C>>(_: &mut D) -> Result<Self, DecodeError> {
        Ok(ErrorSource::default())
    }
}

bincode::impl_borrow_decode!(ErrorSource);

/// Declares the codes with their numbers and their machine-readable names. The doc comment of a
/// code is its explanation for users.
macro_rules! codes {
    ($(
        $(#[doc = $doc:literal])+ $name:ident = $number:literal => $reason:literal,
        fix: $fix:literal;
    )*) => {
        /// The kind of an error. Numbers are stable, because scripts compare them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum Code {
            $($(#[doc = $doc])+ $name = $number,)*
        }

        impl Code {
            pub const ALL: [Code; [$($number),*].len()] = [$(Code::$name,)*];

            /// The machine-readable name of the code.
            pub fn reason(self) -> &'static str {
                match self {
                    $(Code::$name => $reason,)*
                }
            }

            /// What the code means, in Markdown.
            pub fn explanation(self) -> &'static str {
                match self {
                    $(Code::$name => concat!($($doc),+).trim_start(),)*
                }
            }

            /// What to do about it, in Markdown.
            pub fn fix(self) -> &'static str {
                match self {
                    $(Code::$name => $fix,)*
                }
            }
        }
    };
}

codes! {
    /// The pipeline file does not exist. Without a path, Dagmar looks for `pipeline.yaml`,
    /// `pipeline.yml` and `pipeline.py`.
    NoPipelineFile = 1 => "NO_PIPELINE_FILE",
    fix: "Pass the path, as in `dagmar run path/to/file.yaml`, or create a pipeline with `dagmar \
          init`.";

    /// The command line or the request is invalid or incomplete.
    Usage = 2 => "USAGE",
    fix: "See `dagmar COMMAND --help`.";

    /// The pipeline, its parameters or its configuration have errors, each with its own code.
    BadPipeline = 100 => "BAD_PIPELINE",
    fix: "Run `dagmar lint` to list them.";

    /// The submitted graph is invalid.
    BadGraph = 140 => "BAD_GRAPH",
    fix: "Compile the pipeline again with `dagmar compile`, and submit the result unchanged.";

    /// The project cannot be uploaded to the cluster, usually because its files are too many or too
    /// large.
    BadProject = 155 => "BAD_PROJECT",
    fix: "Add the files that no step needs to `.gitignore`.";

    /// The run id is invalid.
    BadRunId = 300 => "BAD_RUN_ID",
    fix: "Use at most 128 letters, digits, `-`, `_` and `.`.";

    /// A run with this id already exists.
    RunIdTaken = 301 => "ALREADY_EXISTS",
    fix: "Choose another `--run-id`, or omit it to get a generated one.";

    /// The command needs an active run, but the run has ended.
    RunEnded = 302 => "RUN_ENDED",
    fix: "See its result with `dagmar show RUN`.";

    /// The process that was executing the run exited before the run ended.
    Interrupted = 303 => "INTERRUPTED",
    fix: "Continue the run with `dagmar resume RUN`.";

    /// The command needs a stopped run, but the run is still in progress.
    StillRunning = 304 => "STILL_RUNNING",
    fix: "Wait with `dagmar wait RUN`, or stop it with `dagmar cancel RUN`.";

    /// A client used the same request id for two different requests.
    RequestReused = 305 => "REQUEST_REUSED",
    fix: "Generate a new id for each request, and reuse it only to retry that request.";

    /// The server has too many pending requests, and did not start this one.
    Busy = 306 => "BUSY",
    fix: "Try again later.";

    /// The run has no step that a retry would run again.
    NothingToRetry = 307 => "NOTHING_TO_RETRY",
    fix: "Select steps with `dagmar retry RUN --step NAME`.";

    /// Files that the command needs are not in the catalog. The run was imported without them, or
    /// they were deleted or corrupt.
    FilesMissing = 309 => "FILES_MISSING",
    fix: "Import the run again with its files, or recreate them with `dagmar retry RUN --step \
          NAME`. If a submission failed, submit it again.";

    /// Somebody has marked the results of the run as bad, with `dagmar catalog invalidate`.
    Invalidated = 315 => "INVALIDATED",
    fix: "Compute them again with `dagmar retry RUN`, or use another run. Move any alias to the new \
          result.";

    /// The namespace has reached a limit on its state, or on its queued or due runs. Nothing was
    /// started.
    NamespaceFull = 320 => "NAMESPACE_FULL",
    fix: "Try again when runs of the namespace have ended, or cancel some. The message names the \
          limit.";

    /// Permission is denied: the run or file belongs to another user, or your role does not allow
    /// the request.
    Forbidden = 401 => "FORBIDDEN",
    fix: "Run the command as the owner, or use a token with the required role.";

    /// The coordinator, or the process that executes the run, does not respond.
    Unreachable = 501 => "UNREACHABLE",
    fix: "Check that the process named in the message is running and reachable.";

    /// The cluster's store cannot be used: it is unreachable, overloaded, full or not mounted, or
    /// it refuses the credentials.
    StoreUnavailable = 502 => "STORE_UNAVAILABLE",
    fix: "Fix the cause that the message names, and try again. `dagmar doctor` checks the store.";

    /// The name matches more than one run or other object.
    Ambiguous = 701 => "AMBIGUOUS",
    fix: "Give more of the name.";

    /// The run, step, attempt or other object does not exist.
    NotFound = 702 => "NOT_FOUND",
    fix: "List runs with `dagmar ls --all`, and steps with `dagmar show RUN`.";

    /// Stored data is corrupt, and was not used.
    Damaged = 901 => "DAMAGED",
    fix: "Run the command that the message suggests, or restore a backup.";

    /// Reading or writing a file or object failed.
    Storage = 902 => "STORAGE",
    fix: "Fix the cause that the message names, such as a full disk or missing permissions.";

    /// The data or the request comes from a newer version of Dagmar. Nothing was changed.
    Newer = 903 => "NEWER",
    fix: "Upgrade Dagmar to that version or a later one.";

    /// The data or the request comes from an unsupported earlier build. Nothing was changed.
    Older = 904 => "OLDER",
    fix: "Read the data with the build that wrote it, or move it away and start again.";

    /// Dagmar has a bug.
    Internal = 999 => "INTERNAL",
    fix: "Report it with the full message.";
}

impl Code {
    pub fn number(self) -> u16 {
        self as u16
    }

    /// Whether the same request may succeed later without anybody changing it.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Code::Busy
                | Code::NamespaceFull
                | Code::Unreachable
                | Code::StoreUnavailable
                | Code::Storage
                | Code::Interrupted
                | Code::StillRunning
        )
    }

    pub fn from_number(number: u16) -> Option<Self> {
        Code::ALL.into_iter().find(|code| code.number() == number)
    }
}

impl Encode for Code {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.number().encode(encoder)
    }
}

impl<C> Decode<C> for Code {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Code::from_number(u16::decode(decoder)?).ok_or(DecodeError::Other("unknown error code"))
    }
}

bincode::impl_borrow_decode!(Code);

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
            source: ErrorSource::default(),
        }
    }

    /// An error with the message `CONTEXT: CAUSE`.
    pub fn wrap(code: Code, context: impl fmt::Display, cause: impl Into<Cause>) -> Self {
        let cause = cause.into();
        Error::new(code, format!("{context}: {cause}")).with_source(cause)
    }

    /// An error with the same message as its cause.
    pub fn from_cause(code: Code, cause: impl Into<Cause>) -> Self {
        let cause = cause.into();
        Error::new(code, cause.to_string()).with_source(cause)
    }

    /// The error for a system call that failed on `path` during `action`.
    pub fn storage(action: &str, path: &std::path::Path, cause: &io::Error) -> Self {
        let description = describe_io_error(cause);
        let error = Error::new(
            Code::Storage,
            format!("cannot {action} {}: {description}", path.display()),
        )
        .with_source(copy_io_error(cause));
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
            .with_help(format!(
                "rm {}    to remove only the link",
                shell_quote(&link)
            ))
    }

    /// Renders the error as plain text: message, location, details and help.
    pub fn report(&self) -> String {
        let mut text = format!("error[{}]: {}", self.code, self.message);
        if !self.location.is_empty() {
            text += &format!("\n  --> {}", self.location);
        }
        for detail in self.details.iter() {
            text += &format!("\n  {detail}");
        }
        for help in self.help.iter() {
            text += &format!("\n  try: {help}");
        }
        text
    }

    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "code": self.code.to_string(),
            "reason": self.code.reason(),
            "message": self.message,
            "location": self.location,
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

    /// Adds the message of a cause as a detail, and keeps the cause as the source.
    #[must_use]
    pub fn caused_by(self, cause: impl Into<Cause>) -> Self {
        let cause = cause.into();
        self.with_detail(cause.to_string()).with_source(cause)
    }

    /// Keeps a cause that the texts of this error already describe.
    #[must_use]
    pub fn with_source(mut self, cause: impl Into<Cause>) -> Self {
        self.source = ErrorSource(Some(Arc::new(cause.into())));
        self
    }

    #[must_use]
    pub fn with_help(mut self, help: impl Into<String>) -> Self {
        self.help.push(help.into());
        self
    }
}

/// The operating system's message without the suffix ` (os error 2)`.
pub fn describe_io_error(error: &io::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(" (os error").unwrap_or(text.len()));
    text
}

/// `io::Error` is not `Clone`.
fn copy_io_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::new(error.kind(), error.to_string()),
    }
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

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let cause: &Cause = self.source.0.as_deref()?;
        Some(cause.as_ref())
    }
}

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
        // Zero-width characters, line separators and bidirectional controls can disguise a name.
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
    fn every_code_is_unique() {
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), Some(code));
            let same = Code::ALL
                .iter()
                .filter(|other| other.reason() == code.reason());
            assert_eq!(same.count(), 1, "{code}");
        }
        assert_eq!(Code::from_number(3), None);
        assert_eq!(Code::Usage.to_string(), "E0002");
    }

    #[test]
    fn causes_form_a_chain_and_are_reported_once() {
        let full = io::Error::from(ErrorKind::StorageFull);
        let inner = Error::storage("write", "a.csv".as_ref(), &full);
        let outer = Error::wrap(Code::BadProject, "cannot restore", inner.clone());

        assert_eq!(
            outer.report(),
            format!("error[E0155]: cannot restore: {inner}")
        );
        let source = outer.source().unwrap();
        assert_eq!(source.downcast_ref(), Some(&inner));
        let root = source.source().unwrap().downcast_ref::<io::Error>();
        assert_eq!(root.map(io::Error::kind), Some(full.kind()));
    }

    #[test]
    fn the_source_is_neither_stored_nor_compared() {
        let error = Error::new(Code::Damaged, "cannot read the index").caused_by(fmt::Error);
        assert_eq!(error.details, [fmt::Error.to_string()]);

        let mut bytes = Vec::new();
        crate::encoding::encode_into(&error, &mut bytes);
        let decoded: Error = crate::encoding::decode(&bytes).unwrap();
        assert!(error.source().is_some() && decoded.source().is_none());
        assert_eq!(decoded, error);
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
