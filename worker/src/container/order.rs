//! The container of one trial, as its executor describes it to the client.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_common::code::EARLIER_IMAGE;
use dagmar_common::data::is_object;
use dagmar_common::graph::{MEMORY, SecretSource, Task, amount_of};
use serde::{Deserialize, Serialize};

use super::ARGUMENT;
use crate::executor::{Executor, TaskLaunch};
use crate::stages::directory_of;
use crate::task::variables;

/// The beginning of the names of state directories.
const STATE: &str = ".dagmar";

#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    pub image: String,
    /// The digest of the image that the step had in the run which is repeated.
    pub earlier_image: Option<String>,
    /// The directory of the trial: the only one of the host that the container can change.
    pub project: PathBuf,
    pub working_dir: PathBuf,
    /// Files and folders in that directory that the container finds empty.
    pub hidden: Vec<PathBuf>,
    /// The folder of the package `dagmar`.
    pub library: PathBuf,
    /// The folder of the program `step`, if somebody types commands in the container.
    pub tools: Option<PathBuf>,
    /// The variables that the step sets itself. Others of the worker stay outside.
    pub variables: BTreeSet<String>,
    /// Whether the step hands on Python objects.
    pub puts_objects: bool,
    pub cpu_millis: u32,
    /// In bytes; 0: no limit.
    pub memory: u64,
}

/// Runs a task in a container of Docker or Podman.
pub struct ContainerExecutor;

impl Executor for ContainerExecutor {
    fn launcher(&self, launch: TaskLaunch<'_>) -> Vec<String> {
        Order::of(launch).words().into()
    }
}

impl Order {
    fn of(TaskLaunch { task, project, library }: TaskLaunch<'_>) -> Order {
        let earlier = task.surroundings.env.iter().find(|(name, _)| name == EARLIER_IMAGE);
        Order {
            image: task.surroundings.container.clone().unwrap_or_default(),
            earlier_image: earlier.map(|(_, digest)| digest.clone()),
            project: project.to_owned(),
            working_dir: directory_of(task, project),
            hidden: hidden(task, project),
            library: library.to_owned(),
            tools: None,
            variables: variables::declared_by(task),
            puts_objects: task.catalog.put.iter().any(|pattern| is_object(pattern)),
            cpu_millis: task.resources.cpu_millis,
            memory: amount_of(&task.placement.amounts, MEMORY),
        }
    }

    /// The first words of the client's command line; those of the task follow.
    pub fn words(&self) -> [String; 3] {
        // The program of the supervisor, which starts it.
        let program = "/proc/self/exe".to_owned();
        [program, ARGUMENT.to_owned(), serde_json::to_string(self).unwrap_or_default()]
    }
}

/// The state of Dagmar with all runs of the project, and the secrets of the other steps.
fn hidden(task: &Task, project: &Path) -> Vec<PathBuf> {
    let others = task.secrets.others.iter().map(|(source, _)| source);
    let secrets = std::iter::once(&task.secrets.source).chain(others).map(|source| match source {
        SecretSource::Dotenv { file } => file,
        SecretSource::Files { folder } => folder,
        _ => "",
    });
    let entries = fs::read_dir(project).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let state = names.filter(|name| name.starts_with(STATE)).map(|name| project.join(name));
    let root = fs::canonicalize(project).unwrap_or_default();
    let inside = |path: PathBuf| {
        // A link may lead out of the project, where the container sees nothing.
        let place = fs::canonicalize(path).ok()?;
        let place = place.strip_prefix(&root).ok().filter(|place| *place != Path::new(""))?;
        Some(project.join(place))
    };
    let secrets = secrets.filter(|name| !name.is_empty()).map(|name| project.join(name));
    state.chain(secrets).filter_map(inside).collect()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_container_finds_neither_the_state_of_dagmar_nor_secrets() {
        let directory = TempDir::new().unwrap();
        let project = directory.path();
        fs::create_dir_all(project.join(".dagmar/runs")).unwrap();
        for name in [".env", "a.txt"] {
            fs::write(project.join(name), "").unwrap();
        }
        let check = |file: &str, expected: &[&str]| {
            let mut task = Task::default();
            task.secrets.source = SecretSource::Dotenv { file: file.to_owned() };
            let expected: Vec<_> = expected.iter().map(|name| project.join(name)).collect();
            assert_eq!(hidden(&task, project), expected, "{file}");
        };
        check(".env", &[".dagmar", ".env"]);
        check("none", &[".dagmar"]);
        check("/dev/null", &[".dagmar"]);
        check(".", &[".dagmar"]);
    }
}
