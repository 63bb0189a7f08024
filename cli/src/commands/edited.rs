//! Files that somebody has edited: no step replaces what no run has kept.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_api::Entries;
use dagmar_common::data::{DataFile, is_object};
use dagmar_common::error::{Code, Error, shell_word, shown};
use dagmar_common::graph::{self, Graph, Task};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::again::RetrySelection;
use dagmar_common::record::{NodeStatus, RunLogEntry, spread};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::retry::Plan;
use dagmar_runs::archive::Archive;
use dagmar_runs::retry::ran_at;
use dagmar_storage::hash;
use dagmar_worker::stages::{choose, directory_of};

use dagmar_standalone::Project;

use super::causes::task_at;

type Files = BTreeMap<Arc<str>, DataFile>;

/// The files that a task would replace with those of earlier steps, by name and place. What the
/// catalog has is not lost.
pub fn replaced(project: &Project, task: &Task, there: &Files) -> Vec<(Arc<str>, PathBuf)> {
    let directory = directory_of(task, project.root());
    // A file that no step has put is an error of the step itself.
    let files = choose(&task.catalog, there, &|_| true).unwrap_or_default().into_iter();
    let files = files.filter(|file| !is_object(&file.path));
    files.filter_map(|file| replaced_by(project, &file, &directory)).collect()
}

fn replaced_by(
    project: &Project,
    file: &DataFile,
    directory: &Path,
) -> Option<(Arc<str>, PathBuf)> {
    let is_kept = |blob: Digest| project.catalog().join(blob.to_string()).exists();
    let place = directory.join(&*file.path);
    let found = File::open(&place).and_then(hash).ok()?;
    (found != file.blob && !is_kept(found)).then(|| (file.path.clone(), place))
}

/// Refuses to put files of an ended run into directories where they were edited.
pub fn check_restored(
    project: &Project,
    archive: &Archive,
    files: &[(&DataFile, PathBuf)],
) -> Result<(), Error> {
    for (name, place) in files.iter().filter_map(|(file, at)| replaced_by(project, file, at)) {
        if !is_of_a_step(project, archive, &place)? {
            return Err(refusal(&name, "the kept result", &archive.manifest.record.run_id));
        }
    }
    Ok(())
}

/// Whether a file was last written while a step of this run or of an ended one was running.
fn is_of_a_step(project: &Project, own: &Archive, place: &Path) -> Result<bool, Error> {
    let (history, at) = (project.history(), changed_at(place).unwrap_or_default());
    let runs = history.list(|name| Some(RunId::new(name)))?.runs;
    for run in runs.iter().filter(|run| run.ended >= Some(at)) {
        if Archive::newest(&history, &run.run_id)?.is_some_and(|archive| ran_at(&archive, at)) {
            return Ok(true);
        }
    }
    Ok(ran_at(own, at))
}

/// Refuses a retry whose steps would replace files that were edited after the end of the run.
pub fn check_ended(project: &Project, archive: &Archive, plan: &Plan) -> Result<(), Error> {
    let there: Files =
        plan.files().into_iter().map(|(_, file)| (file.path.clone(), file.clone())).collect();
    if there.is_empty() {
        return Ok(());
    }
    let graph = graph::decode(&archive.graph()?);
    let graph = graph.map_err(|error| Error::new(Code::Damaged, error.to_string()))?;
    let record = &archive.manifest.record;
    let ended = record.ended.unwrap_or(record.submitted);
    let mut steps = graph.steps().filter(|(path, _)| plan.reruns().contains(path));
    steps.try_for_each(|(_, task)| check(project, &record.run_id, (task, &there), ended))
}

/// The same for failed steps of a run that goes on, with the files that they got before.
pub fn check_live(
    project: &Project,
    run: &RunId,
    (graph, entries): (&Graph, Entries),
    wanted: &RetrySelection,
) -> Result<(), Error> {
    for entry in entries {
        spread(entry?, &mut |entry| {
            let RunLogEntry::Node(node) = entry else { return Ok(()) };
            let Some(last) = node.attempts.last().filter(|_| node.status == NodeStatus::Failed)
            else {
                return Ok(());
            };
            let Some(task) = task_at(graph, &node.path).filter(|_| wanted.names(&node.path)) else {
                return Ok(());
            };
            let there = last.parameters.iter().filter_map(|(name, it)| DataFile::read(name, it));
            let there = there.map(|file| (file.path.clone(), file)).collect();
            let ended = WallTime(last.began.0 + last.took.0 as i64);
            check(project, run, (task, &there), ended)
        })?;
    }
    Ok(())
}

fn check(
    project: &Project,
    run: &RunId,
    (task, there): (&Task, &Files),
    since: WallTime,
) -> Result<(), Error> {
    let was_edited = |(_, place): &(Arc<str>, PathBuf)| changed_at(place) > Some(since);
    let edited = replaced(project, task, there).into_iter().find(was_edited);
    edited.map_or(Ok(()), |(name, _)| Err(refusal(&name, "the retry", run)))
}

fn refusal(name: &str, replacing: &str, run: &RunId) -> Error {
    let message = format!("{} was edited, and {replacing} would replace it", shown(name));
    let word = shell_word(name);
    Error::new(Code::Usage, message)
        .with_detail(format!("steps get the files that earlier steps of {run} have handed on"))
        .with_help(format!("mv {word} {word}.mine    keeps what you have written; then try again"))
        .with_help("dagmar run FILE --step NAME    runs a step with the files that lie here")
}

fn changed_at(place: &Path) -> Option<WallTime> {
    let changed = fs::metadata(place).ok()?.modified().ok()?;
    let changed: jiff::Timestamp = changed.try_into().ok()?;
    Some(WallTime(changed.as_microsecond()))
}
