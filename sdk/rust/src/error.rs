//! The error type of this crate.

use std::{fmt, io};

use crate::{Diagnostics, Run, ServiceError};

/// An error from building, compiling or running a pipeline.
pub enum Error {
    /// No function is registered under this name.
    NoFunction(String),
    /// The pipeline, its parameters or its configuration have errors.
    Invalid(Diagnostics),
    /// A request failed: the cluster is unreachable, for example, or a file cannot be read.
    Service(Box<ServiceError>),
    /// The `dagmar` binary cannot be started. Set DAGMAR_BIN to use one that is not in PATH.
    Program(io::Error),
    /// The `dagmar` binary reported this error instead of starting a local run.
    Refused(String),
    /// The run failed or was cancelled.
    Failed(Box<Run>),
    /// The parameter does not exist or has a different type.
    Parameter(String),
}

impl From<Diagnostics> for Error {
    fn from(diagnostics: Diagnostics) -> Self {
        Error::Invalid(diagnostics)
    }
}

impl From<ServiceError> for Error {
    fn from(error: ServiceError) -> Self {
        Error::Service(Box::new(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NoFunction(name) => {
                write!(
                    f,
                    "unknown function `{name}`; register it with `Functions::add`"
                )
            }
            Error::Invalid(diagnostics) => f.write_str(diagnostics.render(false).trim_end()),
            Error::Service(error) => f.write_str(&error.report()),
            Error::Program(error) => {
                write!(
                    f,
                    "cannot start `dagmar`: {error}; install it, or set DAGMAR_BIN"
                )
            }
            Error::Refused(reason) => f.write_str(reason),
            Error::Failed(run) => write!(f, "run {} did not succeed", run.id()),
            Error::Parameter(name) => write!(f, "cannot read parameter {name}"),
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
