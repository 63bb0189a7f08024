//! Containers of steps: one client process per container, supervised like any other task.
//!
//! The client is the worker binary, re-executed. It asks the engine for the container of one trial,
//! forwards its output, and exits with its exit code. A second process (`reaper`) removes the
//! container if the client dies for any reason. A container therefore never outlives its client,
//! and the rest of the worker needs no knowledge of containers.
//!
//! Without an engine, or for an image that only it can run, the client starts Apptainer instead.
//! The client of a namespace that has its own user cannot reach the engine, and asks its broker.

mod access;
mod apptainer;
mod brokered;
mod client;
mod engine;
mod error;
mod gpus;
mod images;
mod init;
mod mount_table;
mod mounts;
mod podman;
mod private_files;
mod private_images;
mod program_copy;
mod reaper;
mod registry;
mod spec;
mod terminal;
pub mod traced;
mod user;

use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

pub use access::{ContainerAccess, ContainerGrants, NamedMount, SelectedAccess};
pub use brokered::{BROKER_VARIABLE, Grant, SERVE_ARGUMENT};
use dagmar_daemon::tasks;
use dagmar_supervisor::launcher;
pub use dagmar_types::inherited_variables::ENGINE_VARIABLE;
use engine::Engine;
use error::ContainerError;
pub use images::local_image_id;
pub use mounts::MOUNTS_FILE;
pub use private_images::PrivateImages;
pub use program_copy::{PROGRAM_DIR, ProgramCopy, ProgramInstaller};
pub use registry::LOGIN_VARIABLE;
use rustix::io::Errno;
pub use spec::{ContainerLimits, ContainerSpec, hidden_paths, secret_files};
pub use user::ContainerUser;

use crate::task::outputs;
use crate::task::start_failure::LAUNCH_FAILED_EXIT_CODE;

/// The first argument that makes a program the client of a container.
pub const ARGUMENT: &str = "__container";

/// The exit codes of a container that SIGKILL or SIGTERM has ended.
const STOPPED_CODES: [u8; 2] = [137, 143];

/// Starts bash if the image has it, else sh. `$0` is the directory of the `step` program.
const SHELL_SCRIPT: &str = r#"
PATH="$0:$PATH"; export PATH
if command -v bash >/dev/null 2>&1; then exec bash; else exec sh; fi"#;

/// Returns the command line of a shell in a step's container, and the step's command inside it.
/// None if `argv`, the step's command line, starts no container. `tools` is the directory of the
/// `step` program.
pub fn shell_command(argv: &[String], tools: &Path) -> Option<(Vec<String>, Vec<String>)> {
    let [_, argument, spec, command @ ..] = argv else {
        return None;
    };
    if argument != ARGUMENT {
        return None;
    }
    let spec: ContainerSpec = serde_json::from_str(spec).ok()?;
    let spec = ContainerSpec {
        tools: Some(tools.to_owned()),
        // Our init would take the shell out of the terminal's foreground process group.
        init: None,
        ..spec
    };
    let tools_dir = tools.to_string_lossy().into_owned();
    let shell_argv = ["/bin/sh", "-c", SHELL_SCRIPT]
        .map(str::to_owned)
        .into_iter()
        .chain([tools_dir]);
    Some((
        spec.argv_prefix().into_iter().chain(shell_argv).collect(),
        command.to_vec(),
    ))
}

/// Runs the client of a container, its reaper, its init, or its process of the broker.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(first) = arguments.next().and_then(|text| text.into_string().ok()) else {
        return ExitCode::from(2);
    };
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return fail(&ContainerError::Runtime(error)),
    };

    if first == reaper::REAPER_ARGUMENT {
        let name = arguments.next().and_then(|name| name.into_string().ok());
        tasks::block_on(&runtime, reaper::reap(name.as_deref()));
        return ExitCode::SUCCESS;
    }

    if first == init::INIT_ARGUMENT {
        return match tasks::block_on(&runtime, init::main(arguments)) {
            Ok(code) => ExitCode::from(code),
            Err(error) => fail(&ContainerError::Init(error)),
        };
    }

    if first == SERVE_ARGUMENT {
        let served = tasks::block_on(&runtime, brokered::serve(arguments));
        return served.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let argv = arguments
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let result = match serde_json::from_str(&first) {
        Ok(spec) => tasks::block_on(&runtime, init::run(&spec, argv)),
        Err(error) => Err(ContainerError::InvalidSpecification(error)),
    };
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => fail(&error),
    }
}

/// Which program runs a container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EngineChoice {
    Apptainer,
    /// Docker or Podman, which have the same API.
    Docker,
    /// Docker or Podman if one of them responds, and Apptainer otherwise.
    DockerOrElseApptainer,
}

fn choose_engine(spec: &ContainerSpec) -> Result<EngineChoice, ContainerError> {
    // No other engine can run an image in Apptainer's format, whatever the host prefers.
    if apptainer::is_own_image(&spec.image) {
        return Ok(EngineChoice::Apptainer);
    }

    match env::var(ENGINE_VARIABLE).unwrap_or_default().as_str() {
        "apptainer" => Ok(EngineChoice::Apptainer),
        "" if apptainer::is_installed() => Ok(EngineChoice::DockerOrElseApptainer),
        "" | "docker" | "podman" => Ok(EngineChoice::Docker),
        other => Err(ContainerError::UnknownEngine {
            name: other.to_owned(),
        }),
    }
}

/// Runs the command line `argv` in the specified container and returns its exit code.
async fn run(spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, ContainerError> {
    let choice = choose_engine(spec)?;
    if choice == EngineChoice::Apptainer {
        return apptainer::run(spec, argv).await;
    }

    // A step that runs as a task user may not open the engine's socket. It asks the worker's broker
    // to start the container instead. Either way, this returns unless no engine responds.
    let no_engine = match env::var_os(BROKER_VARIABLE) {
        Some(socket) => match brokered::request(Path::new(&socket), spec, argv.clone()).await? {
            brokered::Reply::Ended(exit) => {
                return exit.map_err(ContainerError::BrokerReply)?.report();
            }
            brokered::Reply::NotStarted(reason) => return Err(ContainerError::Start(reason)),
            brokered::Reply::NoEngine(reason) => ContainerError::BrokerHasNoEngine(reason),
        },
        None => match Engine::connect().await {
            Ok(engine) => return client::run(&engine, spec, argv).await,
            Err(error) => error,
        },
    };

    if choice == EngineChoice::DockerOrElseApptainer {
        apptainer::run(spec, argv).await
    } else {
        Err(no_engine)
    }
}

/// Tells the worker something about a container that has exited.
fn report(kind: &str, text: &str) -> Result<(), ContainerError> {
    let output = env::var_os(mounts::OUTPUT).unwrap_or_default();
    outputs::append_identity(Path::new(&output), kind, text).map_err(ContainerError::OutputFile)
}

fn fail(error: &ContainerError) -> ExitCode {
    if error.is_missing_engine() {
        launcher::report_not_started(Errno::CONNREFUSED.raw_os_error());
    }
    eprintln!("dagmar: cannot run the container for this step: {error}");
    ExitCode::from(LAUNCH_FAILED_EXIT_CODE)
}
