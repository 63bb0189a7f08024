//! Calls to the command-line tool of a job scheduler.

use dagmar_daemon::subprocess;
use dagmar_types::error::{Code, Error};
use serde_json::Value as Json;

/// A command line with its standard input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchedulerCommand {
    pub argv: Vec<String>,
    pub stdin: String,
}

impl SchedulerCommand {
    pub(super) fn new(program: &str) -> Self {
        SchedulerCommand {
            argv: vec![program.to_owned()],
            stdin: String::new(),
        }
    }

    pub(super) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.argv.extend(
            arguments
                .into_iter()
                .map(|argument| argument.as_ref().to_owned()),
        );
        self
    }

    pub(super) fn stdin(self, stdin: String) -> Self {
        SchedulerCommand { stdin, ..self }
    }

    /// Runs the command, and returns its standard output.
    pub(super) fn run(&self) -> Result<String, Error> {
        let name = &self.argv[0];
        let stdin = self.stdin.as_bytes();
        let mut command = subprocess::command(name);
        let stdout = subprocess::run(command.args(&self.argv[1..]), stdin, subprocess::TIMEOUT)
            .map_err(|error| Error::new(Code::Unreachable, format!("`{name}` {error}")))?;
        Ok(String::from_utf8_lossy(&stdout).into_owned())
    }

    pub(super) fn run_json(&self) -> Result<Json, Error> {
        serde_json::from_str(&self.run()?).map_err(|error| {
            Error::new(
                Code::Internal,
                format!("`{}` printed invalid JSON: {error}", self.argv[0]),
            )
        })
    }
}
