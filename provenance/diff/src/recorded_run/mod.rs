//! One generation of a run, as retry, reproduce, diff and lineage read it. Start at
//! [`RecordedRun`]. The public modules look up what its steps ran with.
//!
//! A run can have millions of steps, and each can have a large trace. So every part is loaded when
//! it is first asked for, and what an operation asks for decides what is in memory:
//!
//! | method | keeps |
//! |---|---|
//! | `for_each_step`, `trace` | nothing |
//! | `snapshots` | the snapshots that were read, until the result is dropped |
//! | `writes` | an entry for each file that a step wrote |
//! | `steps` | the records of all steps, up to a limit |
//! | `tasks` | those, and the traces and artifacts of all tasks |
//!
//! A blob that is unavailable, as after an import without files, counts as not recorded.

mod alignment;
pub mod environments;
pub mod images;
pub mod path_owner;
pub mod project_environments;
pub mod recorded_inputs;
pub mod step_trace;
mod steps;
mod tasks;
#[cfg(test)]
mod tests;
mod writes;

use dagmar_inputs::working_directory;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use alignment::{FrameIdentities, Renumbering};
use dagmar_api::steps::{TaskIndex, for_each_step};
use dagmar_api::{RunLog, StoredRunLog};
use dagmar_run_log::{FrameRecord, NodeRecord, RunLogEntry, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::{self, Entry, Tree};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Composite, Graph};
use dagmar_types::ids::{Digest, RunId};
pub use steps::{STEPS_IN_MEMORY_MAX, Steps};
pub use tasks::RecordedTask;
pub use writes::{FileWrite, WriteIndex, WriteOrigin, period_of};

use crate::recorded_run::recorded_inputs::{CredentialPaths, if_available};

pub struct RecordedRun<'a> {
    pub record: RunRecord,
    pub graph: Graph,
    blobs: &'a dyn BlobSource,
    source: StepSource,
    /// The paths in the run log of the steps that [`Self::load_pair`] has renumbered.
    recorded_paths: HashMap<Arc<str>, Arc<str>>,
    tasks: OnceCell<Vec<RecordedTask>>,
    writes: OnceCell<WriteIndex>,
    credentials: OnceCell<CredentialPaths>,
}

enum StepSource {
    Archive {
        archive: Box<dyn StoredRunLog>,
        loaded: OnceCell<Steps>,
    },
    /// The steps of a run log, loaded up front because its entries can be read only once.
    Loaded(Steps),
}

impl<'a> RecordedRun<'a> {
    /// Reads only the graph, so the run can have any size.
    pub fn open(
        blobs: &'a dyn BlobSource,
        archive: &(impl StoredRunLog + Clone + 'static),
    ) -> Result<Self, Error> {
        let run_log = archive.run_log()?;
        let graph = run_log.decode_graph()?;
        let source = StepSource::Archive {
            archive: Box::new(archive.clone()),
            loaded: OnceCell::new(),
        };
        Ok(Self::new(blobs, run_log.record, graph, source))
    }

    /// Reads two runs for a comparison. Dropped calls and items are left out, and the others of the
    /// left run get the paths of their counterparts in the right one.
    pub fn load_pair(
        blobs: &'a dyn BlobSource,
        left: RunLog,
        right: RunLog,
    ) -> Result<[Self; 2], Error> {
        let (mut left, left_frames) = Self::load_without_dropped(blobs, left)?;
        let (right, right_frames) = Self::load_without_dropped(blobs, right)?;
        let mut renumbering = Renumbering::new(&left_frames, &right_frames);
        if let StepSource::Loaded(steps) = &mut left.source {
            for step in steps.edit() {
                let path = renumbering.translate(&step.path);
                if *step.path != *path {
                    let recorded = std::mem::replace(&mut step.path, path.into());
                    left.recorded_paths.insert(step.path.clone(), recorded);
                }
            }
        }
        Ok([left, right])
    }

    fn load_without_dropped(
        blobs: &'a dyn BlobSource,
        run_log: RunLog,
    ) -> Result<(Self, FrameIdentities), Error> {
        let id = run_log.record.run_id.clone();
        let mut frames = FrameIdentities::default();
        let loaded = Self::load_if_small(blobs, run_log, &mut |frame| frames.push(&frame))?;
        let mut run = loaded.ok_or_else(|| too_large_error(&id))?;
        if let StepSource::Loaded(steps) = &mut run.source {
            steps.edit().retain(|step| !frames.is_dropped(&step.path));
        }
        Ok((run, frames))
    }

    /// The path under which the run log and the logs have a step.
    pub fn recorded_path<'p>(&'p self, path: &'p str) -> &'p str {
        self.recorded_paths
            .get(path)
            .map_or(path, |recorded| recorded)
    }

    /// Reads all steps of a run, which may be live; None if there are too many. Frames are passed to
    /// `visit_frame` and not kept, because their labels can be as large as the items of a map.
    pub fn load_if_small(
        blobs: &'a dyn BlobSource,
        run_log: RunLog,
        visit_frame: &mut dyn FnMut(FrameRecord),
    ) -> Result<Option<Self>, Error> {
        let graph = run_log.decode_graph()?;
        let Some(steps) = Steps::read(&graph, run_log.entries, visit_frame)? else {
            return Ok(None);
        };
        let source = StepSource::Loaded(steps);
        Ok(Some(Self::new(blobs, run_log.record, graph, source)))
    }

    fn new(blobs: &'a dyn BlobSource, record: RunRecord, graph: Graph, source: StepSource) -> Self {
        RecordedRun {
            record,
            graph,
            blobs,
            source,
            recorded_paths: HashMap::new(),
            tasks: OnceCell::new(),
            writes: OnceCell::new(),
            credentials: OnceCell::new(),
        }
    }

    /// Visits every step, in no particular order.
    pub fn for_each_step(
        &self,
        mut visit: impl FnMut(&NodeRecord) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match &self.source {
            StepSource::Archive { archive, .. } => {
                for_each_step(archive.entries(), |step| visit(&step))
            }
            StepSource::Loaded(steps) => {
                for step in steps.iter() {
                    visit(step)?;
                }
                Ok(())
            }
        }
    }

    /// Finds the tasks that `graph` has for the steps of this run.
    pub fn task_index<'g>(&self, graph: &'g Graph) -> Result<TaskIndex<'g>, Error> {
        let mut tasks = TaskIndex::new(graph);
        if let StepSource::Archive { archive, .. } = &self.source
            && graph.composites.iter().any(Composite::has_definitions)
        {
            for entry in archive.entries() {
                if let RunLogEntry::Frame(frame) = entry? {
                    tasks.add_frame(&frame);
                }
            }
        }
        Ok(tasks)
    }

    /// All steps of the run. Fails if there are too many for memory.
    pub fn steps(&self) -> Result<&Steps, Error> {
        match &self.source {
            StepSource::Archive { archive, loaded } => get_or_load(loaded, || {
                let steps = Steps::read(&self.graph, archive.entries(), &mut |_frame| {})?;
                steps.ok_or_else(|| too_large_error(&self.record.run_id))
            }),
            StepSource::Loaded(steps) => Ok(steps),
        }
    }

    /// The tasks that have succeeded or failed, in the order in which they started.
    pub fn tasks(&self) -> Result<&[RecordedTask], Error> {
        get_or_load(&self.tasks, || tasks::read(self)).map(Vec::as_slice)
    }

    pub fn writes(&self) -> Result<&WriteIndex, Error> {
        get_or_load(&self.writes, || writes::read(self))
    }

    pub fn credentials(&self) -> &CredentialPaths {
        self.credentials
            .get_or_init(|| CredentialPaths::of([&self.graph]))
    }

    /// None if the step was not traced.
    pub fn trace(&self, step: &NodeRecord) -> Result<Option<Trace>, Error> {
        match step.metadata.trace {
            Some(blob) => if_available(Trace::load(self.blobs, blob)),
            None => Ok(None),
        }
    }

    /// The trace of a step, if the tracer has observed all of it.
    pub fn complete_trace(&self, step: &NodeRecord) -> Result<Option<Trace>, Error> {
        Ok(self.trace(step)?.filter(Trace::is_complete))
    }

    /// What a step has `put`, relative to its working directory.
    fn artifacts(&self, step: &NodeRecord) -> Result<Vec<Entry>, Error> {
        let artifacts = &step.artifacts;
        if artifacts.is_empty() {
            return Ok(Vec::new());
        }
        let files = if_available(tree::overlay(self.blobs, artifacts, Path::new("")))?;
        Ok(files.unwrap_or_default().into_entries())
    }

    /// The directory of the step at a dot path, relative to the project unless it is absolute.
    pub fn directory_of(&self, path: &str) -> PathBuf {
        let task = self.graph.task_at(path);
        task.map(working_directory).unwrap_or_default()
    }

    /// The project before any step of the run had run.
    pub fn first_snapshot(&self) -> Option<Digest> {
        let replaced = self.record.context.replaced_snapshots.first();
        replaced
            .and_then(|replaced| replaced.snapshot)
            .or(self.last_snapshot())
    }

    pub fn last_snapshot(&self) -> Option<Digest> {
        self.record.context.snapshot()
    }

    /// The project as a step saw it.
    pub fn snapshot_of(&self, step: &NodeRecord) -> Option<Digest> {
        recorded_inputs::snapshot(&self.record, Some(step))
    }

    pub fn snapshots(&self) -> Snapshots<'a> {
        Snapshots {
            blobs: self.blobs,
            loaded: HashMap::new(),
        }
    }
}

/// Loads each snapshot once, since most steps share theirs.
pub struct Snapshots<'a> {
    blobs: &'a dyn BlobSource,
    loaded: HashMap<Digest, Option<Rc<Tree>>>,
}

impl Snapshots<'_> {
    /// None if the run has no snapshot, or was imported without it.
    pub fn get(&mut self, root: Option<Digest>) -> Result<Option<Rc<Tree>>, Error> {
        let Some(root) = root else { return Ok(None) };
        if let Some(known) = self.loaded.get(&root) {
            return Ok(known.clone());
        }
        let tree = if_available(Tree::load_root(self.blobs, root))?.map(Rc::new);
        self.loaded.insert(root, tree.clone());
        Ok(tree)
    }
}

/// `OnceCell::get_or_try_init`, which is not stable yet.
fn get_or_load<T>(
    cell: &OnceCell<T>,
    load: impl FnOnce() -> Result<T, Error>,
) -> Result<&T, Error> {
    if let Some(value) = cell.get() {
        return Ok(value);
    }
    let value = load()?;
    Ok(cell.get_or_init(|| value))
}

fn too_large_error(run: &RunId) -> Error {
    Error::new(Code::Usage, format!("{run} is too large to compare"))
        .with_detail(format!(
            "the limit is {STEPS_IN_MEMORY_MAX} steps, with {} MiB of paths",
            steps::PATHS_BYTES_MAX >> 20
        ))
        .with_help(format!(
            "dagmar show {run} -o json    streams a run of any size"
        ))
}
