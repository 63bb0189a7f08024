//! The code and the files of an attempt without a trace, inferred from its task and its snapshot.
//!
//! For a Python function these are its [`ReachableCode`] and the files that the strings in it name,
//! for a notebook its file, and for a command the files that are among its words.

mod named_paths;
mod pickled_names;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_run_log::{NodeRecord, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{ContentReader, EntryKind, Tree};
use dagmar_types::context::ProjectEdit;
use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{ChangeKind, Evidence, InputChange, InputList, InputVersion, StepInput};

pub use self::named_paths::{named_paths, search_path};
use self::pickled_names::PickledNames;
use crate::fingerprint::{PythonProject, ReachableCode, SOURCE_BYTES_MAX};
use crate::{without_dots, working_directory};

/// How many entries are listed through links to directories.
const LINKED_ENTRIES_MAX: usize = 100_000;

/// The last attempt of a step, or the one that a retry would make.
pub struct UntracedAttempt<'a, 's> {
    run: &'a RunRecord,
    step: &'s NodeRecord,
    task: &'a Task,
    snapshot: (Digest, Rc<Tree>),
    /// The code that was edited while the step may have read it.
    edits: Vec<&'a ProjectEdit>,
}

impl<'a, 's> UntracedAttempt<'a, 's> {
    /// `snapshot` is the one with which the step ran, and its root.
    pub fn recorded(
        run: &'a RunRecord,
        step: &'s NodeRecord,
        task: &'a Task,
        snapshot: (Digest, Rc<Tree>),
    ) -> Self {
        let mut edits = step.project_edits(&run.context);
        edits.retain(|edit| edit.is_code);
        UntracedAttempt {
            run,
            step,
            task,
            snapshot,
            edits,
        }
    }

    pub fn repeated_with(&self, snapshot: (Digest, Rc<Tree>)) -> Self {
        UntracedAttempt {
            snapshot,
            edits: Vec::new(),
            ..*self
        }
    }
}

/// All that the inputs of an attempt depend on.
#[derive(Clone, PartialEq, Eq, Hash)]
struct AttemptKey<'a> {
    task: &'a Task,
    snapshot: Digest,
    /// The hash of the names in its pickles.
    pickled: Digest,
    edited: Vec<&'a str>,
}

/// Infers inputs on demand, and once for all items of a map.
pub struct InferredInputs<'a> {
    blobs: &'a dyn BlobSource,
    /// By the root of their snapshot.
    projects: HashMap<Digest, Rc<PythonProject<'a>>>,
    pickles: PickledNames<'a>,
    changes: HashMap<[AttemptKey<'a>; 2], Vec<InputChange>>,
}

impl<'a> InferredInputs<'a> {
    pub fn new(blobs: &'a dyn BlobSource) -> Self {
        InferredInputs {
            blobs,
            projects: HashMap::new(),
            pickles: PickledNames::new(blobs),
            changes: HashMap::new(),
        }
    }

    /// What differs between the code and the named files of two attempts.
    pub fn changes(&mut self, attempts: [&UntracedAttempt<'a, '_>; 2]) -> Vec<InputChange> {
        let [old, new] = attempts;
        let is_unedited = old.edits.is_empty() && new.edits.is_empty();
        if is_unedited && old.snapshot.0 == new.snapshot.0 {
            return Vec::new();
        }

        let pickled = attempts.map(|attempt| self.pickled_names(attempt));
        let key = [0, 1].map(|side| AttemptKey {
            task: attempts[side].task,
            snapshot: attempts[side].snapshot.0,
            pickled: Digest::of_encoded(&pickled[side]),
            edited: attempts[side]
                .edits
                .iter()
                .map(|edit| edit.path.as_str())
                .collect(),
        });
        if let Some(known) = self.changes.get(&key) {
            return known.clone();
        }

        let projects = attempts.map(|attempt| self.project(&attempt.snapshot));
        let lists = [0, 1].map(|side| inputs_of(attempts[side], &projects[side], &pickled[side]));
        let mut changes = lists[0].changes(&lists[1]);
        // Equal modules can seem to differ, if the search has reached its limit in only one project.
        if python_function(old.task).is_some() && projects[0].has_files_of(&projects[1]) {
            changes.retain(|change| !is_code(change) || change.kind == ChangeKind::DuringRun);
        }
        keep_most_specific(&mut changes);
        self.changes.insert(key, changes.clone());
        changes
    }

    fn pickled_names(&mut self, attempt: &UntracedAttempt<'_, '_>) -> Vec<String> {
        if python_function(attempt.task).is_none() {
            return Vec::new();
        }
        Vec::from_iter(
            self.pickles
                .of_step(attempt.run, attempt.step, attempt.task),
        )
    }

    fn project(&mut self, (root, tree): &(Digest, Rc<Tree>)) -> Rc<PythonProject<'a>> {
        let blobs = self.blobs;
        let sources = tree.clone();
        let read = move |path: &Path| {
            let file = sources.resolve_file(path)?;
            if file.size > SOURCE_BYTES_MAX {
                return None;
            }
            ContentReader::new(blobs).read(file).ok()
        };
        let load = || Rc::new(PythonProject::new(python_files(tree), read));
        self.projects.entry(*root).or_insert_with(load).clone()
    }
}

fn inputs_of(
    attempt: &UntracedAttempt<'_, '_>,
    project: &PythonProject<'_>,
    pickled: &[String],
) -> InputList {
    let task = attempt.task;
    let (_, tree) = &attempt.snapshot;
    let directory = working_directory(task);
    let mut inputs = InputList::default();
    let mut sources = Vec::new();
    let mut files = Vec::new();
    if let Some(function) = python_function(task) {
        let directories = [vec![directory.clone()], search_path(task)].concat();
        let code = ReachableCode::of(project, &directories, function, pickled);
        inputs = code.inputs();
        sources.extend(code.files().into_iter().map(Path::to_owned));
        files.extend(
            code.named_paths(&directory)
                .iter()
                .map(|path| without_dots(path)),
        );
    }
    match &task.function {
        Function::Process(TaskCommand::Notebook(notebook)) => {
            let path = without_dots(&directory.join(&notebook.path));
            if let Some(hash) = tree.resolve_hash(&path) {
                inputs.add(
                    StepInput::source(&path, None),
                    Evidence::Inferred,
                    InputVersion::Hash(hash),
                );
            }
            sources.push(path);
        }
        Function::Process(TaskCommand::Argv(argv)) => {
            files = named_paths(task, argv.iter().map(String::as_str));
        }
        Function::Process(TaskCommand::Script { text, .. }) => {
            files = named_paths(task, [text.as_str()]);
        }
        _ => {}
    }

    for path in sources {
        if is_edited(tree, &path, &attempt.edits) {
            inputs.add(
                StepInput::source(&path, None),
                Evidence::Inferred,
                InputVersion::Edited,
            );
        }
    }
    for path in files {
        if let Some(hash) = tree.resolve_hash(&path) {
            inputs.add(
                StepInput::File(path),
                Evidence::Inferred,
                InputVersion::Hash(hash),
            );
        }
    }
    inputs
}

/// An edit makes code reach other code, and name other files. This keeps only the edit.
pub(crate) fn keep_most_specific(changes: &mut Vec<InputChange>) {
    let rank = |change: &InputChange| match &change.input {
        StepInput::Source(location) => {
            let is_one_sided = matches!(change.kind, ChangeKind::Added | ChangeKind::Removed);
            2 * u8::from(location.name.is_none()) + u8::from(is_one_sided)
        }
        _ => u8::MAX,
    };
    let best = changes.iter().map(rank).min();
    changes.retain(|change| Some(rank(change)) == best);
    // Code that only one side reaches may exist on both.
    for change in changes {
        if is_code(change) && change.kind != ChangeKind::DuringRun {
            change.kind = ChangeKind::Modified;
        }
    }
}

fn is_code(change: &InputChange) -> bool {
    matches!(change.input, StepInput::Source(_))
}

/// The `.py` files of a snapshot with their hashes, also under the names that links give them.
fn python_files(tree: &Tree) -> Vec<(PathBuf, Digest)> {
    let mut paths = Vec::from_iter(tree.entries().iter().map(|entry| entry.path.to_path_buf()));
    let paths_max = paths.len() + LINKED_ENTRIES_MAX;
    for link in tree.entries() {
        if matches!(link.kind, EntryKind::Link(_))
            && let Some(target) = tree.follow_links(&link.path)
        {
            let inside = tree.below(&target).iter().take(paths_max - paths.len());
            let inside = inside.filter_map(|entry| entry.path.strip_prefix(&target).ok());
            paths.extend(
                inside
                    .filter(|path| is_python(path))
                    .map(|path| link.path.join(path)),
            );
        }
    }

    let with_hash = |path: PathBuf| tree.resolve_hash(&path).map(|hash| (path, hash));
    paths.retain(|path| is_python(path));
    paths.into_iter().filter_map(with_hash).collect()
}

pub fn is_python(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "py")
}

/// The module and the name of a task's function, if the code that it reaches can be inferred.
pub fn python_function(task: &Task) -> Option<(&str, &str)> {
    match &task.function {
        Function::Process(TaskCommand::Python(function)) => function.module_and_name(),
        _ => None,
    }
}

/// Whether a file was edited during the run, so that the snapshot may not have the version that ran.
fn is_edited(snapshot: &Tree, path: &Path, edits: &[&ProjectEdit]) -> bool {
    let target = snapshot.follow_links(path);
    let target = target.as_deref().unwrap_or(path);
    edits
        .iter()
        .any(|edit| edit.covers(path) || edit.covers(target))
}
