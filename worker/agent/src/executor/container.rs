//! The executor for tasks with a container image.
//!
//! It only builds a command prefix. That starts this program again as the client in
//! [`dagmar_worker_container`], which asks the container engine to run the task's command.

use dagmar_environment::container::{ContainerLimits, ContainerSpec, hidden_paths};
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::variables;
use dagmar_types::code_identity::PINNED_IMAGE_VARIABLE;

use super::{Executor, TaskLaunch};

/// Runs a task in a container of Docker, Podman or Apptainer.
pub struct ContainerExecutor;

impl Executor for ContainerExecutor {
    fn launcher(&self, launch: TaskLaunch<'_>) -> Vec<String> {
        spec_for(launch).argv_prefix().into()
    }
}

fn spec_for(launch: TaskLaunch<'_>) -> ContainerSpec {
    let (task, project, python) = (launch.task, launch.project, launch.python);
    let recorded = task.environment.variable(PINNED_IMAGE_VARIABLE);
    ContainerSpec {
        image: task.environment.container.clone().unwrap_or_default(),
        recorded_image: recorded.map(str::to_owned),
        project: project.to_owned(),
        working_dir: task_directory(task, project),
        hidden: hidden_paths(task, project),
        library: python.library().to_owned(),
        library_source: python
            .library_to_mount()
            .unwrap_or_else(|_| python.library().to_owned()),
        gpus: launch.gpus.to_vec(),
        tools: None,
        init: launch.init.cloned(),
        extra_mounts: launch.extra_mounts.to_vec(),
        is_traced: launch.is_traced && launch.init.is_some(),
        variables: variables::declared_by(task),
        limits: ContainerLimits::new(task, launch.limits),
    }
}
