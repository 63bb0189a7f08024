//! Compares the inputs of a task between two runs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use dagmar_common::graph::{Function, Task, TaskCommand};
use dagmar_common::ids::Digest;
use dagmar_common::time::WallTime;

use crate::inputs::fingerprints::{
    ENVIRONMENT_KEY_PREFIX, FileFingerprint, InputFingerprints, PACKAGE_PREFIX, PYTHON_PREFIX,
    SECRET_PREFIX, VARIABLE_PREFIX, environment_input,
};
use crate::inputs::paths::relative_to_task;
use crate::inputs::references::{InputContext, InputReferences};
use crate::inputs::upstream::{WrittenFiles, writes_file};

/// The suffix for a file that was modified during a run, so that its content is uncertain.
pub const MODIFIED_DURING_RUN: &str = " (modified during that run)";

/// Code that contains one of these may read parameters without naming them.
const READS_ALL_MARKERS: [&str; 5] =
    ["DAGMAR_LISTS", "get_parameter", "**", "Namespace", "dagmar-call"];

/// An input of a task that differs between two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputChange {
    /// Such as `file a.csv` or `variable STAGE`.
    pub subject: String,
    /// None if the input is not a file.
    pub path: Option<String>,
    fingerprints: [Option<FileFingerprint>; 2],
}

impl InputChange {
    /// The content hashes; None for a file that is missing or too large to hash.
    pub fn blobs(&self) -> [Option<Digest>; 2] {
        self.fingerprints.map(|fingerprint| fingerprint?.hash)
    }

    /// Describes both sides of the difference. The values of environment inputs are not known.
    pub fn describe_sides(&self) -> [Option<String>; 2] {
        if self.path.is_none() {
            let [old, new] = self.fingerprints;
            return [old.map(|_| "old value".to_owned()), new.map(|_| "new value".to_owned())];
        }
        let describers: [fn(&FileFingerprint) -> Option<String>; 4] = [
            |file| file.hash.map(|hash| format!("{hash:.12}")),
            |file| Some(format!("{} bytes", file.size)),
            |file| {
                file.is_executable.map(|is_executable| {
                    if is_executable { "executable" } else { "not executable" }.to_owned()
                })
            },
            |file| Some(format!("modified {}", WallTime(file.changed_at / 1_000).rfc3339())),
        ];
        let texts = describers.map(|describe| {
            self.fingerprints.map(|fingerprint| fingerprint.as_ref().and_then(describe))
        });
        texts.into_iter().find(|[left, right]| left != right).unwrap_or_default()
    }
}

/// The inputs of an earlier run, and the current ones.
pub struct InputComparison<'a> {
    old: &'a InputFingerprints,
    new: &'a InputFingerprints,
    context: &'a InputContext,
    /// Reads the current text of a file, given its path and hash.
    text: &'a dyn Fn(&str, Option<Digest>) -> Option<String>,
    /// A cache of the references in each file.
    references_by_path: RefCell<BTreeMap<String, Rc<InputReferences>>>,
}

impl<'a> InputComparison<'a> {
    pub fn new(
        [old, new]: [&'a InputFingerprints; 2],
        context: &'a InputContext,
        text: &'a dyn Fn(&str, Option<Digest>) -> Option<String>,
    ) -> Self {
        InputComparison { old, new, context, text, references_by_path: RefCell::default() }
    }

    /// Describes the inputs of a task that have changed, such as `file a.csv`. Files that the run
    /// itself produces for the task are excluded.
    pub fn changed_inputs(&self, task: &Task, is_produced: &dyn Fn(&str) -> bool) -> Vec<String> {
        let differs = |name: &&String| {
            let [old, new] = [self.old, self.new]
                .map(|fingerprints| fingerprints.0.get(*name).copied().flatten());
            !old.zip(new).is_some_and(|(old, new)| old.is_same(&new))
        };
        let describe = |name: &String| match (environment_input(name), self.old.0.get(name)) {
            (Some(dependency), _) => dependency.to_owned(),
            (None, Some(None)) => format!("file {name}{MODIFIED_DURING_RUN}"),
            _ => format!("file {name}"),
        };
        let mut read = self.inputs_of(task);
        if self.context.uses_snapshot && !task.catalog.put.is_empty() {
            // Steps cannot write to a snapshot, so a file that matches `put` may also be an input.
            let written = WrittenFiles::of_task(task);
            let both = self.old.0.keys().filter(|name| self.new.0.contains_key(*name));
            read.extend(
                both.filter(|name| environment_input(name).is_none() && written.is_artifact(name)),
            );
        }
        let differing = read.into_iter().filter(differs);
        differing.filter(|name| !is_produced(name)).map(describe).collect()
    }

    /// Like [`Self::changed_inputs`], but omits inputs that are unknown on either side, such as
    /// files modified during a run.
    pub fn changes(&self, task: &Task) -> Vec<InputChange> {
        let change = |name: &String| {
            let pair = [self.old, self.new].map(|fingerprints| fingerprints.0.get(name).copied());
            if pair.contains(&Some(None)) || writes_file(task, name) {
                return None;
            }
            let pair = pair.map(Option::flatten);
            if let [Some(old), Some(new)] = pair
                && (old.is_same(&new) || old.hash.is_some() != new.hash.is_some())
            {
                return None;
            }
            let is_file = environment_input(name).is_none();
            let subject =
                environment_input(name).map_or_else(|| format!("file {name}"), str::to_owned);
            Some(InputChange { subject, path: is_file.then(|| name.clone()), fingerprints: pair })
        };
        self.inputs_of(task).into_iter().filter_map(change).collect()
    }

    /// Whether a task or a file that it reads mentions a parameter, possibly as a variable such as
    /// `DAGMAR_PRM_region`.
    pub fn mentions(&self, task: &Task, parameter: &str) -> bool {
        let mut words = self.references_of(task).words.into_iter();
        words.any(|word| {
            let prefix = word.strip_suffix(parameter);
            prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('_'))
        })
    }

    /// Whether a task in a map may read the map's whole list, which is not passed as a variable.
    pub fn reads_list(&self, task: &Task, list: &str) -> bool {
        let text = |path: &String| (self.text)(path, self.new.0.get(path).copied()??.hash);
        let mut texts: Vec<String> = self.inputs_of(task).into_iter().filter_map(text).collect();
        match &task.function {
            Function::Process(TaskCommand::Script { text, .. }) => texts.push(text.clone()),
            Function::Process(TaskCommand::Argv(words)) => texts.extend(words.clone()),
            Function::Process(TaskCommand::Python(function)) => {
                // The arguments of a function outside of the project are not known.
                let name = function.path.rsplit(['.', ':']).next().unwrap_or_default();
                if !texts.iter().any(|text| text.contains(&format!("def {name}("))) {
                    return true;
                }
            }
            Function::Process(TaskCommand::Notebook(_)) | Function::Noop => return true,
        }
        let reads_all =
            |text: &String| READS_ALL_MARKERS.iter().any(|marker| text.contains(marker));
        self.mentions(task, list) || texts.iter().any(reads_all)
    }

    /// The keys of the files and environment inputs that a task reads.
    fn inputs_of(&self, task: &Task) -> BTreeSet<&String> {
        let references = self.references_of(task);
        let is_read = |path: &str| match environment_input(path) {
            Some(dependency) => depends_on(task, &references, dependency),
            None => references.reads(&relative_to_task(task, path)),
        };
        let names = self.old.0.keys().chain(self.new.0.keys());
        let mut read: BTreeSet<&String> = names.filter(|name| is_read(name)).collect();
        let version = python_interpreter(task)
            .map(|python| format!("{ENVIRONMENT_KEY_PREFIX}{PYTHON_PREFIX}{python}"));
        if version.is_some_and(|version| self.old.0.get(&version) != self.new.0.get(&version)) {
            // A new interpreter changes every package, so those are not listed.
            read.retain(|name| {
                !environment_input(name)
                    .is_some_and(|dependency| dependency.starts_with(PACKAGE_PREFIX))
            });
        }
        read
    }

    /// Files that were deleted or changed, with their recorded change times. Artifacts are
    /// excluded, since the catalog has them.
    pub fn lost_files<'t>(&self, tasks: impl Iterator<Item = &'t Task>) -> Vec<(String, WallTime)> {
        let written: Vec<WrittenFiles> = tasks.map(WrittenFiles::of_task).collect();
        let is_stored = |path: &str| written.iter().any(|writes| writes.is_artifact(path));
        let lost = self.old.0.iter().filter_map(|(path, old)| {
            let old = old.filter(|_| environment_input(path).is_none() && !is_stored(path))?;
            let new = self.new.0.get(path).copied().flatten();
            let is_lost = !new.is_some_and(|new| old.is_same(&new));
            is_lost.then(|| (path.clone(), WallTime(old.changed_at / 1_000)))
        });
        lost.collect()
    }

    /// The references in a task's command and, transitively, in the files that it references.
    fn references_of(&self, task: &Task) -> InputReferences {
        let (mut references, mut seen) =
            (InputReferences::of_task(task, self.context), BTreeSet::new());
        while !references.reads_all_files() {
            let paths = self.new.0.iter().filter_map(|(path, fingerprint)| {
                if seen.contains(path) || environment_input(path).is_some() {
                    return None;
                }
                let relative = relative_to_task(task, path);
                references.reads(&relative).then_some((path, relative, fingerprint))
            });
            let paths: Vec<_> = paths.collect();
            if paths.is_empty() {
                break;
            }
            for (path, relative, fingerprint) in paths {
                references.merge(&self.references_in_file(
                    path,
                    &relative,
                    fingerprint.and_then(|fingerprint| fingerprint.hash),
                ));
                seen.insert(path);
            }
            references.scan_parameters(self.context);
        }
        references
    }

    fn references_in_file(
        &self,
        path: &str,
        relative: &str,
        hash: Option<Digest>,
    ) -> Rc<InputReferences> {
        if let Some(cached) = self.references_by_path.borrow().get(path) {
            return cached.clone();
        }
        let text = (self.text)(path, hash);
        let references = Rc::new(text.map_or_else(InputReferences::default, |text| {
            InputReferences::of_file(relative, &text)
        }));
        self.references_by_path.borrow_mut().insert(path.to_owned(), references.clone());
        references
    }
}

/// Whether a task depends on a variable, secret, package or Python version.
pub fn depends_on(task: &Task, references: &InputReferences, dependency: &str) -> bool {
    if let Some(name) = dependency.strip_prefix(VARIABLE_PREFIX) {
        let is_overridden = task.environment.env.iter().any(|(known, _)| known == name);
        return !is_overridden && references.words.contains(name);
    }
    if let Some(name) = dependency.strip_prefix(SECRET_PREFIX) {
        return task.secrets.exposed().any(|known| known == name);
    }
    let python = match dependency.strip_prefix(PACKAGE_PREFIX) {
        Some(package) => package.split_once(" of ").map(|(_, python)| python),
        None => dependency.strip_prefix(PYTHON_PREFIX),
    };
    python.is_some() && python == python_interpreter(task)
}

/// The interpreter of a task, or the directory of its virtual environment, as written in the
/// pipeline or the command. None without Python, or if it comes from an image or a managed
/// environment.
pub fn python_interpreter(task: &Task) -> Option<&str> {
    let (explicit, implicit) = match &task.function {
        Function::Process(TaskCommand::Python(function)) => {
            (&function.interpreter, default_interpreter(task))
        }
        Function::Process(TaskCommand::Notebook(notebook)) => {
            (&notebook.interpreter, default_interpreter(task))
        }
        Function::Process(TaskCommand::Script { text, .. }) => (&None, invoked_interpreter(text)),
        Function::Process(TaskCommand::Argv(words)) => {
            (&None, words.iter().find_map(|word| invoked_interpreter(word)))
        }
        Function::Noop => (&None, None),
    };
    let environment = &task.environment;
    let is_managed = environment.container.is_some() || environment.python.is_some();
    explicit.as_deref().or(implicit.filter(|_| !is_managed))
}

/// The interpreter for functions that specify none.
fn default_interpreter(task: &Task) -> Option<&str> {
    let variable = task.environment.env.iter().find(|(name, _)| name == "VIRTUAL_ENV");
    Some(variable.map_or("python3", |(_, dir)| dir))
}

/// The interpreter that a command invokes first: `python3.12`, or `.venv` of `.venv/bin/python`.
fn invoked_interpreter(text: &str) -> Option<&str> {
    let is_delimiter = |c: char| c.is_whitespace() || "\"'`;&|()<>=".contains(c);
    text.split(is_delimiter).find_map(|word| {
        let (dir, name) = word.rsplit_once('/').unwrap_or(("", word));
        if dir == "." && name.ends_with(".py") {
            return Some("python3");
        }
        let version = name.strip_prefix("python")?;
        let is_interpreter = version.chars().all(|c| c.is_ascii_digit() || c == '.');
        let dir = dir.strip_suffix("/bin").filter(|dir| !dir.is_empty());
        is_interpreter.then_some(dir.unwrap_or(name))
    })
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::Shell;

    use super::*;

    #[test]
    fn the_interpreter_is_detected_from_the_command() {
        let check = |text: &str, expected| {
            let script = TaskCommand::Script { text: text.to_owned(), shell: Shell::Sh };
            let mut task = Task { function: Function::Process(script), ..Task::default() };
            assert_eq!(python_interpreter(&task), expected, "{text}");
            task.environment.container = Some("python:3.12".to_owned());
            assert_eq!(python_interpreter(&task), None, "{text}");
        };
        check("cd src && python3.12 -m train", Some("python3.12"));
        check("x=$(python a.py)", Some("python"));
        check(".venv/bin/python a.py", Some(".venv"));
        check("/opt/conda/bin/python3 a.py", Some("/opt/conda"));
        check("./train.py --fast", Some("python3"));
        check("cat a.py pythonic.txt", None);
    }
}
