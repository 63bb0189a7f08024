//! A run with the traces and the artifacts of its tasks.

use std::collections::{BTreeMap, btree_map};
use std::path::{Path, PathBuf};

use dagmar_api::RunLog;
use dagmar_common::artifact::PathPattern;
use dagmar_common::cache_status::CacheStatus;
use dagmar_common::error::Error;
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;
use dagmar_common::record::artifacts::{artifacts_in, is_unavailable};
use dagmar_common::record::compare::ComparedRun;
use dagmar_common::record::{NodeRecord, NodeStatus, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{Input, Observation, Trace, TracedPath};
use dagmar_storage::tree::{self, Entry, Tree};

use super::no_snapshot_error;
use crate::{code_snapshots, diff};

pub(super) struct Recording {
    pub run: ComparedRun,
    /// The tasks that have succeeded or failed, in the order in which they started.
    pub steps: Vec<RecordedTask>,
}

pub(super) struct RecordedTask {
    pub node: NodeRecord,
    /// The working directory, relative to the project.
    pub directory: PathBuf,
    /// None if the step was not traced, or the run was imported without its files.
    pub trace: Option<Trace>,
    /// Their paths are relative to the project.
    pub artifacts: Vec<Entry>,
}

impl Recording {
    pub fn load(blobs: &dyn BlobSource, run_log: RunLog) -> Result<Recording, Error> {
        let run = diff::load_side(run_log)?;
        let mut steps = Vec::new();
        let mut snapshots = BTreeMap::new();
        for node in run.steps.values() {
            if !matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed) {
                continue;
            }
            let Some(task) = run.graph.task_at(&node.path) else {
                continue;
            };
            let trace = Trace::named_in(&node.outputs).map(|blob| Trace::load(blobs, blob));
            let mut trace = if_available(trace.transpose())?;
            let context = &run.record.context;
            if let Some(trace) = &mut trace
                && let Some(CacheStatus::Hit { .. }) = CacheStatus::find(&node.outputs)
                && let Some(root) = node.code_snapshot(context, None).or(context.snapshot())
            {
                let snapshot = match snapshots.entry(root) {
                    btree_map::Entry::Occupied(known) => known.into_mut(),
                    btree_map::Entry::Vacant(new) => {
                        new.insert(if_available(Tree::load_root(blobs, root))?)
                    }
                };
                take_modules_from(snapshot, trace);
            }

            let directory = Path::new(task.environment.working_dir.as_deref().unwrap_or_default());
            let directory: PathBuf = directory.iter().filter(|name| *name != ".").collect();
            let artifacts = tree::overlay(blobs, &artifacts_in(&node.outputs), Path::new(""));
            let in_project = |entry: Entry| Entry {
                path: directory.join(&entry.path).into(),
                ..entry
            };
            let artifacts = if_available(artifacts)?
                .into_entries()
                .into_iter()
                .map(in_project)
                .collect();
            steps.push(RecordedTask {
                node: node.clone(),
                directory,
                trace,
                artifacts,
            });
        }

        steps.sort_by_key(|step| {
            step.node
                .attempts
                .last()
                .map(|attempt| (attempt.started_at, attempt.grant_index))
        });
        Ok(Recording { run, steps })
    }

    pub fn record(&self) -> &RunRecord {
        &self.run.record
    }

    pub fn task(&self, step: &RecordedTask) -> Option<&Task> {
        self.run.graph.task_at(&step.node.path)
    }

    /// The project before any step of the run had run.
    pub fn first_snapshot(&self) -> Option<Digest> {
        let replaced = self.record().context.replaced_snapshots.first();
        replaced
            .and_then(|replaced| replaced.snapshot)
            .or(self.last_snapshot())
    }

    pub fn last_snapshot(&self) -> Option<Digest> {
        self.record().context.snapshot()
    }

    pub fn snapshot_of(&self, step: &RecordedTask) -> Option<Digest> {
        step.node
            .code_snapshot(&self.record().context, None)
            .or(self.last_snapshot())
    }

    pub fn load_snapshot(
        &self,
        blobs: &dyn BlobSource,
        root: Option<Digest>,
    ) -> Result<Tree, Error> {
        let run = &self.record().run_id;
        match Tree::load_root(blobs, root.ok_or_else(|| no_snapshot_error(run))?) {
            Err(error) if is_unavailable(&error) => {
                Err(code_snapshots::missing_snapshot_error(run))
            }
            loaded => loaded,
        }
    }

    /// The files that traced steps wrote outside the project, with their last hashes.
    pub fn outside_writes(&self) -> BTreeMap<&TracedPath, Digest> {
        let writes = self
            .steps
            .iter()
            .flat_map(|step| &step.trace)
            .flat_map(|trace| &trace.writes);
        let outside = writes.filter(|write| !write.path.is_in_project());
        outside
            .filter_map(|write| Some((&write.path, write.state.hash()?)))
            .collect()
    }
}

/// The trace of a cache hit may have an older version of a module, with the same fingerprint. The
/// run itself has used the version in its snapshot.
fn take_modules_from(snapshot: &Tree, trace: &mut Trace) {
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

    /// The artifacts that count as writes. A step can store a file that it has not written, which
    /// only its trace shows.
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

/// The default for something that an import has left out.
pub(super) fn if_available<T: Default>(loaded: Result<T, Error>) -> Result<T, Error> {
    match loaded {
        Err(error) if is_unavailable(&error) => Ok(T::default()),
        loaded => loaded,
    }
}
