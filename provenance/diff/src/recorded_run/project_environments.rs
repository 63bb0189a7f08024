//! Decides which Python environments inside a project, such as `.venv`, a recorded run needs.
//!
//! A reproduction runs in a fresh directory with the recorded files, which do not include these
//! environments. This module collects their descriptions from the steps of the original. The code
//! that creates the fresh directory then builds each environment at its old path.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use dagmar_inputs::without_dots;
use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{FileState, Input, Observation};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunContext;
use dagmar_types::data::is_plain_path;
use dagmar_types::error::{Error, sanitize};
use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::project_environment::{
    Activation, CONFIG_FILE, ENVIRONMENTS_MAX, ProjectEnvironment,
};
use serde_json::json;

use crate::recorded_run::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, RecordedTask, environments};

/// The environments by their paths in the project. One without a description is copied from the
/// working tree as it is today, and nothing is installed in it.
#[derive(Default)]
pub struct ProjectEnvironments(SortedMap<String, Option<ProjectEnvironment>>);

impl ProjectEnvironments {
    pub fn of(blobs: &dyn BlobSource, recording: &RecordedRun<'_>) -> Result<Self, Error> {
        let steps = recording.tasks()?;
        let found = paths_found_by_traces(blobs, steps)?;
        let mut all = SortedMap::new();
        for path in inferred_paths(recording, &found)? {
            all.insert(path, None);
        }
        let initial = initial_paths(blobs, recording)?;
        for (path, environment) in descriptions(blobs, steps)? {
            // Every step records the environments at the top of the project. If the first step did
            // not see one of these, then the run itself has created it, and will do so again.
            let is_created_by_run =
                !path.contains('/') && initial.as_ref().is_some_and(|paths| !paths.contains(&path));
            if is_created_by_run {
                all.remove(&path);
            } else {
                all.insert(path, Some(environment));
            }
        }

        // Only traces can show that no step has used an environment.
        let is_traced = steps.iter().all(|step| step.complete_trace().is_some());
        let may_be_used =
            |root: &str| !is_traced || found.iter().any(|path| path.starts_with(root));
        let needed = all
            .into_iter()
            .filter(|(path, _)| is_plain_path(Path::new(path)) && may_be_used(path));
        Ok(ProjectEnvironments(needed.take(ENVIRONMENTS_MAX).collect()))
    }

    /// The same environments with the packages that the working tree has now, for changed code.
    pub fn as_installed_today(&self) -> Self {
        ProjectEnvironments(self.0.keys().map(|path| (path.clone(), None)).collect())
    }

    /// Whether a path of the project is inside one of the environments. The path of an environment
    /// itself is not, so that a link to an environment elsewhere is restored like other links.
    pub fn contains(&self, path: &Path) -> bool {
        let parent = path.parent().unwrap_or(path);
        self.0.keys().any(|root| parent.starts_with(root))
    }

    /// The value of `FreshDirectory::python_environments`.
    pub fn to_message(&self) -> SortedMap<String, String> {
        self.0
            .iter()
            .map(|(path, environment)| (path.clone(), json!(environment).to_string()))
            .collect()
    }

    /// What to tell the user if the steps get no fresh directory, but each a copy of the project.
    pub fn warning_for_copies(&self) -> Option<String> {
        let path = sanitize(self.0.keys().next()?);
        Some(format!(
            "copies of the project do not have {path}: export the run, and reproduce it in a \
             directory"
        ))
    }
}

/// Merges what the steps have recorded about each environment.
fn descriptions(
    blobs: &dyn BlobSource,
    steps: &[RecordedTask],
) -> Result<SortedMap<String, ProjectEnvironment>, Error> {
    // The first description of a package wins. A reused result has that of an older run.
    let mut steps = Vec::from_iter(steps);
    steps.sort_by_key(|step| !was_executed(&step.node));

    let mut merged = SortedMap::<String, ProjectEnvironment>::new();
    let mut seen = HashSet::new();
    for step in steps {
        if !seen.insert(step.node.metadata.environment) {
            continue;
        }
        let host = environments::of_step(blobs, &step.node)?.unwrap_or_default();
        for (path, environment) in host.project_environments {
            match merged.get_mut(&path) {
                // The user may have installed a missing package before a retry.
                Some(known) if was_executed(&step.node) => {
                    for (name, package) in environment.packages {
                        known.packages.entry(name).or_insert(package);
                    }
                }
                Some(_) => {}
                None => {
                    merged.insert(path, environment);
                }
            }
        }
    }
    Ok(merged)
}

fn was_executed(step: &NodeRecord) -> bool {
    !step.attempts.is_empty() && !step.metadata.is_cache_hit()
}

/// The environments that the first step of a run has seen. None if that is unknown.
fn initial_paths(
    blobs: &dyn BlobSource,
    recording: &RecordedRun<'_>,
) -> Result<Option<SortedSet<String>>, Error> {
    let Some(first) = recording.tasks()?.first() else {
        return Ok(None);
    };
    let task = recording.graph.task_at(&first.node.path);
    // The user may have created an environment before a retry, or after a result was cached.
    let is_current = recording.record.generation == 0 && was_executed(&first.node);
    if !is_current || !task.is_some_and(records_environments) {
        return Ok(None);
    }
    let host = environments::of_step(blobs, &first.node)?;
    Ok(host.map(|host| host.project_environments.into_keys().collect()))
}

/// Whether a worker is sure to look for the project's environments when it starts this task.
fn records_environments(task: &Task) -> bool {
    let settings = &task.environment;
    settings.container.is_none()
        && settings.executor.is_none()
        && settings.python.is_none()
        && settings.pass_env.is_none()
}

/// Infers the paths of environments from traces and `python` keys, because not every step records a
/// description of the environment that it uses.
fn inferred_paths(
    recording: &RecordedRun<'_>,
    found: &SortedSet<PathBuf>,
) -> Result<SortedSet<String>, Error> {
    let tasks = recording.graph.tasks.iter();
    let mut paths: SortedSet<PathBuf> = tasks.filter_map(configured_environment).collect();
    // A program of the project, such as a wrapper script, is restored from the snapshot.
    if !paths.is_empty()
        && let Some(snapshot) = recording.snapshots().get(recording.last_snapshot())?
    {
        paths.retain(|path| snapshot.below(path).is_empty());
    }

    for file in found {
        paths.extend(environment_of_config(file).map(Path::to_owned));
    }
    let written = recording.tasks()?.iter().flat_map(RecordedTask::written);
    for created in written.filter_map(environment_of_config) {
        paths.remove(created);
    }

    let texts = paths.iter().filter_map(|path| path.to_str());
    Ok(texts.map(str::to_owned).collect())
}

/// Returns `.venv` for `.venv/pyvenv.cfg`, and None for any other file.
fn environment_of_config(file: &Path) -> Option<&Path> {
    file.ends_with(CONFIG_FILE).then_some(file.parent()?)
}

/// Returns `.venv` for a task with `python: .venv` or `python: .venv/bin/python`.
fn configured_environment(task: &Task) -> Option<PathBuf> {
    let configured = match &task.function {
        Function::Process(TaskCommand::Python(function)) => function.interpreter.as_ref()?,
        Function::Process(TaskCommand::Notebook(notebook)) => notebook.interpreter.as_ref()?,
        _ => return None,
    };
    let path = without_dots(&Path::new(&task.environment.base_dir).join(configured));
    match path.parent() {
        Some(bin) if bin.ends_with("bin") => bin.parent().map(Path::to_owned),
        // A name such as `python3.12` is looked up in `PATH`.
        _ if configured.starts_with("python") || configured.starts_with("pypy") => None,
        _ => Some(path),
    }
}

/// The paths in the project at which traced steps have found something.
fn paths_found_by_traces(
    blobs: &dyn BlobSource,
    steps: &[RecordedTask],
) -> Result<SortedSet<PathBuf>, Error> {
    let mut paths = SortedSet::new();
    let mut add = |inputs: &[Input]| {
        for Input { path, observed } in inputs {
            if path.is_in_project() && *observed != Observation::State(FileState::Absent) {
                paths.insert(path.as_path().to_owned());
            }
        }
    };

    let mut seen = HashSet::new();
    for trace in steps.iter().flat_map(|step| &step.trace) {
        add(&trace.inputs);
        // Most files of an environment are among the inputs that several traces share.
        if seen.insert(trace.shared_inputs)
            && let Some(shared) = if_available(trace.load_shared_inputs(blobs))?
        {
            add(&shared.inputs);
        }
    }
    Ok(paths)
}

/// Whether Dagmar has set a variable to activate an environment that was built for this run.
pub fn is_set_by_activation(context: &RunContext, variable: &str) -> bool {
    let is_set: fn(Activation) -> bool = match variable {
        "PATH" => |activation| activation.path,
        "VIRTUAL_ENV" => |activation| activation.virtual_env,
        _ => return false,
    };
    let directory = context.fresh_directory.iter();
    directory
        .flat_map(|directory| directory.python_environments.values())
        .filter_map(|text| serde_json::from_str::<ProjectEnvironment>(text).ok())
        .any(|environment| is_set(environment.activation))
}

/// Whether a path of the project belongs to an environment that was built for this run.
pub fn is_rebuilt(context: &RunContext, path: &Path) -> bool {
    let directory = context.fresh_directory.iter();
    let mut roots = directory.flat_map(|directory| directory.python_environments.keys());
    roots.any(|root| path.starts_with(root))
}
