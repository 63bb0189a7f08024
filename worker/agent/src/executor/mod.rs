//! Executors: they turn leased trials into processes, and their exits into outcomes.
//!
//! The supervisor starts one process for each trial, as the task user. It enforces the time limit,
//! delivers cancellation, and captures and masks the output. An [`Executor`] only decides which
//! process that is, so these guarantees hold for all of them.
//!
//! Start with [`process::TrialRunner`].

mod backlog;
mod command_line;
mod container;
pub mod container_broker;
pub mod disk_use;
mod exit_recovery;
pub mod gpus;
pub mod inspector;
pub mod journal;
mod listener;
mod oom_detector;
pub mod plugin;
pub mod preemption;
pub mod process;
pub mod resident_assignment;
mod stack_summary;
mod step_limits;
mod trials;

use std::path::Path;

use container::ContainerExecutor;
use dagmar_environment::container::{NamedMount, ProgramCopy};
use dagmar_environment::task::python::PythonSdk;
use dagmar_supervisor::protocol::Limits;
use dagmar_types::graph::Task;
use dagmar_types::lease::TrialName;
pub use step_limits::StepLimits;
pub use trials::TrialReport;

/// A task that is about to start.
#[derive(Clone, Copy)]
pub struct TaskLaunch<'a> {
    name: &'a TrialName,
    task: &'a Task,
    /// The project, or the trial's copy of it.
    project: &'a Path,
    python: &'a PythonSdk,
    /// For a launcher whose command is not one of its descendants.
    limits: Limits,
    /// The names of the trial's GPUs.
    gpus: &'a [String],
    /// For a step in a container.
    init: Option<&'a ProgramCopy>,
    /// Whether the command runs under the tracer.
    is_traced: bool,
    extra_mounts: &'a [NamedMount],
}

/// A way to run the command of a task.
pub trait Executor {
    /// The program and arguments that are put in front of the command.
    ///
    /// This is called on the tenant's thread and must not block. Slow work belongs in the launcher,
    /// which forwards output, exit code and SIGTERM for as long as the command runs. It also gives
    /// the command its [deferred variables](dagmar_supervisor::variables).
    fn launcher(&self, launch: TaskLaunch<'_>) -> Vec<String>;
}

/// Runs the command itself.
struct ProcessExecutor;

impl Executor for ProcessExecutor {
    fn launcher(&self, _: TaskLaunch<'_>) -> Vec<String> {
        Vec::new()
    }
}

/// The executor that a task selects.
fn for_task(task: &Task) -> &dyn Executor {
    match &task.environment.executor {
        Some(plugin) => plugin,
        None => built_in(task),
    }
}

fn built_in(task: &Task) -> &'static dyn Executor {
    if task.environment.container.is_some() {
        &ContainerExecutor
    } else {
        &ProcessExecutor
    }
}
