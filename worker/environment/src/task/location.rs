//! Where the command of a task runs.

use std::path::{Path, PathBuf};

use dagmar_types::graph::Task;

/// The directory in which a task runs.
pub fn task_directory(task: &Task, base: &Path) -> PathBuf {
    task.environment
        .working_dir
        .as_ref()
        .map_or_else(|| base.to_owned(), |working_dir| base.join(working_dir))
}

/// Whether the supervisor starts the command itself, and so sees every process of the task. Only
/// then can the task be forked from a warm interpreter, and its workspace be reused.
pub fn runs_directly(task: &Task) -> bool {
    task.environment.executor.is_none() && task.environment.container.is_none()
}
