//! The error type of this crate.

use std::{fmt, io};

use crate::{Diagnostics, Run, ServiceError};

pub enum Error {
    /// The program has no function with this name.
    NoFunction(String),
    /// The pipeline, its parameters or its configuration have errors.
    Invalid(Diagnostics),
    /// A request failed: the cluster is unreachable, for example, or a file cannot be read.
    Service(Box<ServiceError>),
    /// The `dagmar` binary cannot be started. Set DAGMAR_BIN to use one that is not in PATH.
    Program(io::Error),
    /// The `dagmar` binary reported this error instead of a local run.
    Refused(String),
    /// The run has failed, or was cancelled.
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
            Error::NoFunction(name) => write!(f, "there is no function `{name}`; add it first"),
            Error::Invalid(diagnostics) => f.write_str(diagnostics.render(false).trim_end()),
            Error::Service(error) => f.write_str(&error.report()),
            Error::Program(error) => {
                write!(f, "cannot start `dagmar`: {error}; install it, or name it in DAGMAR_BIN")
            }
            Error::Refused(reason) => f.write_str(reason),
            Error::Failed(run) => write!(f, "the run {} did not succeed", run.id()),
            Error::Parameter(name) => write!(f, "no such parameter: {name}"),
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
