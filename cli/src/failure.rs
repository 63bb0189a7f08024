//! Command failures, and how they are reported.
//!
//! A [`Failure`] means that the command could not do its job. A run that ends as failed is not one:
//! the command reports it normally, and returns `Ok(Exit::Failed)`.

use std::io::{self, Write};
use std::process::ExitStatus;

use dagmar_compiler::Diagnostics;
use dagmar_submission::RetryRequestError;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;

use crate::exit::Exit;
use crate::render::{Screen, error, suggestions};
use crate::terminal;

/// The result of a command.
pub type CommandResult = Result<Exit, Failure>;

#[derive(Debug)]
pub enum Failure {
    Error(Box<Error>),
    /// The pipeline or its parameters have errors.
    Rejected(Diagnostics),
    /// The reader of our stdout closed it.
    StdoutClosed,
    /// Ctrl-C before anything was submitted, or during a read-only command.
    Interrupted,
    /// The command of `dagmar run --cache` has failed, and this process must end in the same way.
    Command(ExitStatus),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Error(Box::new(error))
    }
}

impl From<Diagnostics> for Failure {
    fn from(diagnostics: Diagnostics) -> Self {
        Failure::Rejected(diagnostics)
    }
}

impl From<RetryRequestError> for Failure {
    fn from(error: RetryRequestError) -> Self {
        match error {
            RetryRequestError::Invalid(diagnostics) => Failure::Rejected(diagnostics),
            RetryRequestError::Other(error) => error.into(),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::StdoutClosed,
            io::ErrorKind::InvalidData => Error::new(Code::Damaged, error.to_string()).into(),
            _ => Error::new(Code::Storage, format!("cannot write to stdout: {error}")).into(),
        }
    }
}

impl Failure {
    /// Repeats `--namespace` in the commands that the help suggests.
    pub fn suggesting(mut self, namespace: Option<&Namespace>) -> Failure {
        if let Failure::Error(error) = &mut self {
            for help in error.help.iter_mut() {
                *help = suggestions::in_namespace(help, namespace);
            }
        }
        self
    }

    /// Reports the failure on stderr and returns the exit code.
    pub fn print_to_stderr(&self, screen: &Screen, as_json: bool) -> Exit {
        let (text, exit) = self.render(screen, as_json);
        // If stderr is closed, there is nowhere to report to.
        let _ = terminal::stderr().write_all(text.as_bytes());
        exit
    }

    /// The failure as the JSON result of a command whose progress is on stderr, and the exit code.
    pub fn to_response(&self) -> (String, Exit) {
        self.render(&Screen::plain(), true)
    }

    fn render(&self, screen: &Screen, as_json: bool) -> (String, Exit) {
        match self {
            Failure::Error(error) if as_json => {
                (format!("{:#}\n", error.to_json()), Exit::from_error(error))
            }
            Failure::Error(error) => (
                error::lines(error, screen).join("\n") + "\n",
                Exit::from_error(error),
            ),
            Failure::Rejected(diagnostics) if as_json => (
                format!("{:#}\n", error::rejection_json(diagnostics)),
                Exit::Usage,
            ),
            Failure::Rejected(diagnostics) => (
                terminal::colored(screen.has_color, |color| diagnostics.render(color)),
                Exit::Usage,
            ),
            // As in `dagmar ls | head -1`: the reader has all that it wants.
            Failure::StdoutClosed => (String::new(), Exit::Success),
            Failure::Interrupted => (String::new(), Exit::Interrupted),
            Failure::Command(_) => (String::new(), Exit::Failed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_is_not_a_failure_but_other_io_errors_are() {
        let exit = |error: io::Error| Failure::from(error).print_to_stderr(&Screen::plain(), false);
        assert_eq!(exit(io::ErrorKind::BrokenPipe.into()), Exit::Success);
        assert_eq!(exit(io::ErrorKind::StorageFull.into()), Exit::Failed);
        assert_eq!(
            Failure::Rejected(Diagnostics::default()).print_to_stderr(&Screen::plain(), true),
            Exit::Usage
        );
    }
}
