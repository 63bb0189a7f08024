//! Loads the tasks of a recorded run that have succeeded or failed, for [`RecordedRun::tasks`].
//!
//! Each comes with its trace and its artifacts. A reproduction works out from these which files its
//! steps need.

use std::path::{Path, PathBuf};

use dagmar_inputs::working_directory;
use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_storage::trace::{Input, Observation, Trace};
use dagmar_storage::tree::{Entry, Tree};
use dagmar_types::artifact::PathPattern;
use dagmar_types::error::Error;

use super::RecordedRun;

pub struct RecordedTask {
    pub node: NodeRecord,
    /// The working directory, relative to the project.
    directory: PathBuf,
    /// None if the step was not traced, or the run was imported without its files.
    pub trace: Option<Trace>,
    /// Their paths are relative to the project.
    pub artifacts: Vec<Entry>,
}

pub(super) fn read(run: &RecordedRun<'_>) -> Result<Vec<RecordedTask>, Error> {
    let mut tasks = Vec::new();
    let mut snapshots = run.snapshots();
    for node in run.steps()?.iter() {
        if !matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed) {
            continue;
        }
        let Some(task) = run.graph.task_at(&node.path) else {
            continue;
        };

        let mut trace = run.trace(node)?;
        if let Some(trace) = &mut trace
            && node.metadata.is_cache_hit()
            && let Some(snapshot) = snapshots.get(run.snapshot_of(node))?
        {
            update_module_hashes(&snapshot, trace);
        }

        let directory = working_directory(task);
        let mut artifacts = run.artifacts(node)?;
        for entry in &mut artifacts {
            entry.path = directory.join(&entry.path).into();
        }
        tasks.push(RecordedTask {
            node: node.clone(),
            directory,
            trace,
            artifacts,
        });
    }

    // Results from another run have no attempts, and stay in causal order.
    tasks.sort_by_key(|task| {
        let last = task.node.attempts.last();
        last.map(|attempt| (attempt.started_at, attempt.grant_index))
    });
    Ok(tasks)
}

/// Replaces the hashes of the Python modules in the trace of a cache hit by those in `snapshot`.
///
/// That trace was recorded by an earlier run. The cache ignores edits to parts of a module that the
/// step cannot reach, so the trace may name an older version of the file than this run had.
fn update_module_hashes(snapshot: &Tree, trace: &mut Trace) {
    for Input { path, observed } in &mut trace.inputs {
        if let Observation::Module(hash) = observed
            && let Some(content) = snapshot.get(path.as_path()).and_then(Entry::content)
        {
            *hash = content.hash;
        }
    }
}

impl RecordedTask {
    /// The trace, if it has everything that the step read and wrote.
    pub fn complete_trace(&self) -> Option<&Trace> {
        self.trace.as_ref().filter(|trace| trace.is_complete())
    }

    /// The paths that the step is known to have written.
    pub fn written(&self) -> impl Iterator<Item = &Path> {
        let writes = self.trace.iter().flat_map(|trace| &trace.writes);
        let artifacts = self.written_artifacts().iter();
        writes
            .map(|write| write.path.as_path())
            .chain(artifacts.map(|entry| &*entry.path))
    }

    /// The artifacts that the step is assumed to have written. A step can `put` a file that it has
    /// not written, so nothing is assumed if a complete trace lists the real writes.
    pub fn written_artifacts(&self) -> &[Entry] {
        if self.complete_trace().is_some() {
            &[]
        } else {
            &self.artifacts
        }
    }

    /// A test for paths in the project, from patterns that are relative to the step's directory.
    pub fn matcher<'a>(&'a self, patterns: &[String]) -> impl Fn(&Path) -> bool + use<'a> {
        let patterns: Vec<_> = patterns
            .iter()
            .filter_map(|pattern| PathPattern::new(pattern).ok())
            .collect();
        move |path| {
            let relative = path.strip_prefix(&self.directory);
            relative.is_ok_and(|path| patterns.iter().any(|pattern| pattern.matches(path)))
        }
    }
}
