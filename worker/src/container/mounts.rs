//! The files of the host that a container sees, whichever engine runs it.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use super::spec::ContainerSpec;
use crate::task::{exported_variables, outputs, variables};

/// Variables that name the trial's files to mount read-only.
const INPUT_FILES: [&str; 3] = ["DAGMAR_PARAMETERS", "DAGMAR_LISTS", "DAGMAR_FAILURES"];

/// The variable that names the trial's output file, which is mounted writable.
pub const OUTPUT: &str = "DAGMAR_OUTPUT";

/// In a scratch directory: the paths of the inputs to mount in a container, each ended by NUL.
pub const MOUNTS_FILE: &str = ".dagmar/mounts";

pub struct Mount {
    pub source: Source,
    pub target: PathBuf,
    pub is_read_only: bool,
}

pub enum Source {
    Host(PathBuf),
    EmptyDirectory,
    EmptyFile,
}

impl Mount {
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
    let bind = |path: &Path, is_read_only| Mount {
        source: Source::Host(path.to_owned()),
        target: path.to_owned(),
        is_read_only,
    };

    let source = Source::Host(spec.library_source.clone());
    let mut mounts = vec![
        bind(&spec.project, false),
        Mount {
            source,
            ..bind(&spec.library, true)
        },
    ];
    mounts.extend(spec.tools.iter().map(|tools| bind(tools, true)));
    mounts.extend(
        spec.hidden
            .iter()
            .map(|path| Mount::hiding(path.clone(), path.is_dir())),
    );
    let inputs = INPUT_FILES
        .iter()
        .filter_map(env::var_os)
        .map(PathBuf::from);
    mounts.extend(inputs.map(|path| bind(&path, true)));
    if let Some(scratch) = env::var_os(variables::SCRATCH).map(PathBuf::from) {
        mounts.push(bind(&scratch, false));
        let inputs = fs::read(scratch.join(MOUNTS_FILE)).unwrap_or_default();
        let inputs = inputs
            .split(|byte| *byte == 0)
            .filter(|path| !path.is_empty());
        mounts.extend(inputs.map(|path| bind(Path::new(OsStr::from_bytes(path)), true)));
    }

    let socket = env::var_os(variables::DATA_SOCKET).map(PathBuf::from);
    mounts.extend(
        socket
            .as_deref()
            .and_then(Path::parent)
            .map(|directory| bind(directory, true)),
    );
    if let Some(output) = env::var_os(OUTPUT).map(PathBuf::from) {
        // The engine mounts only what exists.
        let metrics = outputs::metrics_path(&output);
        for file in [&output, &metrics] {
            OpenOptions::new().append(true).create(true).open(file)?;
        }
        mounts.push(bind(&metrics, false));
        let exports = exported_variables::exports_path(&output);
        mounts.extend(exports.exists().then(|| bind(&exports, false)));
        mounts.push(bind(&output, false));
    }
    Ok(mounts)
}
