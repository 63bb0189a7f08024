//! Paths in a project.

use std::path::{Component, Path, PathBuf};

use dagmar_types::graph::Task;

/// The working directory of a task, relative to the project unless it is absolute.
pub fn working_directory(task: &Task) -> PathBuf {
    without_dots(Path::new(
        task.environment.working_dir.as_deref().unwrap_or_default(),
    ))
}

/// Resolves `.` and `..` without the file system: `a/./b/../c` becomes `a/c`. A leading `..` stays.
pub fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if plain.file_name().is_some() => {
                plain.pop();
            }
            other => plain.push(other),
        }
    }
    plain
}
