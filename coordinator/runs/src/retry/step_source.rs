//! Whether the code of a step without a trace has changed.
//!
//! For a Python function that is its [`ReachableCode`] and the files that the strings in it name,
//! for a notebook its file, and for a command the files that are among its words.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_diff::recorded_run::{RecordedRun, Snapshots, WriteIndex};
use dagmar_inputs::fingerprint::{CodeLocation, PythonProject, ReachableCode, SOURCE_BYTES_MAX};
use dagmar_inputs::{without_dots, working_directory};
use dagmar_interpreter::retry::{FileChange, PlanReason};
use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::TracedPath;
use dagmar_storage::tree::{ContentReader, EntryKind, Tree};
use dagmar_types::collections::SortedSet;
use dagmar_types::context::ProjectEdit;
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::graph::{Function, PYTHON_PATH_VARIABLE, PythonFunction, Task, TaskCommand};
use dagmar_types::ids::Digest;

use super::changes::is_older_than_end;
use super::pickled_names::PickledNames;

/// A step names this many changes as reasons.
const REASONS_MAX: usize = 3;
/// How many words of a command, or directories of a search path, are looked up in a snapshot.
const WORDS_MAX: usize = 2_000;
/// How many of the packages around a module are looked up.
const PACKAGES_MAX: usize = 16;
/// How many entries are listed through links to directories.
const LINKED_ENTRIES_MAX: usize = 100_000;

pub(super) struct SourceCheck<'a> {
    blobs: &'a dyn BlobSource,
    run: &'a RecordedRun<'a>,
    written: &'a WriteIndex,
    /// None on a cluster.
    project_dir: Option<&'a Path>,
    /// The snapshot of the submission.
    new: Option<Rc<Code<'a>>>,
    snapshots: Snapshots<'a>,
    /// The snapshots with which steps have run.
    old: HashMap<Digest, Rc<Code<'a>>>,
    pickles: PickledNames<'a>,
    /// The items of a map share their answer.
    answers: HashMap<Question<'a>, Vec<PlanReason>>,
}

/// A snapshot, and the Python modules in it.
struct Code<'a> {
    tree: Rc<Tree>,
    python: PythonProject<'a>,
    /// Whether it has the same files as the snapshot of the submission.
    is_current: bool,
}

/// All that the answer for a step depends on.
#[derive(PartialEq, Eq, Hash)]
struct Question<'a> {
    task: &'a Task,
    snapshot: Digest,
    /// The hash of the names in its pickles.
    pickled: Digest,
    /// The code that was edited while the step may have read it.
    edited: Vec<&'a str>,
}

impl<'a> SourceCheck<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        run: &'a RecordedRun<'a>,
        written: &'a WriteIndex,
        project_dir: Option<&'a Path>,
        snapshot: Option<Rc<Tree>>,
    ) -> Self {
        SourceCheck {
            blobs,
            run,
            written,
            project_dir,
            new: snapshot.map(|tree| Code::new(tree, blobs, true)),
            snapshots: run.snapshots(),
            old: HashMap::new(),
            pickles: PickledNames::new(blobs),
            answers: HashMap::new(),
        }
    }

    /// `edits` are those of code during the step's last attempt.
    pub fn compare(
        &mut self,
        step: &NodeRecord,
        task: &'a Task,
        edits: &[&'a ProjectEdit],
    ) -> Result<Vec<PlanReason>, Error> {
        let (Function::Process(command), Some(root)) = (&task.function, self.run.snapshot_of(step))
        else {
            return Ok(Vec::new());
        };
        let (Some(tree), Some(new)) = (self.snapshots.get(Some(root))?, self.new.clone()) else {
            return Ok(Vec::new());
        };
        let old = self.old.entry(root);
        let old = old.or_insert_with(|| {
            let is_current = tree.entries() == new.tree.entries();
            Code::new(tree, self.blobs, is_current)
        });
        let old = old.clone();

        let mut pickled = SortedSet::new();
        if matches!(command, TaskCommand::Python(_)) {
            if edits.is_empty() && old.is_current {
                return Ok(Vec::new());
            }
            pickled = self.pickles.of_step(&self.run.record, step, task);
        }
        let pickled = Vec::from_iter(pickled);
        let question = Question {
            task,
            snapshot: root,
            pickled: Digest::of(pickled.join(" ").as_bytes()),
            edited: edits.iter().map(|edit| edit.path.as_str()).collect(),
        };
        if let Some(known) = self.answers.get(&question) {
            return Ok(known.clone());
        }

        let trees = [&*old.tree, &*new.tree];
        let reasons = match command {
            TaskCommand::Python(function) => {
                self.compare_function(task, function, &pickled, [&*old, &*new], edits)
            }
            TaskCommand::Notebook(notebook) => compare_notebook(task, &notebook.path, trees, edits),
            TaskCommand::Argv(argv) => {
                self.compare_files(named_paths(task, argv.iter().map(String::as_str)), trees)
            }
            TaskCommand::Script { text, .. } => {
                self.compare_files(named_paths(task, [text.as_str()]), trees)
            }
        };
        self.answers.insert(question, reasons.clone());
        Ok(reasons)
    }

    fn compare_function(
        &self,
        task: &Task,
        function: &PythonFunction,
        pickled: &[String],
        [old, new]: [&Code<'_>; 2],
        edits: &[&ProjectEdit],
    ) -> Vec<PlanReason> {
        let Some((module, name)) = function.module_and_name() else {
            return Vec::new();
        };
        let mut directories = vec![working_directory(task)];
        directories.extend(search_path(task));
        let reachable = |code: &Code<'_>| {
            ReachableCode::of(&code.python, &directories, (module, name), pickled)
        };
        let before = reachable(old);

        if !old.python.has_files_of(&new.python) {
            let describe = |location: &CodeLocation| match &location.name {
                Some(changed) if changed == name => function.path.clone(),
                Some(changed) => format!("{changed} in {}", display_path(&location.file)),
                None => display_path(&location.file),
            };
            let now = reachable(new);
            let changed =
                SortedSet::from_iter(now.changes_since(&before).into_iter().map(describe));
            if !changed.is_empty() {
                let listed = changed.into_iter().take(REASONS_MAX);
                return listed.map(PlanReason::SourceChanged).collect();
            }
        }
        let modules = before.files();
        if modules.iter().any(|file| is_edited(&old.tree, file, edits)) {
            return vec![PlanReason::SourceUnknown(function.path.clone())];
        }

        let paths = before.named_paths(&working_directory(task));
        let paths = SortedSet::from_iter(paths.iter().map(|path| without_dots(path)));
        self.compare_files(Vec::from_iter(paths), [&*old.tree, &*new.tree])
    }

    fn compare_files(&self, paths: Vec<PathBuf>, [old, new]: [&Tree; 2]) -> Vec<PlanReason> {
        let mut reasons = Vec::new();
        for path in paths {
            // A file that did not exist yet is more likely an output of the command than its code.
            let Some(before) = hash_of(old, &path) else {
                continue;
            };
            let now = hash_of(new, &path);
            let target = old.follow_links(&path).unwrap_or_else(|| path.clone());
            if now == Some(before) || self.has_changed_during_run(&target, before, now) {
                continue;
            }
            let change = match now {
                Some(_) => FileChange::Modified,
                None => FileChange::Removed,
            };
            let path = display_path(&path);
            reasons.push(PlanReason::FileChanged { path, change });
        }
        reasons.truncate(REASONS_MAX);
        reasons
    }

    /// Such a file may be an output of the command that names it, as in `sort raw.csv -o clean.csv`.
    /// False if it has changed again since.
    fn has_changed_during_run(&self, path: &Path, before: Digest, now: Option<Digest>) -> bool {
        let record = &self.run.record;
        let is_older = || is_older_than_end(record, self.project_dir, path);
        // A step can `put` a file that it has not changed, such as its own script.
        let traced = TracedPath::new(path);
        let mut left = self
            .written
            .states_at(&traced)
            .map(|(_, state)| state.hash());
        if left.any(|hash| hash != Some(before) || hash == now || is_older()) {
            return true;
        }

        // Without the time of a later edit, a data file is still taken for an output.
        let is_unknown = now.is_none() || record.ended_at.is_none() || self.project_dir.is_none();
        let edits = record.context.project_edits.iter();
        edits.filter(|edit| edit.covers(path)).any(|edit| {
            let is_data = !edit.is_code && !edit.path.is_empty();
            is_older() || (is_data && is_unknown)
        })
    }
}

impl<'a> Code<'a> {
    fn new(tree: Rc<Tree>, blobs: &'a dyn BlobSource, is_current: bool) -> Rc<Self> {
        let sources = tree.clone();
        let read = move |path: &Path| {
            let file = sources.resolve_file(path)?;
            if file.size > SOURCE_BYTES_MAX {
                return None;
            }
            ContentReader::new(blobs).read(file).ok()
        };
        let python = PythonProject::new(python_files(&tree), read);
        Rc::new(Code {
            tree,
            python,
            is_current,
        })
    }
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

    let with_hash = |path: PathBuf| hash_of(tree, &path).map(|hash| (path, hash));
    paths.retain(|path| is_python(path));
    paths.into_iter().filter_map(with_hash).collect()
}

pub(super) fn is_python(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "py")
}

fn hash_of(tree: &Tree, path: &Path) -> Option<Digest> {
    tree.resolve_file(path).map(|file| file.hash)
}

/// The module and the name of a task's function, if [`SourceCheck`] can tell which code it reaches.
pub(super) fn python_function(task: &Task) -> Option<(&str, &str)> {
    match &task.function {
        Function::Process(TaskCommand::Python(function)) => function.module_and_name(),
        _ => None,
    }
}

fn compare_notebook(
    task: &Task,
    name: &str,
    [old, new]: [&Tree; 2],
    edits: &[&ProjectEdit],
) -> Vec<PlanReason> {
    let path = without_dots(&working_directory(task).join(name));
    if hash_of(old, &path) != hash_of(new, &path) {
        vec![PlanReason::SourceChanged(name.to_owned())]
    } else if is_edited(old, &path, edits) {
        vec![PlanReason::SourceUnknown(name.to_owned())]
    } else {
        Vec::new()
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

/// The directories in which a step looks for modules after its own, relative to the project.
pub(crate) fn search_path(task: &Task) -> Vec<PathBuf> {
    let directory = working_directory(task);
    let variable = |name: &str| task.environment.env.iter().find(|(key, _)| key == name);
    [PYTHON_PATH_VARIABLE, "PYTHONPATH"]
        .into_iter()
        .filter_map(variable)
        .flat_map(|(_, directories)| directories.split(':'))
        .take(WORDS_MAX)
        .map(|entry| without_dots(&directory.join(entry)))
        .collect()
}

/// The distinct words of a command, as paths in the project.
pub(crate) fn named_paths<'a>(
    task: &Task,
    texts: impl IntoIterator<Item = &'a str>,
) -> Vec<PathBuf> {
    // Try each text as a whole, then word by word in case it is a script, and then what it has in
    // quotes, in case that is a path with spaces.
    let words = texts.into_iter().flat_map(|text| {
        let quoted = text.split(['"', '\'']).skip(1).step_by(2);
        std::iter::once(text)
            .chain(words_without_outputs(text))
            .chain(quoted)
    });

    let directory = working_directory(task);
    // A `cd` may have been undone, as at the end of `(cd sql; make)`, so both directories count.
    let mut entered = directory.clone();
    let mut previous = "";
    let mut paths = Vec::new();
    let mut seen = SortedSet::new();
    for word in words.filter(|word| !word.is_empty()).take(WORDS_MAX) {
        let word = word.trim_start_matches("$PWD/");
        let mut candidates = vec![directory.join(word), entered.join(word)];
        if matches!(previous, "-m" | "-um") {
            let mut bases = vec![directory.clone(), entered.clone(), entered.join("src")];
            bases.extend(search_path(task));
            candidates
                .extend(module_files(&bases, word).take(WORDS_MAX.saturating_sub(paths.len())));
        }
        for path in candidates.iter().map(|path| without_dots(path)) {
            if seen.insert(path.clone()) {
                paths.push(path);
            }
        }
        if previous == "cd" {
            entered = without_dots(&entered.join(word));
        }
        previous = word;
    }
    paths
}

/// The words of a script, without those to which it redirects output.
fn words_without_outputs(script: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| c.is_whitespace() || ";|&<()=`'\"".contains(c);
    script
        .split('>')
        .enumerate()
        .flat_map(move |(index, text)| {
            let words = text.trim_start().split(is_separator);
            words.skip(usize::from(index > 0))
        })
}

/// The files that `python -m` may run for a module, if it looks in these directories.
fn module_files(directories: &[PathBuf], module: &str) -> impl Iterator<Item = PathBuf> {
    let location = PathBuf::from(module.replace('.', "/"));
    let mut files = vec![location.with_extension("py"), location.join("__main__.py")];
    let packages = location
        .ancestors()
        .filter(|path| path.file_name().is_some());
    for package in packages.take(PACKAGES_MAX) {
        files.push(package.join("__init__.py"));
    }
    directories
        .iter()
        .flat_map(move |directory| Vec::from_iter(files.iter().map(|file| directory.join(file))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_command_are_relative_to_its_directory() {
        let mut task = Task::default();
        task.environment.working_dir = Some("jobs".to_owned());
        let paths = named_paths(&task, ["./a.sh --sql='../b.sql'<c|./a.sh"]);
        assert_eq!(
            paths[1..],
            ["jobs/a.sh", "jobs/--sql", "b.sql", "jobs/c"].map(PathBuf::from)
        );

        let paths = named_paths(&task, ["sh \"my job.sh\" && cd sql && sh $PWD/d.sh"]);
        for path in ["jobs/my job.sh", "jobs/sql/d.sh"] {
            assert!(paths.contains(&path.into()), "{path}");
        }
    }

    #[test]
    fn a_module_stands_for_its_files_and_a_redirection_for_none() {
        let paths = named_paths(&Task::default(), ["python -m a.b >> log 2>&1 c >d"]);
        for path in [
            "a/b.py",
            "a/b/__main__.py",
            "a/__init__.py",
            "src/a/b.py",
            "c",
        ] {
            assert!(paths.contains(&path.into()), "{path}");
        }
        for path in ["log", "d"] {
            assert!(!paths.contains(&path.into()), "{path}");
        }
    }
}
