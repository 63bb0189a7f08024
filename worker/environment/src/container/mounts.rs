//! Lists the files of the host that are mounted into a step's container, whichever engine runs it.
//!
//! This runs in the container client, a process that has the step's environment variables. Most
//! paths are taken from those.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use super::access::NamedMount;
use super::spec::ContainerSpec;
use crate::task::{exported_variables, outputs, variables};

/// Variables that name the trial's files to mount read-only.
const INPUT_FILES: [&str; 4] = [
    "DAGMAR_PARAMETERS",
    "DAGMAR_LISTS",
    "DAGMAR_FAILURES",
    variables::PINNED_MODULES,
];

/// The variable that names the trial's output file, which is mounted writable.
pub const OUTPUT: &str = "DAGMAR_OUTPUT";

/// In a scratch directory: the paths of the inputs to mount in a container, each ended by NUL.
pub const MOUNTS_FILE: &str = ".dagmar/mounts";

pub struct Mount {
    pub(crate) source: Source,
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
}

pub enum Source {
    Host(PathBuf),
    EmptyDirectory,
    EmptyFile,
}

impl Mount {
    fn writable(path: &Path) -> Mount {
        Mount {
            source: Source::Host(path.to_owned()),
            target: path.to_owned(),
            is_read_only: false,
        }
    }

    fn read_only(path: &Path) -> Mount {
        Mount {
            is_read_only: true,
            ..Mount::writable(path)
        }
    }

    /// Makes a path appear empty.
    pub fn hiding(target: PathBuf, is_dir: bool) -> Mount {
        let source = if is_dir {
            Source::EmptyDirectory
        } else {
            Source::EmptyFile
        };
        Mount {
            source,
            target,
            is_read_only: !is_dir,
        }
    }
}

/// Mounts the trial's files at their host paths, so that its variables stay valid.
pub fn mounts(spec: &ContainerSpec) -> io::Result<Vec<Mount>> {
    let library = Mount {
        source: Source::Host(spec.library_source.clone()),
        ..Mount::read_only(&spec.library)
    };
    let mut mounts = vec![Mount::writable(&spec.project), library];
    mounts.extend(spec.extra_mounts.iter().map(NamedMount::to_mount));
    if let Some(program) = &spec.init {
        mounts.push(Mount::read_only(&program.directory));
    }
    if let Some(tools) = &spec.tools {
        mounts.push(Mount::read_only(tools));
    }
    for path in &spec.hidden {
        mounts.push(Mount::hiding(path.clone(), path.is_dir()));
    }

    for path in INPUT_FILES.iter().filter_map(env::var_os) {
        mounts.push(Mount::read_only(Path::new(&path)));
    }
    if let Some(checkpoint) = env::var_os(variables::CHECKPOINT) {
        mounts.push(Mount::writable(Path::new(&checkpoint)));
    }
    if let Some(scratch) = env::var_os(variables::SCRATCH).map(PathBuf::from) {
        mounts.push(Mount::writable(&scratch));
        let inputs = fs::read(scratch.join(MOUNTS_FILE)).unwrap_or_default();
        for path in inputs.split(|byte| *byte == 0) {
            if !path.is_empty() {
                mounts.push(Mount::read_only(Path::new(OsStr::from_bytes(path))));
            }
        }
    }

    if let Some(socket) = env::var_os(variables::DATA_SOCKET)
        && let Some(directory) = Path::new(&socket).parent()
    {
        mounts.push(Mount::read_only(directory));
    }
    if let Some(output) = env::var_os(OUTPUT).map(PathBuf::from) {
        mounts.extend(output_mounts(spec, &output)?);
    }
    Ok(mounts)
}

/// Returns the mounts for `$DAGMAR_OUTPUT` and the other files in which a step reports to its
/// worker. An engine mounts only what exists, so all but the exported variables are created here.
fn output_mounts(spec: &ContainerSpec, output: &Path) -> io::Result<Vec<Mount>> {
    let metrics = outputs::metrics_path(output);
    create_if_missing(output)?;
    create_if_missing(&metrics)?;

    let mut mounts = vec![Mount::writable(&metrics)];
    let exports = exported_variables::exports_path(output);
    if exports.exists() {
        mounts.push(Mount::writable(&exports));
    }
    mounts.push(Mount::writable(output));

    if spec.is_traced {
        let report = outputs::report_path(output);
        create_if_missing(&report)?;
        mounts.push(Mount::writable(&report));
    }
    Ok(mounts)
}

fn create_if_missing(file: &Path) -> io::Result<()> {
    OpenOptions::new().append(true).create(true).open(file)?;
    Ok(())
}
