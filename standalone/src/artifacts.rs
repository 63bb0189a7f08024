//! Artifacts of earlier steps in the working tree. They never replace a file that the user has
//! edited, because the catalog has no copy of that.

use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_api::RunLog;
use dagmar_common::artifact::Artifact;
use dagmar_common::data::display_path;
use dagmar_common::error::{Code, Error, sanitize, shell_quote};
use dagmar_common::graph::Task;
use dagmar_common::ids::RunId;
use dagmar_common::record::artifacts::artifacts_in;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::{NodeStatus, Submission, display};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::RetryPlan;
use dagmar_runs::archive::Archive;
use dagmar_runs::inputs::task_at;
use dagmar_runs::retry::changes::running_at;
use dagmar_runs::steps::for_each_step;
use dagmar_storage::tree::{self, Entry, EntryKind, StoredContents, Tree};
use dagmar_storage::{BlobStore, hash, regular_file};
use dagmar_worker::stages::task_directory;

use crate::Project;

/// More files are restored under the lock of their whole directory.
const LOCKED_FILES_MAX: usize = 1_000;

/// Artifacts to write into the working directory of their steps.
pub(crate) struct Restoration {
    pub directory: PathBuf,
    /// The paths to lock, which contain all entries.
    pub paths: Vec<String>,
    pub tree: Tree,
    overwritten: Vec<UnsavedFile>,
}

/// A file in the working tree whose content the catalog lacks.
struct UnsavedFile {
    name: String,
    modified_at: WallTime,
}

/// The artifacts of a plan's reused steps, in the order in which they were written. Steps that run
/// in a snapshot fetch their own.
pub(crate) fn to_restore(
    project: &Project,
    archive: &Archive,
    submission: &Submission,
    plan: &RetryPlan,
) -> Result<Vec<Restoration>, Error> {
    let (reused, mut restorations) = (plan.artifacts(), Vec::new());
    if reused.is_empty() || submission.context.code_snapshot.is_some() {
        return Ok(restorations);
    }
    let (graph, store) = (submission.decode_graph()?, BlobStore::open(&project.catalog())?);
    let locate = |(step, artifact): (&str, &Artifact)| {
        let directory = task_at(&graph, step).map(|task| task_directory(task, project.root()));
        (directory.unwrap_or_else(|| project.root().to_owned()), artifact.clone())
    };
    let reused: Vec<_> = reused.into_iter().map(locate).collect();
    let (stored, mut writers_at) = (StoredContents::new(&store), BTreeMap::new());
    for group in reused.chunk_by(|a, b| a.0 == b.0) {
        let (directory, mut overwritten) = (group[0].0.clone(), Vec::new());
        let artifacts: Vec<Artifact> = group.iter().map(|(_, it)| it.clone()).collect();
        let mut entries = Vec::new();
        for entry in tree::overlay(&store, &artifacts, Path::new(""))?.into_entries() {
            if let Some(file) = unsaved_file(&stored, &entry, &directory) {
                let writers = match writers_at.entry(file.modified_at) {
                    Occupied(known) => known.into_mut(),
                    Vacant(unknown) => unknown.insert(running_at(archive, file.modified_at)?),
                };
                // A later step may have changed the file without storing it. If that step is
                // reused, its change is preserved.
                if !writers.is_empty() && !writers.iter().any(|it| plan.reruns().contains(it)) {
                    continue;
                }
                overwritten.push(file);
            }
            entries.push(entry);
        }
        let paths = if entries.len() <= LOCKED_FILES_MAX {
            entries.iter().map(|entry| entry.path.to_string_lossy().into_owned()).collect()
        } else {
            artifacts.iter().map(display::artifact_name).collect()
        };
        restorations.push(Restoration { directory, paths, tree: Tree::new(entries)?, overwritten });
    }
    Ok(restorations)
}

pub(crate) fn check_restore(
    project: &Project,
    archive: &Archive,
    restorations: &[Restoration],
) -> Result<(), Error> {
    let mut checked = BTreeSet::new();
    for file in restorations.iter().flat_map(|restoration| &restoration.overwritten) {
        if checked.insert(file.modified_at)
            && !was_step_running(project, archive, file.modified_at)?
        {
            return Err(edited_error(&file.name, &archive.manifest.record.run_id));
        }
    }
    Ok(())
}

/// Refuses failed steps whose artifacts were edited after their last attempt.
pub(crate) fn check_live_retry(
    project: &Project,
    run_log: RunLog,
    selection: &RetrySelection,
) -> Result<(), Error> {
    if run_log.record.context.code_snapshot.is_some() {
        return Ok(());
    }
    let (graph, run) = (run_log.decode_graph()?, &run_log.record.run_id);
    for_each_step(run_log.entries, |step| {
        if step.status == NodeStatus::Failed
            && selection.covers(&step.path)
            && let (Some(last), Some(task)) = (step.attempts.last(), task_at(&graph, &step.path))
        {
            let ended = WallTime(last.started_at.0 + last.duration.0 as i64);
            let mut task = task.clone();
            task.catalog.get = task.recorded_input_patterns(&|name| last.parameter(name).cloned());
            let files = overwritten_by(project, &task, &last.parameters)?;
            if let Some(file) = files.iter().find(|file| file.modified_at > ended) {
                return Err(edited_error(&file.name, run));
            }
        }
        Ok(())
    })
}

/// Refuses a single step whose artifacts from the run `from` would overwrite unsaved files.
pub fn check_single_step(
    project: &Project,
    task: &Task,
    parameters: &[(Arc<str>, Value)],
    from: &RunId,
) -> Result<(), Error> {
    let files = overwritten_by(project, task, parameters)?;
    let Some((UnsavedFile { name: first, .. }, others)) = files.split_first() else {
        return Ok(());
    };
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let message = format!("{}{more} would be overwritten by artifacts of {from}", sanitize(first));
    Err(Error::new(Code::Usage, message)
        .with_detail("the current content is not stored in any run")
        .with_help("rerun with --isolated    runs the step in a copy of the project")
        .with_help("rerun without --from    runs the step with the current files"))
}

/// The unsaved files that a task would overwrite with the artifacts among its parameters.
fn overwritten_by(
    project: &Project,
    task: &Task,
    parameters: &[(Arc<str>, Value)],
) -> Result<Vec<UnsavedFile>, Error> {
    let available = artifacts_in(parameters);
    if available.is_empty() {
        return Ok(Vec::new());
    }
    let store = BlobStore::open(&project.catalog())?;
    let (stored, directory) = (StoredContents::new(&store), task_directory(task, project.root()));
    let entries = tree::select_all(&store, &available, &task.catalog.get)?;
    Ok(entries.iter().filter_map(|entry| unsaved_file(&stored, entry, &directory)).collect())
}

/// What an entry would replace in `directory`, if the catalog could not bring that back.
fn unsaved_file(
    stored: &StoredContents<'_>,
    entry: &Entry,
    directory: &Path,
) -> Option<UnsavedFile> {
    let path = directory.join(&entry.path);
    let metadata = match (&entry.kind, fs::read_link(&path)) {
        // A directory replaces nothing.
        (EntryKind::EmptyDir, _) => return None,
        (EntryKind::Link(target), Ok(found)) if found == **target => return None,
        (EntryKind::Link(_), Ok(_)) => fs::symlink_metadata(&path).ok()?,
        _ => {
            let file = regular_file::open(&path).ok()?;
            // A file that cannot be read is not known to be saved.
            let is_saved = hash(&file).is_ok_and(|found| {
                entry.content().is_some_and(|content| content.hash == found) || stored.holds(found)
            });
            if is_saved {
                return None;
            }
            file.metadata().ok()?
        }
    };
    let modified_at = WallTime(
        metadata.mtime().saturating_mul(1_000_000).saturating_add(metadata.mtime_nsec() / 1_000),
    );
    Some(UnsavedFile { name: display_path(&entry.path), modified_at })
}

/// Whether a step of `archive` or of another ended run was running at a time.
fn was_step_running(project: &Project, archive: &Archive, time: WallTime) -> Result<bool, Error> {
    let history = project.history();
    let runs = history.list()?.runs;
    for run in runs.iter().filter(|run| run.ended_at >= Some(time)) {
        if let Some(other) = Archive::newest(&history, &run.run_id)?
            && !running_at(&other, time)?.is_empty()
        {
            return Ok(true);
        }
    }
    Ok(!running_at(archive, time)?.is_empty())
}

fn edited_error(name: &str, run: &RunId) -> Error {
    let message =
        format!("{} has local changes that the artifact of {run} would overwrite", sanitize(name));
    let quoted = shell_quote(name);
    Error::new(Code::Usage, message)
        .with_help(format!(
            "mv {quoted} {quoted}.mine    keeps your version; then rerun the command"
        ))
        .with_help("dagmar run FILE --step NAME    runs a step with the current files")
}
