//! The files that the steps of a run wrote, as far as its record says: what they `put`, and the
//! writes in their traces.
//!
//! A retry uses this index to tell the run's own files from the user's edits, and to restore the
//! files of the steps that it keeps.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use dagmar_api::steps::TaskIndex;
use dagmar_inputs::working_directory;
use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_storage::trace::{FileState, Prior, Trace, TracedPath};
use dagmar_storage::tree::Entry;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::time::WallTime;

use super::RecordedRun;
use crate::recorded_run::recorded_inputs::if_available;

/// The period of a result that was reused from another run, and so has no attempt. These results
/// sort first, and among themselves by the positions of their steps in the graph.
const BEFORE_ALL_ATTEMPTS: RangeInclusive<WallTime> = WallTime(0)..=WallTime(0);

#[derive(Debug, Default)]
pub struct WriteIndex {
    /// The writes of each path, oldest first. Paths sort so that a directory is directly followed
    /// by its content, which `states_at` and `last_writes` rely on.
    by_path: SortedMap<TracedPath, Vec<FileWrite>>,
}

/// What one step left at a path.
#[derive(Debug)]
pub struct FileWrite {
    pub step: Arc<str>,
    pub has_succeeded: bool,
    pub state: FileState,
    pub origin: WriteOrigin,
    /// Whether the write may depend on what earlier runs had left, as in "save the model if its
    /// score is better": the step found an output absent, or updated a file. If another run has
    /// written the path since, its content may be newer data that must not be replaced.
    pub depends_on_earlier_files: bool,
    /// When the last attempt of the step ran.
    pub period: RangeInclusive<WallTime>,
}

#[derive(Debug)]
pub enum WriteOrigin {
    /// The entry is relative to `directory`, the working directory of the step.
    Put { directory: Arc<Path>, entry: Entry },
    Traced {
        mode: u16,
        /// The copy of the file that was stored with the trace.
        stored: Option<Entry>,
    },
    /// A traced step changed a file that it had read, or appended to one, such as a log.
    Update,
}

pub(super) fn read(run: &RecordedRun<'_>) -> Result<WriteIndex, Error> {
    let tasks = TaskIndex::new(&run.graph);
    let mut index = WriteIndex::default();
    run.for_each_step(|step| {
        // The outputs of a composite repeat those of its steps.
        let is_composite = step.frame_count > 0;
        let has_results = !step.outputs.is_empty() || !step.artifacts.is_empty();
        if !is_composite && (step.metadata.trace.is_some() || has_results) {
            let trace = run.trace(step)?.unwrap_or_default();
            index.add_traced(run, step, &trace)?;
            index.add_artifacts(run, step, tasks.get(&step.path))?;
            index.mark_dependent_writes(step, &trace);
        }
        Ok(())
    })?;

    for writes in index.by_path.values_mut() {
        writes.sort_by_cached_key(|write| {
            let is_reused = write.period == BEFORE_ALL_ATTEMPTS;
            let position = is_reused.then(|| run.graph.causal_position(&write.step));
            (*write.period.end(), position)
        });
    }
    Ok(index)
}

impl WriteIndex {
    fn add_traced(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
        trace: &Trace,
    ) -> Result<(), Error> {
        let stored = if_available(trace.load_written_files(run.blobs))?.unwrap_or_default();
        let updated: SortedSet<&TracedPath> = trace.updated_paths().collect();
        for write in &trace.writes {
            let origin = if updated.contains(&write.path) {
                WriteOrigin::Update
            } else {
                let stored = stored.get(write.path.as_path()).cloned();
                WriteOrigin::Traced {
                    mode: write.mode,
                    stored,
                }
            };
            self.add(step, write.path.clone(), write.state.clone(), origin);
        }
        Ok(())
    }

    fn add_artifacts(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
        task: Option<&Task>,
    ) -> Result<(), Error> {
        let directory: Arc<Path> = task.map(working_directory).unwrap_or_default().into();
        for entry in run.artifacts(step)? {
            let path = TracedPath::new(directory.join(&entry.path));
            let state = FileState::of(&entry);
            self.add(
                step,
                path,
                state,
                WriteOrigin::Put {
                    directory: directory.clone(),
                    entry,
                },
            );
        }
        Ok(())
    }

    /// Call it after the writes and the artifacts of a step were added.
    fn mark_dependent_writes(&mut self, step: &NodeRecord, trace: &Trace) {
        let was_found_absent =
            |path: &TracedPath| trace.prior(path) == Some(&Prior::State(FileState::Absent));
        // One file can guard the others, as in "initialise everything unless `done` exists".
        let may_have_marker = trace.writes.iter().any(|write| {
            let is_file = matches!(write.state, FileState::File { .. });
            is_file && write.path.is_in_project() && was_found_absent(&write.path)
        });
        let applies_to_all = may_have_marker || trace.has_updates();
        for traced in &trace.writes {
            let writes = self.by_path.get_mut(&traced.path).into_iter().flatten();
            for write in writes.rev().take_while(|write| write.step == step.path) {
                write.depends_on_earlier_files = applies_to_all || was_found_absent(&traced.path);
            }
        }
    }

    fn add(&mut self, step: &NodeRecord, path: TracedPath, state: FileState, origin: WriteOrigin) {
        self.by_path.entry(path).or_default().push(FileWrite {
            step: step.path.clone(),
            has_succeeded: step.status == NodeStatus::Succeeded,
            state,
            origin,
            depends_on_earlier_files: false,
            period: period_of(step),
        });
    }

    pub fn all(&self) -> impl Iterator<Item = &FileWrite> {
        self.by_path.values().flatten()
    }

    /// The states in which steps left a path. A write below it makes it a directory.
    pub fn states_at<'a>(
        &'a self,
        path: &'a TracedPath,
    ) -> impl Iterator<Item = (&'a FileWrite, &'a FileState)> {
        let following = self.by_path.range(path..);
        let inside = following.take_while(|(other, _)| other.as_path().starts_with(path.as_path()));
        inside.flat_map(move |(other, writes)| {
            let is_exact = other == path;
            writes.iter().map(move |write| {
                if is_exact {
                    (write, &write.state)
                } else {
                    (write, &FileState::Directory)
                }
            })
        })
    }

    /// Whether a step of the run has left a path in this state.
    pub fn has_left(&self, path: &TracedPath, state: &FileState) -> bool {
        self.states_at(path).any(|(_, left)| left == state)
    }

    /// For each path, the last of the selected writes.
    pub fn last_writes(
        &self,
        is_selected: impl Fn(&FileWrite) -> bool,
    ) -> Vec<(&TracedPath, &FileWrite)> {
        let mut selected: Vec<(&TracedPath, &FileWrite)> = Vec::new();
        for (path, writes) in &self.by_path {
            let Some(write) = writes.iter().rfind(|write| is_selected(write)) else {
                continue;
            };

            // One step may have written the file `out`, and another one `out/a`. Both cannot exist,
            // so the later write wins.
            if let Some((previous_path, previous)) = selected.last()
                && path.as_path().starts_with(previous_path.as_path())
                && previous.state != FileState::Directory
                && write.state != FileState::Absent
            {
                if previous.period.end() > write.period.end() {
                    continue;
                }
                selected.pop();
            }
            selected.push((path, write));
        }
        selected
    }
}

impl FileWrite {
    /// Whether the record has enough to repeat the write.
    pub fn is_restorable(&self) -> bool {
        let has_content =
            |entry: &Entry| entry.content().is_none_or(|content| content.is_available());
        match (&self.origin, &self.state) {
            (WriteOrigin::Put { entry, .. }, _) => has_content(entry),
            (WriteOrigin::Traced { stored, .. }, FileState::File { .. }) => {
                stored.as_ref().is_some_and(has_content)
            }
            (WriteOrigin::Traced { .. }, state) => {
                matches!(
                    state,
                    FileState::Absent | FileState::Directory | FileState::Link(_)
                )
            }
            (WriteOrigin::Update, _) => false,
        }
    }
}

/// When the last attempt of a step ran.
pub fn period_of(step: &NodeRecord) -> RangeInclusive<WallTime> {
    step.attempts.last().map_or(BEFORE_ALL_ATTEMPTS, |last| {
        last.started_at..=WallTime(last.started_at.0.saturating_add_unsigned(last.duration.0))
    })
}
