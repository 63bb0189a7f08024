//! Containers of Apptainer, which HPC sites have instead of an engine.
//!
//! Apptainer has no daemon: the container's processes descend from this client, so the supervisor
//! measures, limits and kills them like those of any other step.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dagmar_supervisor::variables::Variables;
use dagmar_types::code_identity;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::error::ContainerError;
use super::mounts::mounts;
use super::private_files::{Bind, PrivateFiles};
use super::registry::RegistryLogin;
use super::spec::ContainerSpec;
use super::{gpus, user};
use crate::host::run_as;
use crate::task::exported_variables::is_variable_name;
use crate::task::variables;

pub(super) const PROGRAM: &str = "apptainer";
/// The start of the identity of an image file.
const FILE_ID_PREFIX: &str = "sif:";
/// The exit code for an error of Apptainer itself.
const OWN_FAILURE_CODE: i32 = 255;
/// Time for the runtime to pick up a signal that has already arrived.
const SIGNAL_DELAY: Duration = Duration::from_millis(10);

/// Whether only Apptainer can run an image: a file, or a URL such as `oras://…`.
pub fn is_own_image(image: &str) -> bool {
    is_file(image) || image.contains("://")
}

fn is_file(image: &str) -> bool {
    image.ends_with(".sif") && !image.contains("://")
}

pub fn is_installed() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|directory| directory.join(PROGRAM).is_file())
}

/// The identity of an image file: the UUID that each build gets, and the time of its last change.
/// Hashing gigabytes for every step would be too slow. None for other images.
pub fn file_id(image: &str, project: &Path) -> Option<String> {
    const MAGIC: &[u8] = b"SIF_MAGIC\0";
    const MAGIC_OFFSET: usize = 32;
    const UUID_OFFSET: usize = 48;

    let path = project.join(image);
    if !is_file(image) || !path.is_file() {
        return None;
    }
    let mut header = [0; 80];
    File::open(path).ok()?.read_exact_at(&mut header, 0).ok()?;

    let uuid = u128::from_be_bytes(*header[UUID_OFFSET..].first_chunk()?);
    let modified = u64::from_le_bytes(*header.last_chunk()?);
    header[MAGIC_OFFSET..]
        .starts_with(MAGIC)
        .then(|| format!("{FILE_ID_PREFIX}{uuid:032x}-{modified}"))
}

/// The image as Apptainer names it, and its identity for the run log. Apptainer does not say to
/// which digest it resolves a tag.
fn resolve(spec: &ContainerSpec) -> Result<(OsString, String), ContainerError> {
    let recorded = spec.recorded_image.as_ref();
    if is_file(&spec.image) {
        let path = spec.project.join(&spec.image);
        let Some(id) = file_id(&spec.image, &spec.project) else {
            return Err(ContainerError::InvalidImageFile { path });
        };
        if recorded.is_some_and(|recorded| *recorded != id) {
            eprintln!(
                "dagmar: image {} has changed; using the current file",
                spec.image
            );
        }
        return Ok((path.into(), id));
    }

    let name = recorded
        .filter(|recorded| recorded.contains('@'))
        .unwrap_or(&spec.image);
    let url = if name.contains("://") {
        name.clone()
    } else {
        format!("docker://{name}")
    };

    let id = if name.contains('@') {
        name.clone()
    } else {
        url.clone()
    };
    Ok((url.into(), id))
}

/// Runs the command line `argv` in the specified container and returns its exit code.
pub async fn run(spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, ContainerError> {
    let (image, id) = resolve(spec)?;
    let files = PrivateFiles::in_scratch().map_err(ContainerError::Mounts)?;
    let mut command = run_as::command(PROGRAM);

    // No home directory, /tmp or variables of the host, and no shell expansion of the arguments.
    command.args([
        "--silent",
        "exec",
        "--containall",
        "--no-eval",
        "--no-privs",
    ]);

    // Otherwise the container's /tmp is a few megabytes of memory.
    command
        .arg("--workdir")
        .arg(
            files
                .add_directory("work")
                .map_err(ContainerError::Mounts)?,
        )
        .arg("--pwd")
        .arg(&spec.working_dir);
    let mounts = mounts(spec).map_err(ContainerError::Mounts)?;
    for bind in files.binds(&mounts).map_err(ContainerError::Mounts)? {
        command.arg("--mount").arg(mount_option(&bind));
    }

    // Variables may hold secrets, so they are not passed as options: any user can read a command
    // line.
    if let Some(login) = RegistryLogin::received()
        && login.is_for(&image.to_string_lossy())
    {
        command.env("APPTAINER_DOCKER_USERNAME", login.username);
        command.env("APPTAINER_DOCKER_PASSWORD", login.password);
    }
    command.env("APPTAINERENV_USER", user::own_name());
    pass_variables(&mut command, spec)?;
    gpus::add_to_apptainer(&mut command, &spec.gpus);

    // The whole process group gets SIGTERM, and this process must outlive the container.
    let mut sigterm = signal(SignalKind::terminate()).map_err(ContainerError::SignalHandler)?;
    let status = command
        .arg(image)
        .args(argv)
        .status()
        .map_err(|error| ContainerError::Apptainer { error })?;
    // A pull that SIGTERM has interrupted is no failure to start, and must not be tried again.
    if status.code() == Some(OWN_FAILURE_CODE)
        && timeout(SIGNAL_DELAY, sigterm.recv()).await.is_ok()
    {
        return Err(ContainerError::Stopped);
    }
    super::report(code_identity::IMAGE, &id)?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX))
}

/// Apptainer sets variables with a script, which stops at the first name that a shell rejects and
/// drops the rest. So those travel under other names, and our init restores them.
fn pass_variables(command: &mut Command, spec: &ContainerSpec) -> Result<(), ContainerError> {
    let mut passed = Variables::default();
    let mut rejected = Variables::default();
    for (name, value) in variables::of_container(&spec.variables) {
        if is_variable_name(&name) {
            passed.set(name, value.as_bytes());
        } else if spec.init.is_some() {
            rejected.set(name, value.as_bytes());
        } else if spec.tools.is_none() {
            // Only an interactive shell can do without it.
            return Err(ContainerError::ApptainerVariable { name });
        }
    }

    passed.extend(&rejected.deferred());
    for (name, value) in passed.iter() {
        command.env(
            format!("APPTAINERENV_{}", name.display()),
            value.unwrap_or_default(),
        );
    }
    Ok(())
}

/// The option is a line of CSV.
fn mount_option(bind: &Bind) -> String {
    let quoted = |path: &Path| path.to_string_lossy().replace('"', "\"\"");
    let source = quoted(&bind.source);
    let target = quoted(&bind.target);
    let access = if bind.is_read_only { ",ro" } else { "" };
    format!("type=bind,\"src={source}\",\"dst={target}\"{access}")
}
