//! The reasons why the container of a step cannot run.

use std::io;
use std::path::PathBuf;

use bollard::errors::Error as EngineError;

use super::{ENGINE_VARIABLE, apptainer};
use crate::host::error_text::single_line;

#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    #[error("cannot start the async runtime: {0}")]
    Runtime(io::Error),
    #[error("invalid container specification: {0}")]
    InvalidSpecification(serde_json::Error),
    #[error(
        "{} is `{name}`; expected `docker`, `podman` or `apptainer`",
        ENGINE_VARIABLE
    )]
    UnknownEngine { name: String },
    #[error(
        "cannot connect to a container engine{}: {}; start Docker or Podman, or set DOCKER_HOST \
         to its socket, or install Apptainer",
        at_host(.host.as_deref()),
        engine_message(.error)
    )]
    NoEngine {
        host: Option<String>,
        error: EngineError,
    },
    #[error("{}", engine_message(.0))]
    Engine(EngineError),
    #[error("cannot create a container with GPUs: {0}")]
    Gpus(String),
    #[error("cannot run `{}`: {error}", apptainer::PROGRAM)]
    Apptainer { error: io::Error },
    #[error("Apptainer cannot set `{name}`; use only letters, digits and `_` in its name")]
    ApptainerVariable { name: String },
    #[error("cannot use the worker's container broker: {0}")]
    BrokerConnection(io::Error),
    /// An error in the broker's process, which replies with its text.
    #[error("{0}")]
    BrokerReply(String),
    /// The text of the broker's `NoEngine`.
    #[error("{0}")]
    BrokerHasNoEngine(String),
    #[error("`{name}` is not a valid name for an image")]
    InvalidImageName { name: String },
    #[error("{} is missing, or is not a SIF image", .path.display())]
    InvalidImageFile { path: PathBuf },
    #[error(
        "cannot pull image `{image}`: {}; a private image needs `registry_credentials`",
        engine_message(.error)
    )]
    Pull { image: String, error: EngineError },
    #[error("image `{image}` is private; select its credentials with `registry_credentials`")]
    PrivateImage { image: String },
    #[error("{}", single_line(.0))]
    PrivateImageRecords(#[from] dagmar_types::error::Error),
    /// The engine has created the container, but cannot start its first process.
    #[error("{0}")]
    Start(String),
    #[error("its first process failed: {0}")]
    Init(io::Error),
    #[error("cannot prepare the mounts: {0}")]
    Mounts(io::Error),
    #[error("cannot install a signal handler: {0}")]
    SignalHandler(io::Error),
    #[error("cannot start the cleanup process: {0}")]
    Reaper(io::Error),
    #[error("{0}")]
    RandomName(getrandom::Error),
    #[error("cannot write the step's output file: {0}")]
    OutputFile(io::Error),
    #[error("the step was stopped")]
    Stopped,
    #[error("the supervisor process has exited")]
    Abandoned,
}

impl ContainerError {
    /// Whether this host has no engine for the container, so that nothing of the step has run.
    pub fn is_missing_engine(&self) -> bool {
        matches!(
            self,
            ContainerError::UnknownEngine { .. }
                | ContainerError::NoEngine { .. }
                | ContainerError::BrokerHasNoEngine(_)
                | ContainerError::Apptainer { .. }
        )
    }
}

fn at_host(host: Option<&str>) -> String {
    host.map(|host| format!(" at {host}")).unwrap_or_default()
}

/// The engine's own error message, without the client library's wrapping.
pub fn engine_message(error: &EngineError) -> String {
    match error {
        EngineError::DockerResponseServerError { message, .. } => message.trim().to_owned(),
        EngineError::DockerStreamError { error } => error.trim().to_owned(),
        other => other.to_string(),
    }
}
