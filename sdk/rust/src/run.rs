//! Calls the `dagmar` binary to validate, compile and run pipelines.

use std::env;
use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use crate::Pipeline;

/// A finished run.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// The run log, as `dagmar show RUN -o json` prints it.
    pub log: Json,
}

pub enum Error {
    /// The program has no function with this name.
    NoFunction(String),
    /// The `dagmar` binary cannot be started. Set DAGMAR_BIN to use one that is not in PATH.
    Program(io::Error),
    /// The pipeline was rejected, with the reason.
    Refused(String),
    /// The run has failed, or was cancelled.
    Failed(Box<Run>),
    /// The parameter does not exist or has a different type.
    Parameter(String),
}

impl Pipeline {
    /// Runs the pipeline to completion. Progress goes to stderr.
    pub fn run(&self) -> Result<Run, Error> {
        let (succeeded, answer) = self.give(&["run", "-", "--output", "json"])?;
        let log: Json = serde_json::from_slice(&answer).unwrap_or_default();
        if log["run_id"].is_null() {
            return Err(Error::Refused(refusal(&log)));
        }
        let run = Run { log };
        if succeeded { Ok(run) } else { Err(Error::Failed(Box::new(run))) }
    }

    /// Writes the checked graph to a file, which `dagmar run FILE` runs on any machine that has the
    /// programs of its steps.
    pub fn compile(&self, file: &Path) -> Result<(), Error> {
        let file = file.to_string_lossy();
        let (succeeded, _) = self.give(&["compile", "-", "--output", &file])?;
        if succeeded { Ok(()) } else { Err(Error::Refused("see above".to_owned())) }
    }

    /// Calls `dagmar` with the pipeline on stdin. Returns whether it succeeded, and its stdout.
    fn give(&self, arguments: &[&str]) -> Result<(bool, Vec<u8>), Error> {
        let program = env::var_os("DAGMAR_BIN").unwrap_or_else(|| "dagmar".into());
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(Error::Program)?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the process exits without reading, its output has the reason.
            let _ = stdin.write_all(self.to_json().as_bytes());
        }
        let done = child.wait_with_output().map_err(Error::Program)?;
        Ok((done.status.success(), done.stdout))
    }
}

impl Run {
    pub fn id(&self) -> &str {
        self.log["run_id"].as_str().unwrap_or_default()
    }

    /// The final value of a parameter.
    pub fn parameter<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        let value = self.log["parameters"][name].clone();
        serde_json::from_value(value).map_err(|error| Error::Parameter(format!("{name}: {error}")))
    }
}

/// Formats an error response: the message, then one detail per line.
fn refusal(answer: &Json) -> String {
    let message = answer["message"].as_str().unwrap_or("dagmar gave no answer");
    let details = answer["details"].as_array().into_iter().flatten();
    let details = details.map(|detail| match &detail["message"] {
        Json::String(message) => message.clone(),
        _ => detail.as_str().unwrap_or_default().to_owned(),
    });
    std::iter::once(message.to_owned()).chain(details).collect::<Vec<_>>().join("\n  ")
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NoFunction(name) => write!(f, "there is no function `{name}`; add it first"),
            Error::Program(error) => {
                write!(f, "cannot start `dagmar`: {error}; install it, or name it in DAGMAR_BIN")
            }
            Error::Refused(why) => f.write_str(why),
            Error::Failed(run) => write!(f, "the run {} did not succeed", run.id()),
            Error::Parameter(what) => write!(f, "no such parameter: {what}"),
        }
    }
}

/// Same as `Display`, because `main` prints a returned error with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Error {}
