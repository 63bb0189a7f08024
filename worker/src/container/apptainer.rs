//! Containers of Apptainer, which HPC sites have instead of an engine.
//!
//! Apptainer has no daemon: the container's processes descend from this client, so the supervisor
//! measures, limits and kills them like those of any other step.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use dagmar_common::code_identity;
use tokio::signal::unix::{SignalKind, signal};

use super::error::ContainerError;
use super::mounts::{Mount, Source, mounts};
use super::spec::ContainerSpec;
use crate::remove_dir::remove_all;
use crate::run_as;
use crate::task::variables;

pub(super) const PROGRAM: &str = "apptainer";
/// The start of the identity of an image file.
const FILE_ID_PREFIX: &str = "sif:";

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
    let path = project.join(image);
    if !is_file(image) || !path.is_file() {
        return None;
    }
    let mut header = [0; 80];
    File::open(path).ok()?.read_exact_at(&mut header, 0).ok()?;
    let uuid = u128::from_be_bytes(*header[48..].first_chunk()?);
    let modified = u64::from_le_bytes(*header.last_chunk()?);
    header[32..]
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
pub fn run(spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, ContainerError> {
    let (image, id) = resolve(spec)?;
    let files = PrivateFiles::create().map_err(ContainerError::Mounts)?;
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
        .arg(&files.0)
        .arg("--pwd")
        .arg(&spec.working_dir);
    let mounts = mounts(spec).map_err(ContainerError::Mounts)?;
    for (index, mount) in mounts.iter().enumerate() {
        let option = files
            .mount_option(index, mount)
            .map_err(ContainerError::Mounts)?;
        command.arg("--mount").arg(option);
    }

    // Variables may hold secrets, so they are not passed as options: any user can read a command
    // line.
    let passed = variables::of_container(&spec.variables);
    command.envs(passed.map(|(name, value)| (format!("APPTAINERENV_{name}"), value)));
    // The whole process group gets SIGTERM, and this process must outlive the container.
    let _sigterm = signal(SignalKind::terminate()).map_err(ContainerError::SignalHandler)?;
    let status = command
        .arg(image)
        .args(argv)
        .status()
        .map_err(|error| ContainerError::Apptainer { error })?;
    super::report(code_identity::IMAGE, &id)?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX))
}

/// The directory with the container's /tmp, and with the empty files that hide others.
struct PrivateFiles(PathBuf);

impl PrivateFiles {
    /// In the scratch directory, which the worker removes even if this process is killed.
    fn create() -> io::Result<Self> {
        let scratch = env::var_os(variables::SCRATCH).map_or_else(env::temp_dir, PathBuf::from);
        let path = scratch.join(format!(".dagmar-apptainer-{}", std::process::id()));
        fs::create_dir(&path)?;
        Ok(PrivateFiles(path))
    }

    fn mount_option(&self, index: usize, mount: &Mount) -> io::Result<String> {
        let empty = self.0.join(format!("empty-{index}"));
        let source = match &mount.source {
            Source::Host(path) => path,
            Source::EmptyDirectory => {
                fs::create_dir(&empty)?;
                &empty
            }
            Source::EmptyFile => {
                File::create(&empty)?;
                &empty
            }
        };

        // The option is a line of CSV.
        let quoted = |path: &Path| path.to_string_lossy().replace('"', "\"\"");
        let source = quoted(source);
        let target = quoted(&mount.target);
        let access = if mount.is_read_only { ",ro" } else { "" };
        Ok(format!(
            "type=bind,\"src={source}\",\"dst={target}\"{access}"
        ))
    }
}

impl Drop for PrivateFiles {
    fn drop(&mut self) {
        let _ = remove_all(&self.0);
    }
}
