//! Warm starts of Python functions: which of them are forked, and from which process.
//!
//! A warm start forks an interpreter that has done its imports already, the supervisor's fork
//! server. A cold start executes a new one. Trials share a server if their requests are equal, so a
//! request must include everything that can affect an import.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::protocol::{Request, RequestBatch};
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Function, PythonFunction, SecretSource, Task, TaskCommand};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::lease::{ExitReason, StartTrial, TrialName, TrialStatus};
use dagmar_types::template::Template;

use super::environment::{BASE_ID, Environments, PYTHON_PATH, with_library};
use super::location::{runs_directly, task_directory};
use super::python::PythonSdk;
use super::thread_counts;
use super::variables::TRACED;
use crate::host::limits::COLD_STEPS_MAX;
use crate::host::{run_as, untrusted_files};
use crate::python::virtual_environment::VirtualEnvironment;

/// Files in which a shim in PATH looks up what `python3` is in a directory.
const VERSION_FILES: [&str; 3] = [".python-version", ".tool-versions", "mise.toml"];
/// A larger one of these files is ignored.
const VERSION_FILE_BYTES_MAX: u64 = 1 << 20;

/// The modules and packages that Python imports from `PYTHONPATH` while it starts.
const STARTUP_MODULES: [&str; 4] = [
    "sitecustomize.py",
    "sitecustomize",
    "usercustomize.py",
    "usercustomize",
];

/// Decides which trials are forked, and from which server.
#[derive(Default)]
pub struct WarmStarts {
    /// Steps that are not forked any more, since a fork of theirs was killed or timed out.
    cold_steps: SortedSet<StepKey>,
    /// The items of a map find their server here, without another search for version files.
    latest_server: Option<ChosenServer>,
}

/// The command line of the server for a task in a run.
struct ChosenServer {
    run: RunNo,
    task: Arc<Task>,
    argv: PackedStrings,
}

/// A step of a run, with all of its items and iterations.
pub type StepKey = (RunNo, String);

/// Where a function runs, and with which Python.
pub struct ForkContext<'a> {
    pub python: &'a PythonSdk,
    pub environment: Option<&'a VirtualEnvironment>,
    pub project: &'a Path,
    /// Whether `project` is a directory for this trial alone.
    pub is_copy: bool,
    pub home_variables: &'a [(String, Vec<u8>)],
    /// What `pass_env` changes.
    pub passed: &'a Variables,
    /// Set for a traced trial, whose server starts under the tracer too.
    pub tracing: Option<&'a Environments>,
}

impl ForkContext<'_> {
    /// The interpreter of a function; None if other trials cannot use it, or not yet.
    fn shared_interpreter(&self, function: &PythonFunction, task: &Task) -> Option<PathBuf> {
        if let Some(environment) = self.environment
            && !environment.is_built
        {
            return None;
        }

        let requested = function.interpreter.as_deref();
        let interpreter = self
            .python
            .interpreter(requested, task, self.project, self.environment);
        if self.is_copy && interpreter.starts_with(self.project) {
            return None;
        }
        Some(interpreter)
    }

    /// The function's module, whose imports decide what the server holds, and then the modules of
    /// `warm`.
    fn modules<'f>(&self, function: &'f PythonFunction) -> Vec<&'f str> {
        let module = module_of(function);
        if module.is_none() && function.warm_modules.is_empty() {
            return Vec::new();
        }
        let mut modules = vec![module.unwrap_or_default()];
        modules.extend(function.warm_modules.iter().map(String::as_str));
        modules
    }

    /// Whether Python imports a module from the copy of the project while it starts. A server would
    /// have the version of whichever run has started it.
    fn has_own_startup_module(&self, task: &Task) -> bool {
        if !self.is_copy {
            return false;
        }
        let Some(search_path) = task.environment.variable(PYTHON_PATH) else {
            return false;
        };
        let directory = task_directory(task, self.project);
        let has_module = |entry: PathBuf| {
            let entry = directory.join(entry);
            STARTUP_MODULES.iter().any(|name| entry.join(name).exists())
        };
        let mut own_entries =
            std::env::split_paths(search_path).filter(|entry| entry.is_relative());
        run_as::impersonate(|| own_entries.any(has_module))
    }

    fn server_argv(
        &self,
        start: &StartTrial,
        function: &PythonFunction,
        interpreter: &Path,
    ) -> PackedStrings {
        let library = self.python.library();
        let server = library.join("dagmar/runtime/forkserver/main.py");
        let files_key = self.files_key(start, function, interpreter).to_string();
        let working_dir = start.task.environment.working_dir.as_deref();

        let mut argv = PackedStrings::new();
        if self.tracing.is_some() {
            argv.push(b"/proc/self/exe");
            argv.push(dagmar_tracer::fork_server::ARGUMENT.as_bytes());
        }
        argv.push(interpreter.as_os_str().as_bytes());
        argv.push(server.as_os_str().as_bytes());
        argv.push(files_key.as_bytes());
        argv.push(self.shared_project());
        argv.push(working_dir.unwrap_or_default().as_bytes());
        for module in self.modules(function) {
            argv.push(module.as_bytes());
        }
        argv
    }

    /// The path of the project. Empty for a copy, whose path differs for each trial.
    fn shared_project(&self) -> &[u8] {
        if self.is_copy {
            b""
        } else {
            self.project.as_os_str().as_bytes()
        }
    }

    /// Tells apart servers that differ only by the files with which they start.
    fn files_key(
        &self,
        start: &StartTrial,
        function: &PythonFunction,
        interpreter: &Path,
    ) -> Digest {
        let mut key = Vec::new();
        if let Some(snapshot) = start.code_snapshot
            && self.is_copy
            && !self.modules(function).is_empty()
        {
            key.extend(snapshot.to_string().as_bytes());
        }
        key.push(0);

        if interpreter.is_relative() {
            // The interpreter is found in PATH, so version files can select it. For a copy, search
            // only inside it, since all copies have the same parents. The empty path sets no limit.
            let top = if self.is_copy {
                self.project
            } else {
                Path::new("")
            };
            let directory = task_directory(&start.task, self.project);
            key.extend(version_files(&directory, top));
        }
        Digest::of(&key)
    }
}

impl WarmStarts {
    /// Lets the next spawn of this trial be a fork, if its task is a function that can be one.
    /// If so, returns the key to pass to [`Self::record_status`].
    pub fn request_fork(
        &mut self,
        start: &StartTrial,
        context: &ForkContext<'_>,
        additions: &Variables,
        batch: &mut RequestBatch,
    ) -> Option<StepKey> {
        let task = &*start.task;
        let Function::Process(TaskCommand::Python(function)) = &task.function else {
            return None;
        };
        let step = step_of(&start.name);
        if function.cold_start || self.cold_steps.contains(&step) || !may_fork(start) {
            return None;
        }
        if context.has_own_startup_module(task) {
            return None;
        }
        let interpreter = context.shared_interpreter(function, task)?;

        let mut changes = environment_changes(context.python, task);
        copy_thread_counts(additions, &mut changes);

        let run = start.name.run;
        let latest = self.latest_server.take();
        let server = latest
            .filter(|server| server.run == run && Arc::ptr_eq(&server.task, &start.task))
            .unwrap_or_else(|| ChosenServer {
                run,
                task: start.task.clone(),
                argv: context.server_argv(start, function, &interpreter),
            });

        // Preloaded modules remember these, so runs with their own homes share no server.
        let has_own_home = !context.home_variables.is_empty();
        for (name, value) in context.home_variables {
            changes.set(name, value);
        }
        if let Some(environments) = context.tracing {
            let search_path = environments.traced_python_path(&changes);
            changes.set(PYTHON_PATH, &search_path);
            changes.set(TRACED, b"1");
            changes.extend(&context.passed.deferred());
        } else {
            changes.extend(context.passed);
        }
        batch.push(&Request::Fork {
            fence: start.fence.0,
            environment: BASE_ID,
            changes: changes.pack().view(),
            argv: server.argv.view(),
            run: has_own_home.then_some(run.0),
        });
        self.latest_server = Some(server);
        Some(step)
    }

    /// Records how a fork has ended.
    pub fn record_status(&mut self, step: Option<StepKey>, status: &TrialStatus) {
        if let Some(step) = step
            && let TrialStatus::Failed(ExitReason::Signal(_) | ExitReason::TimeLimit) = status
        {
            self.cold_steps.insert(step);
        }
        // Keys are ordered by run, so this forgets a step of the oldest one.
        if self.cold_steps.len() > COLD_STEPS_MAX {
            self.cold_steps.pop_first();
        }
    }
}

/// None for a lambda or a built-in function.
fn module_of(function: &PythonFunction) -> Option<&str> {
    let path = &function.path;
    let (module, _name) = path.split_once(':').or_else(|| path.rsplit_once('.'))?;
    let is_lambda = module == "lambda" || module.contains([' ', '*']);
    (!is_lambda).then_some(module)
}

/// Whether a trial can take over the imports of a process that was not started for it.
pub(crate) fn may_fork(start: &StartTrial) -> bool {
    // Retries start cold. Forking may be what broke the last attempt, and if that ran on another
    // worker, our `WarmStarts` does not know.
    if !runs_directly(&start.task) || start.name.attempt > 1 {
        return false;
    }

    // Libraries such as Lightning read `RANK` when they are imported, so all forks would be rank 0.
    if start.rank.is_some() {
        return false;
    }

    // Preloaded modules would see the placeholders instead of their values.
    let declared = &start.task.environment.env;
    declared.iter().all(|(_, value)| Template(value).is_plain())
}

/// Libraries read these variables when they are imported.
fn copy_thread_counts(from: &Variables, to: &mut Variables) {
    for (name, value) in from.iter() {
        if let Some(value) = value
            && thread_counts::is_variable(name.as_bytes())
        {
            to.set(name, value.as_bytes());
        }
    }
}

fn is_index(part: &str) -> bool {
    part.bytes().all(|byte| byte.is_ascii_digit())
}

fn step_of(name: &TrialName) -> StepKey {
    let parts: Vec<&str> = name
        .path
        .split('.')
        .filter(|part| !is_index(part))
        .collect();
    (name.run, parts.join("."))
}

/// The joined contents of the nearest [`VERSION_FILES`], searched from `directory` up to `top`.
pub(crate) fn version_files(directory: &Path, top: &Path) -> Vec<u8> {
    let dirs = directory.ancestors().take_while(|dir| dir.starts_with(top));
    let read = |file: &Path| untrusted_files::read(file, VERSION_FILE_BYTES_MAX).ok();
    let nearest = |name| dirs.clone().find_map(|dir| read(&dir.join(name)));
    VERSION_FILES
        .into_iter()
        .filter_map(nearest)
        .flatten()
        .collect()
}

/// What a fork server's environment needs for this task: its `env` is set, and its secrets are
/// removed, because other steps may share the server.
fn environment_changes(python: &PythonSdk, task: &Task) -> Variables {
    let mut changes = Variables::default();
    for (name, value) in &task.environment.env {
        let value = value.as_bytes();
        if name == PYTHON_PATH {
            changes.set(name, &with_library(value, python.library()));
        } else if !task.secrets.all().any(|(_, secret)| secret == name) {
            changes.set(name, value);
        }
    }

    for (source, name) in task.secrets.all() {
        changes.remove(name);
        if let SecretSource::Environment { prefix, suffix } = source {
            changes.remove(format!("{prefix}{name}{suffix}"));
        }
    }
    changes
}
