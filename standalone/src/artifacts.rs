//! Artifacts of earlier steps in the working tree. They never replace a file that the user has
//! edited, because the catalog has no copy of that.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_api::RunLog;
use dagmar_common::artifact::ArtifactFile;
use dagmar_common::error::{Code, Error, sanitize, shell_quote};
use dagmar_common::graph::Task;
use dagmar_common::ids::RunId;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::{NodeStatus, Submission};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::RetryPlan;
use dagmar_runs::archive::Archive;
use dagmar_runs::inputs::task_at;
use dagmar_runs::retry::changes::running_at;
use dagmar_runs::steps::for_each_step;
use dagmar_storage::hash;
use dagmar_worker::stages::task_directory;

use crate::Project;

/// The artifacts of a plan's reused steps, each with the working directory of its step. Steps that
/// run in a snapshot fetch their own.
pub(crate) fn to_restore<'p>(
    project: &Project,
    archive: &Archive,
    submission: &Submission,
    plan: &'p RetryPlan,
) -> Result<Vec<(&'p ArtifactFile, PathBuf)>, Error> {
    let (reused, mut files) = (plan.files(), Vec::new());
    if reused.is_empty() || submission.context.code_snapshot.is_some() {
        return Ok(files);
    }
    let graph = submission.decode_graph()?;
    for (step, file) in reused {
        let directory = task_at(&graph, step).map(|task| task_directory(task, project.root()));
        let directory = directory.unwrap_or_else(|| project.root().to_owned());
        // A later step may have changed the file without storing it. If that step is reused, its
        // change is preserved.
        let writers =
            match unsaved_path(project, file, &directory).and_then(|path| modified_at(&path)) {
                Some(time) => running_at(archive, time)?,
                None => Vec::new(),
            };
        if writers.is_empty() || writers.iter().any(|writer| plan.reruns().contains(writer)) {
            files.push((file, directory));
        }
    }
    Ok(files)
}

pub(crate) fn check_restore(
    project: &Project,
    archive: &Archive,
    files: &[(&ArtifactFile, PathBuf)],
) -> Result<(), Error> {
    for (file, directory) in files {
        if let Some(path) = unsaved_path(project, file, directory)
            && !is_written_by_step(project, archive, &path)?
        {
            return Err(edited_error(&file.path, &archive.manifest.record.run_id));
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
            let ended = Some(WallTime(last.started_at.0 + last.duration.0 as i64));
            let mut task = task.clone();
            task.catalog.get = task.recorded_input_patterns(&|name| last.parameter(name).cloned());
            let mut files = overwritten_by(project, &task, &last.parameters).into_iter();
            if let Some((name, _)) = files.find(|(_, path)| modified_at(path) > ended) {
                return Err(edited_error(&name, run));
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
    let files = overwritten_by(project, task, parameters);
    let Some(((first, _), others)) = files.split_first() else { return Ok(()) };
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let message = format!("{}{more} would be overwritten by artifacts of {from}", sanitize(first));
    Err(Error::new(Code::Usage, message)
        .with_detail("the current content is not stored in any run")
        .with_help("rerun with --isolated    runs the step in a copy of the project")
        .with_help("rerun without --from    runs the step with the current files"))
}

/// The unsaved files that a task would overwrite with the artifacts among its parameters, each by
/// name and path.
fn overwritten_by(
    project: &Project,
    task: &Task,
    parameters: &[(Arc<str>, Value)],
) -> Vec<(Arc<str>, PathBuf)> {
    let available =
        parameters.iter().filter_map(|(name, value)| ArtifactFile::from_output(name, value));
    let directory = task_directory(task, project.root());
    let patterns: Vec<_> = task
        .catalog
        .get
        .iter()
        .filter_map(|it| dagmar_common::artifact::PathPattern::new(it).ok())
        .collect();
    let files = available.filter(|file| patterns.iter().any(|it| it.matches(&*file.path)));
    files
        .filter_map(|file| Some((file.path.clone(), unsaved_path(project, &file, &directory)?)))
        .collect()
}

/// The path of an artifact in `directory`, if a file is there whose content the catalog lacks.
fn unsaved_path(project: &Project, file: &ArtifactFile, directory: &Path) -> Option<PathBuf> {
    let path = directory.join(&*file.path);
    let content = File::open(&path).and_then(hash).ok()?;
    (content != file.blob && !project.catalog().join(content.to_string()).exists()).then_some(path)
}

/// Whether a file was last modified while a step of `archive` or of another ended run was running.
fn is_written_by_step(project: &Project, archive: &Archive, path: &Path) -> Result<bool, Error> {
    let (history, time) = (project.history(), modified_at(path).unwrap_or_default());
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

fn modified_at(path: &Path) -> Option<WallTime> {
    let time: jiff::Timestamp = fs::metadata(path).ok()?.modified().ok()?.try_into().ok()?;
    Some(WallTime(time.as_microsecond()))
}
