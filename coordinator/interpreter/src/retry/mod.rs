//! Retrying an ended run, unchanged or with a changed graph: which steps run again, and what the
//! next generation or a new run imports.
//!
//! The run log is streamed twice. `RetryPlanner` first learns how the steps ended and decides what
//! runs again; `RetryPlan` then collects the records to import.

mod added_frames;
mod advice;
mod changes;
mod discard;
mod import;
mod marks;
mod outcomes;
mod owner_edges;
mod plan;
mod reason;
mod rerun_set;
mod summary;
mod unsynced;

use std::sync::Arc;

pub use advice::Advice;
use advice::Adviser;
pub use changes::{ExternalChanges, GraphChanges, ListEdit, OutputNames, UsedValues};
use dagmar_run_log::archive_format::{ArchiveDecodeError, decode_entry};
use dagmar_run_log::retry::{RetrySelection, TransferredSteps};
use dagmar_run_log::{FrameRecord, NodeRecord, NodeStatus, RepeatedFrames, RunLogEntry, unfold};
use dagmar_types::artifact::Artifact;
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::TreeRef;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Digest, RunId, SectionNo};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::value::Value;
use dagmar_types::{data, encoding, large_value};
pub use marks::{AdoptedSteps, AdoptionError};
use outcomes::{NonIdempotentSteps, StepOutcomes, has_started};
pub use reason::PlanReason;
use rerun_set::RerunSet;
use summary::PlanSummary;
pub use summary::{TaskAction, TaskPlan};
pub use unsynced::{KeptResults, UnsyncedResults};

use crate::state::imported::{added_frame_key, encode_steps, range_key};

/// The reason why a run cannot be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryError {
    /// Every step keeps its result.
    NothingToRun,
    CannotAdopt(AdoptionError),
    NoSuchStep {
        path: String,
    },
    /// A step that must not run twice may have run, and something around it would run again.
    NotIdempotent {
        path: Arc<str>,
        advice: Advice,
    },
    /// A function would replay calls that it may have undone while it unwound.
    Unwound {
        function: String,
        advice: Advice,
    },
}

/// Which recorded calls a dynamic function gets back if it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallReuse {
    /// Those that do not follow a successful call that runs again. If the function has made calls
    /// while it unwound, the retry is refused.
    ValidOrRefuse,
    /// The same, where nobody can be asked. A function that has unwound makes all calls again.
    ValidOrRestart,
    /// All that do not run again for a reason of their own, as `--keep-successful` asks.
    Successful,
    /// The function starts afresh, because the one that has called it does.
    OnlyNonIdempotent,
}

/// Why a step without a result is not retried automatically.
pub const MAY_HAVE_RUN: &str = "may have run, and must not run twice";

/// The first pass over the run log of an ended run, which finds how its steps ended.
#[derive(Debug)]
pub struct RetryPlanner<'a> {
    graph: &'a Graph,
    selection: RetrySelection,
    marks: AdoptedSteps,
    outcomes: StepOutcomes,
    changes: Option<GraphChanges>,
    /// The run whose results a new run reuses.
    source: Option<RunId>,
    /// The frame within which steps may run again. Usually that is the whole run.
    section: SectionNo,
    /// The number of that frame in each enclosing composite.
    indices: Vec<u32>,
    call_reuse: CallReuse,
}

/// A retry plan. It makes the second pass over the run log, and collects what to import.
#[derive(Debug, Default)]
pub struct RetryPlan {
    non_idempotent: NonIdempotentSteps,
    rerun: RerunSet,
    /// The encoded records to import, by path. Items that ended identically and keep their results
    /// share one record.
    steps: SortedMap<Arc<str>, Vec<u8>>,
    /// The calls and streamed items around the current entry of the run log, outermost first.
    added_frames: Vec<FrameRecord>,
    marks: AdoptedSteps,
    reused_count: u64,
    source: Option<RunId>,
    /// The paths that the user selected.
    selection: RetrySelection,
    is_empty: bool,
    summary: PlanSummary,
    stored_results: Vec<StoredResult>,
    traces: Vec<Digest>,
    frame_values: Vec<Value>,
    /// The keys of the imported calls, by the path of their section.
    call_keys: SortedMap<String, SortedSet<Digest>>,
    outdated: Option<OutdatedStep>,
}

/// A successful step with `idempotent: false` whose result is no longer valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutdatedStep {
    pub path: Arc<str>,
    pub reasons: Vec<PlanReason>,
    /// The upstream step that has changed, and how, if the step itself has not.
    pub root_cause: Option<(String, Vec<PlanReason>)>,
    pub advice: Advice,
}

/// A result of a step that refers to the catalog.
#[derive(Debug)]
pub struct StoredResult {
    pub step: Arc<str>,
    pub content: StoredContent,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub enum StoredContent {
    Output(Arc<str>, Value),
    Artifact(Artifact),
    ScratchFiles(TreeRef),
}

impl StoredResult {
    pub fn of_step(node: &NodeRecord) -> impl Iterator<Item = StoredResult> {
        let mut contents = Vec::new();
        for (name, value) in &node.outputs {
            let has_data = data::references_in(value).next().is_some();
            if has_data || large_value::has_references(value) {
                contents.push(StoredContent::Output(name.clone(), value.clone()));
            }
        }
        contents.extend(node.artifacts.iter().cloned().map(StoredContent::Artifact));
        contents.extend(
            node.metadata
                .kept_scratch_files()
                .map(StoredContent::ScratchFiles),
        );
        contents.into_iter().map(|content| StoredResult {
            step: node.path.clone(),
            content,
        })
    }
}

/// Encodes the records of steps that ended in other processes of the same run, for
/// `ImportRun::steps`.
pub fn encode_step_records(nodes: impl Iterator<Item = NodeRecord>) -> Vec<u8> {
    encode_import(nodes, Vec::new())
}

/// Like [`encode_step_records`], with the records of calls and streamed items.
pub fn encode_import(
    nodes: impl Iterator<Item = NodeRecord>,
    added_frames: Vec<FrameRecord>,
) -> Vec<u8> {
    let mut records = SortedMap::new();
    for frame in added_frames {
        records.insert(added_frame_key(&frame), encode_frame(frame));
    }
    for node in nodes {
        records.insert(node.path.clone(), encode(node));
    }
    encode_steps(&records)
}

/// The records of an import. `apply` refuses what cannot be decoded.
pub fn decode_import(bytes: &[u8]) -> impl Iterator<Item = RunLogEntry> {
    let steps: Vec<(&str, &[u8])> = encoding::decode(bytes).unwrap_or_default();
    steps
        .into_iter()
        .filter_map(|(_, record)| decode_entry(record).ok())
        .map(|(entry, _)| entry)
}

/// The steps of an import that have records of their own.
pub fn decode_step_records(bytes: &[u8]) -> Vec<NodeRecord> {
    let mut nodes = Vec::new();
    for entry in decode_import(bytes) {
        if let RunLogEntry::Node(node) = entry {
            nodes.push(node);
        }
    }
    nodes
}

/// The record of a step that runs again, and keeps only its attempts.
fn without_result(node: NodeRecord) -> NodeRecord {
    NodeRecord {
        status: NodeStatus::Waiting,
        reason: Arc::default(),
        approval: None,
        outputs: Vec::new(),
        exported: Vec::new(),
        artifacts: Vec::new(),
        metadata: StepMetadata::default(),
        ..node
    }
}

fn encode(node: NodeRecord) -> Vec<u8> {
    encoding::encode(&RunLogEntry::Node(node))
}

fn encode_frame(frame: FrameRecord) -> Vec<u8> {
    // The label can be derived from the item or the arguments.
    let frame = FrameRecord {
        label: Arc::default(),
        ..frame
    };
    encoding::encode(&RunLogEntry::Frame(frame))
}

impl<'a> RetryPlanner<'a> {
    pub fn new(graph: &'a Graph, selection: RetrySelection) -> Self {
        let none = SortedSet::new();
        let outcomes = StepOutcomes::new(graph, selection.named().unwrap_or(&none));
        RetryPlanner {
            graph,
            selection,
            marks: AdoptedSteps::default(),
            outcomes,
            changes: None,
            source: None,
            section: SectionNo(0),
            indices: Vec::new(),
            call_reuse: CallReuse::ValidOrRefuse,
        }
    }

    pub fn reusing_calls(self, call_reuse: CallReuse) -> Self {
        RetryPlanner { call_reuse, ..self }
    }

    /// Plans only one frame, for a call that its function makes again.
    pub fn within(self, section: SectionNo, indices: Vec<u32>) -> Self {
        RetryPlanner {
            section,
            indices,
            ..self
        }
    }

    /// Plans the next generation of a run, in which changed steps run besides the selected ones.
    pub fn with_changes(
        graph: &'a Graph,
        selection: RetrySelection,
        changes: GraphChanges,
    ) -> Self {
        let mut planner = RetryPlanner::new(graph, selection);
        planner
            .outcomes
            .add_non_idempotent(&changes.regenerated_non_idempotent);
        for path in &changes.continued {
            planner.outcomes.list_frames_along(path);
        }
        for path in changes.instances.keys() {
            planner.outcomes.list_frames_along(path);
        }
        RetryPlanner {
            changes: Some(changes),
            ..planner
        }
    }

    /// Plans a new run that reuses the valid results of `source`.
    pub fn reusing(graph: &'a Graph, source: RunId, changes: GraphChanges) -> Self {
        let mut planner = RetryPlanner::with_changes(graph, RetrySelection::AllFailed, changes);
        planner.outcomes.clear_non_idempotent();
        RetryPlanner {
            source: Some(source),
            call_reuse: CallReuse::ValidOrRestart,
            ..planner
        }
    }

    /// Imports these steps as succeeded, and runs their dependents.
    pub fn marking(mut self, marks: AdoptedSteps) -> Self {
        for path in marks.paths() {
            self.outcomes.look_for(path);
        }
        RetryPlanner { marks, ..self }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        self.outcomes.push(entry);
    }

    pub fn finish(self) -> Result<RetryPlan, RetryError> {
        if let Some(path) = self.outcomes.unmatched() {
            return Err(RetryError::NoSuchStep { path });
        }
        if let Some(path) = self.removed_step() {
            return Err(RetryError::NoSuchStep { path: path.clone() });
        }

        let rerun = self.rerun_set();
        let is_empty = rerun.is_none();
        // A call that was cancelled between two steps repeats neither, but still has to continue.
        let is_whole_run = self.indices.is_empty();
        if is_empty && is_whole_run && self.changes.is_none() {
            return Err(RetryError::NothingToRun);
        }

        let mut rerun = RerunSet {
            changes: self.changes,
            ..rerun.unwrap_or_default()
        };
        rerun.items = rerun
            .paths
            .iter()
            .flat_map(|path| enclosing_items(path))
            .collect();
        for path in self.marks.paths() {
            rerun
                .check_mark(path, &self.outcomes)
                .map_err(RetryError::CannotAdopt)?;
        }

        let advise = |rerun: &RerunSet, answer: &str| {
            let adviser = Adviser {
                rerun,
                outcomes: &self.outcomes,
                selection: &self.selection,
                marks: &self.marks,
            };
            adviser.advise(answer)
        };
        if let Err(section) = rerun.check_unwound_functions(&self.outcomes) {
            return Err(RetryError::Unwound {
                function: rerun.unwound_functions[&section].clone(),
                advice: advise(&rerun, &section),
            });
        }

        // A step with `idempotent: false` that may have run is repeated only if the user names it.
        for path in self.outcomes.executed_non_idempotent() {
            let is_chosen = self.selection.covers(path) || self.marks.contains(path);
            if !is_chosen && !rerun.protect(path) {
                let outermost = path.split('.').next().unwrap_or(path);
                return Err(RetryError::NotIdempotent {
                    path: path.clone(),
                    advice: advise(&rerun, outermost),
                });
            }
        }

        let outdated =
            rerun.first_outdated(self.graph, &self.outcomes, |path| advise(&rerun, path));
        Ok(RetryPlan {
            rerun,
            source: self.source,
            selection: self.selection,
            marks: self.marks,
            is_empty,
            non_idempotent: self.outcomes.non_idempotent,
            outdated,
            ..RetryPlan::default()
        })
    }

    /// The first selected path whose step the changed graph no longer has.
    fn removed_step(&self) -> Option<&String> {
        let changes = self.changes.as_ref()?;
        let named = self.selection.named()?;
        named.iter().find(|path| !changes.has_step(step_of(path)))
    }
}

/// The path of a step, or for the path of an item, that of its composite.
fn step_of(path: &str) -> &str {
    // The path of an item ends with its key.
    let is_item = path.split('.').count().is_multiple_of(2);
    if !is_item {
        return path;
    }
    changes::enclosing(path).last().unwrap_or(path)
}

/// The items on the way to a step, each with the path of its composite.
fn enclosing_items(path: &str) -> impl Iterator<Item = (Arc<str>, u32)> {
    let dots = path.match_indices('.').map(|(at, _)| at);
    dots.filter_map(|at| {
        let item = path[at + 1..].split('.').next()?;
        Some((path[..at].into(), item.parse().ok()?))
    })
}

impl RetryPlan {
    pub fn push(&mut self, entry: RunLogEntry) -> Result<(), ArchiveDecodeError> {
        let entry = match entry {
            RunLogEntry::Repeated(repeated) if self.reuses_all(&repeated) => {
                return self.import_range(repeated);
            }
            entry => entry,
        };
        self.track_added_frames(&entry);
        unfold(entry, &mut |entry| match entry {
            RunLogEntry::Node(node) if self.marks.contains(&node.path) => {
                self.summary.push_marked(&node.path);
                self.steps
                    .insert(node.path.clone(), encode(self.marks.apply(node)));
                Ok(())
            }
            RunLogEntry::Node(node) => {
                if !self.added_frames.iter().any(FrameRecord::is_dropped) {
                    self.summary
                        .push(&node, &self.rerun, self.selection.covers(&node.path));
                }
                self.import(node)
            }
            RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => Ok(()),
        })
    }

    /// Whether all the items succeeded without outputs and are not retried.
    fn reuses_all(&self, repeated: &RepeatedFrames) -> bool {
        self.source.is_none()
            && repeated.nodes.iter().all(|node| {
                node.status == NodeStatus::Succeeded
                    && node.outputs.is_empty()
                    && node.artifacts.is_empty()
                    && node.metadata.is_empty()
            })
            && !self.rerun.intersects(repeated)
    }

    fn import_range(&mut self, mut repeated: RepeatedFrames) -> Result<(), ArchiveDecodeError> {
        let ran = repeated
            .nodes
            .iter()
            .filter(|node| !node.attempts.is_empty())
            .count();
        self.reused_count += ran as u64 * u64::from(repeated.count);
        for node in &repeated.nodes {
            let path = format!(
                "{}.{}.{}",
                repeated.composite, repeated.first_index, node.path
            );
            self.summary.push_reused(&path, repeated.count.into());
        }

        // The labels can be derived from the map's list.
        repeated.labels.clear();
        let key = range_key(&repeated.composite, repeated.first_index);
        let record = encoding::encode(&RunLogEntry::Repeated(repeated));
        self.steps.insert(key.into(), record);
        Ok(())
    }

    /// Takes an entry from the run log of an earlier generation, to import the attempts of items
    /// and branches that later generations did not have. The first record for a path wins, so the
    /// caller must pass the generations from newest to oldest.
    pub fn push_earlier(&mut self, entry: RunLogEntry) -> Result<(), ArchiveDecodeError> {
        self.track_earlier_added_frames(&entry);
        unfold(entry, &mut |entry| match entry {
            // Only nested steps can be missing from a generation.
            RunLogEntry::Node(node) if node.path.contains('.') => {
                // A step that runs again needs its attempts, so that their numbering continues. A
                // non-idempotent step needs its result, so that it does not run twice: a later
                // generation can lack that result if it was abandoned at the state limit.
                let is_needed =
                    self.rerun.contains(&node.path) || self.non_idempotent.has_executed(&node);
                let is_missing = is_needed && !self.steps.contains_key(&node.path);
                if is_missing {
                    return self.import(node);
                }
                // Nothing has checked this result against the changes since its generation.
                if !self.added_frames.is_empty() && !self.steps.contains_key(&node.path) {
                    self.import_attempts(node);
                }
                Ok(())
            }
            RunLogEntry::Node(_) | RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => Ok(()),
        })
    }

    /// Whether the next generation may have items that the newest one did not have.
    pub fn reopens_composites(&self) -> bool {
        self.rerun.reopens_composites
            || !self.rerun.loops.is_empty()
            || (self.rerun.continues_composites && !self.non_idempotent.is_empty())
    }

    /// Keeps the result of a step that does not run again, and the attempts of every step. Skipped
    /// steps are evaluated again, as are stubs and composites, which have no attempts.
    fn import(&mut self, mut node: NodeRecord) -> Result<(), ArchiveDecodeError> {
        let runs_again = self.rerun.contains(&node.path);
        if let Some(changes) = &self.rerun.changes
            && !changes.has_step(&node.path)
        {
            return Ok(());
        }

        // A cancelled call or item runs again if it is ever added again, whatever was selected.
        if node.status == NodeStatus::Cancelled
            && !self.added_frames.is_empty()
            && !self.non_idempotent.has_executed(&node)
        {
            self.import_attempts(node);
            return Ok(());
        }

        // A step that was cancelled, or skipped after it had run, is left out of the retry if it must
        // not run twice. Without a result it would start again nevertheless, so import it as failed.
        let may_have_run = match node.status {
            NodeStatus::Cancelled => has_started(&node),
            NodeStatus::Skipped => self.non_idempotent.has_executed(&node),
            _ => false,
        };
        if may_have_run && !runs_again {
            node.status = NodeStatus::Failed;
            node.reason = MAY_HAVE_RUN.into();
        }
        let has_result = matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed);
        if has_result && !runs_again {
            self.import_result(node);
        } else if self.source.is_some() {
            self.import_trace(node);
        } else {
            self.import_attempts(node);
        }
        Ok(())
    }

    /// Imports a step that has succeeded or failed, and does not run again.
    fn import_result(&mut self, mut node: NodeRecord) {
        if !self.has_own_result(&node) {
            return;
        }

        self.reused_count += u64::from(node.status == NodeStatus::Succeeded);
        self.stored_results.extend(StoredResult::of_step(&node));
        self.traces.extend(node.metadata.trace);
        // The steps that a race has affected run again, and then find their own races.
        if !node.metadata.races.is_empty() {
            node.metadata.races.clear();
        }

        // A new run inherits no attempts. It sees a reused result as a cache hit from `source`.
        if let Some(source) = &self.source {
            node.attempts.clear();
            let from = format_step_reference(source, &node.path);
            node.metadata.cache = Some(Box::new(CacheStatus::hit(from)));
            node.metadata.replay = None;
        }
        self.steps.insert(node.path.clone(), encode(node));
    }

    /// Whether the result of a step has to be imported, rather than evaluated again like that of a
    /// successful stub or composite.
    fn has_own_result(&self, node: &NodeRecord) -> bool {
        if !node.attempts.is_empty()
            || node.status == NodeStatus::Failed
            || node.metadata.cache.is_some()
        {
            return true;
        }

        // Approvals, waits, child runs and marks hold only for the run in which they happened.
        let is_same_run = self.source.is_none();
        is_same_run && (node.has_result_without_attempt() || node.metadata.adoption.is_some())
    }

    /// Lets a new run keep a traced result after all, if the steps before it run again and leave its
    /// inputs as they were. Only the worker can tell that.
    fn import_trace(&mut self, node: NodeRecord) {
        let changes = self.rerun.changes.as_ref();
        if let Some(trace) = node.metadata.trace
            && node.status == NodeStatus::Succeeded
            && changes.is_some_and(|changes| changes.own_reasons(&node.path).is_empty())
        {
            let mut node = without_result(node);
            node.attempts.clear();
            node.metadata.trace = Some(trace);
            self.steps.insert(node.path.clone(), encode(node));
        }
    }

    /// Imports only the attempts of a step, so that their numbering continues in the same run.
    fn import_attempts(&mut self, node: NodeRecord) {
        let is_new_run = self.source.is_some();
        if is_new_run || node.attempts.is_empty() {
            return;
        }

        let node = without_result(node);
        self.steps.insert(node.path.clone(), encode(node));
    }

    /// Whether the step at a dot path loses its result: it runs again, or was removed.
    pub fn discards(&self, path: &str) -> bool {
        self.rerun.contains(path)
    }

    /// Whether the step at a dot path must not continue the work of its earlier attempts.
    pub fn starts_from_scratch(&self, path: &str) -> bool {
        let rerun = &self.rerun;
        let changes = rerun.changes.as_ref();
        rerun.is_restarted_by(&rerun.from_scratch, path)
            || changes.is_some_and(|changes| changes.is_removed_or_follows_change(path))
    }

    /// The first step that keeps an invalid result, because it must not run twice.
    pub fn outdated_step(&self) -> Option<&OutdatedStep> {
        self.outdated.as_ref()
    }

    /// All tasks of a changed graph, in order of declaration: whether they run, and why.
    pub fn tasks(&self) -> impl Iterator<Item = TaskPlan> {
        self.rerun.changes.iter().flat_map(|changes| {
            changes
                .tasks
                .iter()
                .map(|path| self.summary.task_plan(path, changes))
        })
    }

    /// Whether no step would run.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// The traces of reused steps.
    pub fn traces(&self) -> &[Digest] {
        &self.traces
    }

    /// The arguments of the imported calls, and the imported items of streams.
    pub fn frame_values(&self) -> &[Value] {
        &self.frame_values
    }

    /// The reused results that refer to the catalog.
    pub fn stored_results(&self) -> &[StoredResult] {
        &self.stored_results
    }

    /// The number of succeeded steps that keep their results, of those read so far.
    pub fn reused_count(&self) -> u64 {
        self.reused_count
    }

    /// The records to import, by path.
    pub fn into_records(self) -> SortedMap<Arc<str>, Vec<u8>> {
        self.steps
    }

    /// Encodes the steps for `ImportRun::steps`.
    pub fn encode_steps(&self) -> Vec<u8> {
        encode_steps(&self.steps)
    }

    /// The same steps for another coordinator, which has none of their logs.
    pub fn to_transferred_steps(
        &self,
        generation: u32,
    ) -> Result<TransferredSteps, ArchiveDecodeError> {
        let mut nodes = Vec::new();
        let mut frames = Vec::new();
        for record in self.steps.values() {
            match decode_entry(record)?.0 {
                RunLogEntry::Node(node) => nodes.push(node),
                RunLogEntry::Repeated(repeated) => {
                    let expanded = repeated.unfold().flat_map(|(_, nodes)| nodes);
                    nodes.extend(expanded.filter(|node| !node.attempts.is_empty()));
                }
                RunLogEntry::Frame(frame) => frames.push(frame),
            }
        }

        // The logs stay in this directory.
        for attempt in nodes.iter_mut().flat_map(|node| &mut node.attempts) {
            for log in attempt.logs_mut() {
                *log = None;
            }
        }
        Ok(TransferredSteps {
            generation,
            steps: nodes,
            added_frames: frames,
        })
    }
}
