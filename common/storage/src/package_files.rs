//! The files that declare the packages of a virtual environment.
//!
//! A worker builds the environment from them, and a result is reused only while they are unchanged.

use std::path::{Path, PathBuf};

use dagmar_types::graph::Task;
use dagmar_types::project_path;

pub const UV_LOCK: &str = "uv.lock";

/// The files beside a `uv.lock` that decide whether it is current, and which Python it gets.
pub const UV_PROJECT_FILES: [&str; 3] = ["pyproject.toml", "uv.toml", ".python-version"];

/// Larger than a lockfile with the hashes of a thousand packages.
pub const LIST_BYTES_MAX: u64 = 16 << 20;

/// The number of files that a list of requirements may include, directly or not.
pub const INCLUDES_MAX: usize = 1_000;

const INCLUDE_OPTIONS: [&str; 4] = ["-r", "-c", "--requirement", "--constraint"];

/// Returns the lockfile or requirements file in a task's `python` setting, relative to the project.
pub fn named_by(task: &Task) -> Option<PathBuf> {
    let python = task.environment.python.as_ref()?;
    let names = [&python.lockfile, &python.requirements];
    let name = names.into_iter().find(|name| !name.is_empty())?;
    Some(project_path::from_root(&task.environment.base_dir, name).into())
}

/// Whether a file is a Python script, which declares its packages in a PEP 723 header.
pub fn is_script(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "py")
}

/// Returns the path of the lockfile that `uv lock --script` writes for a script.
pub fn script_lock(script: &Path) -> PathBuf {
    script.with_added_extension("lock")
}

/// The files that a list of requirements includes directly.
pub fn includes(file: &Path, content: &str) -> impl Iterator<Item = PathBuf> {
    let names = content.lines().filter_map(included_name);
    names.map(|name| file.with_file_name(name))
}

fn included_name(line: &str) -> Option<&str> {
    let rest = INCLUDE_OPTIONS
        .into_iter()
        .find_map(|option| line.trim_start().strip_prefix(option))?;
    rest.split([' ', '\t', '=']).find(|word| !word.is_empty())
}
