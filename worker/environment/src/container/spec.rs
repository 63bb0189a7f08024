//! Describes the container in which a step runs.
//!
//! The worker builds a [`ContainerSpec`], and passes it as a JSON argument to the client process:
//! this binary, executed again as the step's process, which then talks to the container engine.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_supervisor::protocol::Limits;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{MEMORY, SecretSource, Task, amount_of};
use serde::{Deserialize, Serialize};

use super::access::NamedMount;
use super::{ARGUMENT, ProgramCopy};

/// The name prefix of Dagmar's state directories.
const STATE_PREFIX: &str = ".dagmar";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: String,
    /// The digest of the image that the step used in the run that is being repeated.
    pub recorded_image: Option<String>,
    /// The directory of the trial: the project, or a copy of it.
    pub project: PathBuf,
    pub working_dir: PathBuf,
    /// Paths in that directory that appear empty in the container.
    pub hidden: Vec<PathBuf>,
    /// The directory of the package `dagmar`.
    pub library: PathBuf,
    /// The copy of the package that is mounted at `library`.
    pub library_source: PathBuf,
    /// The directory of the `step` program; set only for an interactive shell.
    pub tools: Option<PathBuf>,
    /// The container's first process. None: the init of the engine.
    pub init: Option<ProgramCopy>,
    pub extra_mounts: Vec<NamedMount>,
    /// Whether the init starts the command under the tracer.
    pub is_traced: bool,
    /// The variables that the step declares. The worker's other variables are not passed in.
    pub variables: SortedSet<String>,
    pub limits: ContainerLimits,
    /// The step's GPUs, as `CUDA_VISIBLE_DEVICES` names them on the host.
    pub gpus: Vec<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ContainerLimits {
    pub(crate) cpu_millis: u32,
    /// In bytes; 0: no limit.
    pub(crate) memory: u64,
    pub(crate) max_processes: Option<u32>,
    pub(crate) is_best_effort: bool,
}

impl ContainerLimits {
    pub fn new(task: &Task, limits: Limits) -> ContainerLimits {
        ContainerLimits {
            cpu_millis: task.resources.cpu_millis,
            memory: amount_of(&task.placement.amounts, MEMORY),
            max_processes: limits.processes,
            is_best_effort: limits.is_best_effort,
        }
    }
}

impl ContainerSpec {
    /// The prefix of the client's command line; the task's command follows.
    pub fn argv_prefix(&self) -> [String; 3] {
        // The supervisor starts the client, so this resolves to the supervisor's binary.
        let program = "/proc/self/exe".to_owned();
        [
            program,
            ARGUMENT.to_owned(),
            serde_json::to_string(self).unwrap_or_default(),
        ]
    }
}

/// The files and directories from which the pipeline of a task reads secrets.
pub fn secret_files(task: &Task) -> impl Iterator<Item = &str> {
    let others = task.secrets.other_sources.iter().map(|(source, _)| source);
    std::iter::once(&task.secrets.source)
        .chain(others)
        .filter_map(|source| match source {
            SecretSource::Dotenv { file } => Some(file.as_str()),
            SecretSource::Files { folder } => Some(folder.as_str()),
            _ => None,
        })
        .filter(|name| !name.is_empty())
}

/// The paths to hide: Dagmar's state, with all runs of the project, and secret files.
pub fn hidden_paths(task: &Task, project: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(project).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let state = names
        .filter(|name| name.starts_with(STATE_PREFIX))
        .map(|name| project.join(name));
    let root = fs::canonicalize(project).unwrap_or_default();
    let within_project = |path: PathBuf| {
        // A link may lead out of the project, where the container sees nothing.
        let resolved = fs::canonicalize(path).ok()?;
        let relative = resolved.strip_prefix(&root).ok()?;
        (relative != Path::new("")).then(|| project.join(relative))
    };

    let secrets = secret_files(task).map(|name| project.join(name));
    state.chain(secrets).filter_map(within_project).collect()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn state_directories_and_secret_files_are_hidden() {
        let directory = TempDir::new().unwrap();
        let project = directory.path();
        fs::create_dir_all(project.join(".dagmar/runs")).unwrap();
        for name in [".env", "a.txt"] {
            fs::write(project.join(name), "").unwrap();
        }

        let check = |file: &str, expected: &[&str]| {
            let mut task = Task::default();
            task.secrets.source = SecretSource::Dotenv {
                file: file.to_owned(),
            };
            let expected: Vec<_> = expected.iter().map(|name| project.join(name)).collect();
            assert_eq!(hidden_paths(&task, project), expected, "{file}");
        };

        check(".env", &[".dagmar", ".env"]);
        check("none", &[".dagmar"]);
        check("/dev/null", &[".dagmar"]);
        check(".", &[".dagmar"]);
    }
}
