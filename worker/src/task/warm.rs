//! Warm starts of Python functions: which of them are forked, and from which process.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_common::graph::{Function, SecretSource, Task, TaskCommand};
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::lease::{Ending, ExitReason, Start, TrialName};
use dagmar_supervisor::packed::Packed;
use dagmar_supervisor::protocol::{Request, RequestBatch};

use super::environment::{BASE, PYTHON_PATH, with_library};
use super::python::Python;
use crate::regular;
use crate::stages::directory_of;
use crate::virtual_environment::VirtualEnvironment;

/// The variable with the file in which the first function records the modules that it has loaded.
const AHEAD: &str = "DAGMAR_AHEAD";

/// Files in which a shim in PATH looks up what `python3` is in a directory.
const VERSIONS: [&str; 3] = [".python-version", ".tool-versions", "mise.toml"];
/// A larger one of these files is ignored.
const VERSIONS_BYTES_MAX: u64 = 1 << 20;

/// Steps that are not forked any more, since a fork of theirs was killed or took too long.
#[derive(Default)]
pub struct ColdSteps(BTreeSet<Step>);

/// A step of a run, with all of its items and iterations.
pub type Step = (RunNo, String);

impl ColdSteps {
    /// Lets the next spawn of this trial be a fork, if its task is a function that can be one.
    /// `is_copy` means that its `project` is a directory for this trial alone.
    pub fn ask(
        &self,
        (python, environment): (&Python, Option<&VirtualEnvironment>),
        start: &Start,
        (project, is_copy): (&Path, bool),
        additions: &mut Packed,
        batch: &mut RequestBatch,
    ) -> Option<Step> {
        let Function::Process(TaskCommand::Python(function)) = &start.task.function else {
            return None;
        };
        let step = step_of(&start.name);
        // Another worker may have seen what ended the last attempt.
        let is_direct = crate::executor::of(&start.task).is_direct();
        if function.is_cold || !is_direct || start.name.attempt > 1 || self.0.contains(&step) {
            return None;
        }
        if environment.is_some_and(|environment| !environment.is_built) {
            return None;
        }
        let interpreter =
            python.interpreter(function.interpreter.as_deref(), &start.task, project, environment);
        if is_copy && interpreter.starts_with(project) {
            return None;
        }
        let changes = changes(python, &start.task);
        let mut words = Packed::new();
        words.push(interpreter.as_os_str().as_bytes());
        words.push(python.library().join("dagmar").join("_warm.py").as_os_str().as_bytes());
        let mut named = Packed::new();
        // The project in a copy changes with each trial.
        named.push(if is_copy { b"" } else { project.as_os_str().as_bytes() });
        function.ahead.iter().for_each(|module| {
            named.push(module.as_bytes());
        });
        // Each combination of settings has its own file.
        let mut key = [words.view().bytes(), named.view().bytes(), changes.view().bytes()].concat();
        if interpreter.is_relative() {
            // Above their own directories, all copies find the same files.
            let top = if is_copy { project } else { Path::new("") };
            key.extend(versions(&directory_of(&start.task, project), top));
        }
        let name = format!("ahead-{}", &Digest::of(&key).to_string()[..16]);
        let file = python.library().with_file_name(name);
        words.push(file.as_os_str().as_bytes());
        named.view().iter().for_each(|word| {
            words.push(word.to_bytes());
        });
        additions.push_entry(AHEAD, file.as_os_str().as_bytes());
        batch.push(&Request::Fork {
            fence: start.fence.0,
            environment: BASE,
            changes: changes.view(),
            words: words.view(),
        });
        Some(step)
    }

    /// Records how a fork has ended.
    pub fn ended(&mut self, step: Option<Step>, ending: &Ending) {
        let failed = |reason: &_| matches!(reason, ExitReason::Signal(_) | ExitReason::TimeLimit);
        if matches!(ending, Ending::Failed(reason) if failed(reason)) {
            self.0.extend(step);
        }
    }
}

fn step_of(name: &TrialName) -> Step {
    let is_index = |part: &&str| part.bytes().all(|byte| byte.is_ascii_digit());
    let parts: Vec<&str> = name.path.split('.').filter(|part| !is_index(part)).collect();
    (name.run, parts.join("."))
}

/// The files by which a shim in PATH chooses a version of Python, up to the directory `top`.
fn versions(directory: &Path, top: &Path) -> Vec<u8> {
    let folders = directory.ancestors().take_while(|folder| folder.starts_with(top));
    let read = |file: &Path| regular::read(file, VERSIONS_BYTES_MAX).ok();
    let nearest = |name| folders.clone().find_map(|folder| read(&folder.join(name)));
    VERSIONS.into_iter().filter_map(nearest).flatten().collect()
}

/// The variables of the step alone, and without a value those that hold secrets: the process must
/// not have them.
fn changes(python: &Python, task: &Task) -> Packed {
    let mut changes = Packed::new();
    for (name, value) in &task.surroundings.env {
        let value = value.as_bytes();
        if name == PYTHON_PATH {
            changes.push_entry(name, &with_library(value, python.library()));
        } else if !task.secrets.all().any(|(_, secret)| secret == name) {
            changes.push_entry(name, value);
        }
    }
    for (source, name) in task.secrets.all() {
        changes.push(name.as_bytes());
        if let SecretSource::Environment { prefix, suffix } = source {
            changes.push(format!("{prefix}{name}{suffix}").as_bytes());
        }
    }
    changes
}
