//! Keeps artifacts from overwriting the user's edits. A step that runs in the working tree has the
//! artifacts of its `get` unpacked there. So before a step of a live run is retried, or a single
//! step runs with `--from`, these checks look for files whose content the catalog could not bring
//! back.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_api::RunLog;
use dagmar_api::steps::for_each_step;
use dagmar_environment::task::location::task_directory;
use dagmar_run_log::NodeStatus;
use dagmar_run_log::retry::RetrySelection;
use dagmar_storage::tree::{self, Entry, EntryKind, StoredContents};
use dagmar_storage::{BlobStore, hash, regular_file};
use dagmar_types::artifact::Artifact;
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::graph::Task;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use crate::Project;

/// A file in the working tree whose content the catalog lacks.
struct UnsavedFile {
    name: String,
    modified_at: WallTime,
}

/// Refuses failed steps whose artifacts were edited after their last attempt.
pub(crate) fn check_live_retry(
    project: &Project,
    run_log: RunLog,
    selection: &RetrySelection,
) -> Result<(), Error> {
    // Steps that run in a copy of the project overwrite nothing in the working tree.
    if run_log.record.context.code_snapshot.is_some() {
        return Ok(());
    }
    let graph = run_log.decode_graph()?;
    let run = &run_log.record.run_id;
    for_each_step(run_log.entries, |step| {
        if step.status == NodeStatus::Failed
            && selection.covers(&step.path)
            && let (Some(last), Some(task)) = (step.attempts.last(), graph.task_at(&step.path))
        {
            let ended = WallTime(last.started_at.0 + last.duration.0 as i64);
            let mut task = task.clone();
            task.catalog.get = task.recorded_input_patterns(&|name| last.parameter(name).cloned());
            let files = overwritten_by(project, &task, &last.artifacts)?;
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
    artifacts: &[Artifact],
    from: &RunId,
) -> Result<(), Error> {
    let files = overwritten_by(project, task, artifacts)?;
    let Some((UnsavedFile { name: first, .. }, others)) = files.split_first() else {
        return Ok(());
    };
    let more = if others.is_empty() {
        String::new()
    } else {
        format!(" and {} more", others.len())
    };

    let message = format!(
        "{}{more} would be overwritten by artifacts of {from}",
        sanitize(first)
    );
    Err(Error::new(Code::Usage, message)
        .with_detail("the current content is not stored in any run")
        .with_help("rerun with --isolated    runs the step in a copy of the project")
        .with_help("rerun without --from    runs the step with the current files"))
}

/// The unsaved files that a task would overwrite with these artifacts.
fn overwritten_by(
    project: &Project,
    task: &Task,
    artifacts: &[Artifact],
) -> Result<Vec<UnsavedFile>, Error> {
    if artifacts.is_empty() {
        return Ok(Vec::new());
    }
    let store = BlobStore::open(&project.catalog())?;
    let stored = StoredContents::new(&store);
    let directory = task_directory(task, project.root());
    let entries = tree::select_all(&store, artifacts, &task.catalog.get)?;
    Ok(entries
        .iter()
        .filter_map(|entry| unsaved_file(&stored, entry, &directory))
        .collect())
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

    Some(UnsavedFile {
        name: display_path(&entry.path),
        modified_at: modified_at(&metadata),
    })
}

pub(crate) fn modified_at(metadata: &Metadata) -> WallTime {
    WallTime(
        metadata
            .mtime()
            .saturating_mul(1_000_000)
            .saturating_add(metadata.mtime_nsec() / 1_000),
    )
}

pub(crate) fn edited_error(name: &str, run: &RunId) -> Error {
    let message = format!(
        "{} has local changes that the artifact of {run} would overwrite",
        sanitize(name)
    );
    let quoted = shell_quote(name);
    Error::new(Code::Usage, message)
        .with_detail("you or another run changed the file, and no step has stored that version")
        .with_help(format!(
            "mv {quoted} {quoted}.mine    keeps your version; then rerun the command"
        ))
        .with_help("dagmar run FILE --step NAME    runs a step with the current files")
}
