//! Retrying an ended run, unchanged or with a changed graph: which steps run again, and what the
//! next generation or a new run imports.

mod changes;
mod ends;
mod plan;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::data::{self, DataFile, is_object};
use dagmar_common::graph::Graph;
use dagmar_common::ids::{Digest, LogIndex, RunId};
use dagmar_common::large;
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::general;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::retry::TransferredSteps;
use dagmar_common::record::segment::{Unreadable, decode_entry, encode_entry};
use dagmar_common::record::{Alike, NodeRecord, NodeStatus, RunLogEntry, spread};

use crate::state::imported::alike_key;
use crate::stored::encode_steps;
pub use changes::{Changes, ExternalChanges, ListEdit, Written};
use ends::Ends;
use summary::Summary;
pub use summary::{TaskAction, TaskPlan};

/// The reason why a run cannot be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryError {
    /// Every step keeps its result.
    NothingToRun,
    NoSuchStep {
        path: String,
    },
    /// A step that must not run twice may have run, and something around it would run again.
    RunsTwice {
        path: Arc<str>,
    },
}

/// Why a cancelled step is not retried automatically.
const MAY_HAVE_RUN: &str = "cancelled while it ran, and must not run twice";

/// The first pass over the run log of an ended run, which finds how its steps ended.
#[derive(Debug)]
pub struct Planner<'a> {
    graph: &'a Graph,
    selection: RetrySelection,
    ends: Ends,
    changes: Option<Changes>,
    /// The run whose results a new run reuses.
    source: Option<RunId>,
}

/// The steps that run again.
#[derive(Debug, Default)]
struct RerunSet {
    /// Steps, composites and items, by dot path. Everything nested in them runs again.
    paths: BTreeSet<Arc<str>>,
    /// The items in which something runs again, by the path of their composite.
    items: BTreeSet<(Arc<str>, u32)>,
    /// By the path of a loop: its first iteration in which something runs again. All later ones run
    /// again as a whole, because each starts with the values of the one before.
    loops: BTreeMap<Arc<str>, u32>,
    /// A composite runs again as a whole, perhaps with another list.
    reopens_composites: bool,
    /// Steps that a changed graph runs again.
    changes: Option<Changes>,
    /// Non-idempotent steps that keep their results although `changes` has them.
    protected: BTreeSet<Arc<str>>,
}

/// A retry plan. It makes the second pass over the run log, and collects what to import.
#[derive(Debug, Default)]
pub struct Plan {
    again: RerunSet,
    /// By path; items that ended alike and keep their results share one record.
    steps: BTreeMap<Arc<str>, Vec<u8>>,
    kept: u64,
    source: Option<RunId>,
    /// The paths that the user selected.
    selection: RetrySelection,
    is_empty: bool,
    summary: Summary,
    /// By the path of the step without numbers of frames, and the name of the file: the newest one.
    files: BTreeMap<(String, Arc<str>), OutputFile>,
    /// The steps that run again, by path without numbers of frames.
    reruns: BTreeSet<String>,
    /// The blobs of kept results, each with its step and the name of the output.
    blobs: BTreeMap<Digest, (Arc<str>, Arc<str>)>,
}

/// An output file of a reused step.
#[derive(Debug)]
struct OutputFile {
    ended: Option<LogIndex>,
    by: Arc<str>,
    file: DataFile,
}

/// Encodes the records of steps that ended in other processes of the same run, for
/// [`Import::steps`](crate::command::Import).
pub fn gathered(nodes: impl Iterator<Item = NodeRecord>) -> Vec<u8> {
    encode_steps(&nodes.map(|node| (node.path.clone(), encode(node))).collect())
}

fn encode(node: NodeRecord) -> Vec<u8> {
    let mut record = Vec::new();
    encode_entry(&RunLogEntry::Node(node), &mut record);
    record
}

impl<'a> Planner<'a> {
    pub fn new(graph: &'a Graph, selection: RetrySelection) -> Self {
        let none = BTreeSet::new();
        let ends = Ends::watching(graph, selection.named().unwrap_or(&none));
        Planner { graph, selection, ends, changes: None, source: None }
    }

    /// Plans the next generation of a run, in which changed steps run besides the selected ones.
    pub fn with_changes(graph: &'a Graph, selection: RetrySelection, changes: Changes) -> Self {
        let mut planner = Planner::new(graph, selection);
        planner.ends.add_non_idempotent(&changes.rewritten_once);
        Planner { changes: Some(changes), ..planner }
    }

    /// Plans a new run that reuses the valid results of `source`.
    pub fn reusing(graph: &'a Graph, source: RunId, changes: Changes) -> Self {
        let mut planner = Planner::new(graph, RetrySelection::AllFailed);
        planner.ends.forget_non_idempotent();
        Planner { changes: Some(changes), source: Some(source), ..planner }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        self.ends.push(entry);
    }

    pub fn finish(self) -> Result<Plan, RetryError> {
        if let Some(path) = self.ends.unseen() {
            return Err(RetryError::NoSuchStep { path });
        }
        let is_removed = |path: &&String| {
            // The path of an item ends with its key.
            let step = changes::enclosing(path)
                .last()
                .filter(|_| path.split('.').count().is_multiple_of(2));
            self.changes.as_ref().is_some_and(|changes| !changes.has(step.unwrap_or(path)))
        };
        if let Some(path) = self.selection.named().into_iter().flatten().find(is_removed) {
            return Err(RetryError::NoSuchStep { path: path.clone() });
        }
        let again = plan::again(self.graph, &self.selection, &self.ends, self.changes.as_ref());
        let is_empty = again.is_none();
        if is_empty && self.changes.is_none() {
            return Err(RetryError::NothingToRun);
        }
        let mut again = RerunSet { changes: self.changes, ..again.unwrap_or_default() };
        again.items = again.paths.iter().flat_map(|path| items_around(path)).collect();
        for path in self.ends.done_once().filter(|path| !self.selection.names(path)) {
            again.protect(path)?;
        }
        let (source, selection) = (self.source, self.selection);
        Ok(Plan { again, source, selection, is_empty, ..Plan::default() })
    }
}

/// The items on the way to a step, each with the path of its composite.
fn items_around(path: &str) -> impl Iterator<Item = (Arc<str>, u32)> {
    let dots = path.match_indices('.').map(|(at, _)| at);
    dots.filter_map(|at| {
        let item = path[at + 1..].split('.').next()?;
        Some((path[..at].into(), item.parse().ok()?))
    })
}

impl RerunSet {
    /// Keeps the result of a non-idempotent step. This is impossible if the frame around it starts
    /// from scratch, because the step may then stand for another item.
    fn protect(&mut self, path: &Arc<str>) -> Result<(), RetryError> {
        let is_removed = self.changes.as_ref().is_some_and(|changes| {
            !changes.has(path) && !changes.rewritten_once.contains(&general(path))
        });
        if is_removed || !self.contains(path) {
            return Ok(());
        }
        let is_in_changed_frame = |changes: &Changes| changes.is_in_changed_frame(path);
        if self.follows_selection(path) || self.changes.as_ref().is_some_and(is_in_changed_frame) {
            return Err(RetryError::RunsTwice { path: path.clone() });
        }
        self.protected.insert(path.clone());
        Ok(())
    }

    /// Whether something runs again in items that ended alike.
    fn is_in(&self, alike: &Alike) -> bool {
        let key = |item| (alike.composite.clone(), item);
        let mut items = self.items.range(key(alike.first)..key(alike.first + alike.count));
        items.next().is_some()
            || self.loops.contains_key(&alike.composite)
            || self.contains(&alike.composite)
            || self.changes.as_ref().is_some_and(|it| it.is_partly_changed(&alike.composite))
    }

    /// Whether the step, or something around it, runs again.
    fn contains(&self, path: &str) -> bool {
        let is_changed =
            |changes: &Changes| changes.contains(path) && !self.protected.contains(path);
        self.follows_selection(path) || self.changes.as_ref().is_some_and(is_changed)
    }

    fn follows_selection(&self, path: &str) -> bool {
        let dots = path.match_indices('.').map(|(at, _)| at);
        dots.chain([path.len()]).any(|end| {
            let path = &path[..end];
            self.paths.contains(path) || self.is_later_iteration(path)
        })
    }

    fn is_later_iteration(&self, path: &str) -> bool {
        let Some((around, key)) = path.rsplit_once('.') else { return false };
        let first = self.loops.get(around);
        first.is_some_and(|first| key.parse().is_ok_and(|iteration: u32| iteration > *first))
    }
}

impl Plan {
    pub fn push(&mut self, entry: RunLogEntry) -> Result<(), Unreadable> {
        let entry = match entry {
            RunLogEntry::Alike(alike) if self.keeps_all(&alike) => return self.import_alike(alike),
            entry => entry,
        };
        spread(entry, &mut |entry| match entry {
            RunLogEntry::Node(node) => {
                self.summary.push(&node, &self.again, self.selection.names(&node.path));
                self.import(node)
            }
            RunLogEntry::Frame(_) | RunLogEntry::Alike(_) => Ok(()),
        })
    }

    /// Whether all the items succeeded without outputs and are not retried.
    fn keeps_all(&self, alike: &Alike) -> bool {
        let is_plain =
            |node: &NodeRecord| node.status == NodeStatus::Succeeded && node.outputs.is_empty();
        self.source.is_none() && alike.nodes.iter().all(is_plain) && !self.again.is_in(alike)
    }

    fn import_alike(&mut self, mut alike: Alike) -> Result<(), Unreadable> {
        let ran = alike.nodes.iter().filter(|node| !node.attempts.is_empty()).count();
        self.kept += ran as u64 * u64::from(alike.count);
        for node in &alike.nodes {
            let path = format!("{}.{}.{}", alike.composite, alike.first, node.path);
            self.summary.push_kept(&path, alike.count.into());
        }
        // The list of the map has them.
        alike.labels.clear();
        let (key, mut record) = (alike_key(&alike.composite, alike.first), Vec::new());
        encode_entry(&RunLogEntry::Alike(alike), &mut record);
        self.steps.insert(key.into(), record);
        Ok(())
    }

    /// Takes the run log of an earlier generation, newest first: the attempts of items and branches
    /// that later generations did not have.
    pub fn push_earlier(&mut self, entry: RunLogEntry) -> Result<(), Unreadable> {
        spread(entry, &mut |entry| match entry {
            RunLogEntry::Node(node) if node.path.contains('.') => {
                let is_lost =
                    self.again.contains(&node.path) && !self.steps.contains_key(&node.path);
                if is_lost { self.import(node) } else { Ok(()) }
            }
            RunLogEntry::Node(_) | RunLogEntry::Frame(_) | RunLogEntry::Alike(_) => Ok(()),
        })
    }

    /// Whether the next generation may have items that the newest one did not have.
    pub fn reopens_composites(&self) -> bool {
        self.again.reopens_composites || !self.again.loops.is_empty()
    }

    /// Keeps the result of a step that does not run again, and the attempts of every step. Skipped
    /// steps are evaluated again, as are stubs and composites, which have no attempts.
    fn import(&mut self, mut node: NodeRecord) -> Result<(), Unreadable> {
        let runs_again = self.again.contains(&node.path);
        if self.again.changes.as_ref().is_some_and(|changes| !changes.has(&node.path)) {
            return Ok(());
        }
        if runs_again {
            self.reruns.insert(general(&node.path));
        } else if node.status == NodeStatus::Succeeded {
            self.record_files(&node);
        }
        if node.status == NodeStatus::Cancelled && !node.attempts.is_empty() && !runs_again {
            node.status = NodeStatus::Failed;
            node.reason = MAY_HAVE_RUN.into();
        }
        let has_result = matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed);
        let is_reused = has_result && !runs_again;
        let is_cache_hit =
            node.outputs.iter().any(|(name, _)| OutputKind::CacheStatus.matches(name));
        if node.attempts.is_empty()
            && !(is_reused && (node.status == NodeStatus::Failed || is_cache_hit))
        {
            return Ok(());
        }
        self.kept += u64::from(is_reused && node.status == NodeStatus::Succeeded);
        for (name, value) in node.outputs.iter().filter(|_| is_reused) {
            let blobs = large::blobs_of(name, value).into_iter();
            self.blobs.extend(blobs.map(|blob| (blob, (node.path.clone(), name.clone()))));
        }
        if !is_reused {
            node.status = NodeStatus::Waiting;
            node.reason = Arc::default();
            node.approval = None;
            node.outputs.clear();
            node.exported.clear();
        }
        if let Some(source) = &self.source {
            if !is_reused {
                return Ok(());
            }
            node.attempts.clear();
            node.outputs.retain(|(name, _)| !OutputKind::CacheStatus.matches(name));
            node.outputs.push(data::taken_from(source, &node.path));
            node.outputs.sort_by(|a, b| a.0.cmp(&b.0));
        }
        self.steps.insert(node.path.clone(), encode(node));
        Ok(())
    }

    fn record_files(&mut self, node: &NodeRecord) {
        let files = node.outputs.iter().filter_map(|(name, value)| DataFile::read(name, value));
        for file in files.filter(|file| file.is_stored && !is_object(&file.path)) {
            let key = (general(&node.path), file.path.clone());
            let is_newest = self.files.get(&key).is_none_or(|known| known.ended <= node.ended);
            if is_newest {
                let (ended, by) = (node.ended, node.path.clone());
                self.files.insert(key, OutputFile { ended, by, file });
            }
        }
    }

    /// The steps that run again, by path without numbers of frames.
    pub fn reruns(&self) -> &BTreeSet<String> {
        &self.reruns
    }

    /// All tasks of a changed graph, in order of declaration: whether they run, and why.
    pub fn tasks(&self) -> impl Iterator<Item = TaskPlan> {
        self.again
            .changes
            .iter()
            .flat_map(|changes| changes.tasks.iter().map(|path| self.summary.task(path, changes)))
    }

    /// Whether no step would run.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// The output files of reused steps, each with its step's path. Later ones replace earlier
    /// ones.
    pub fn files(&self) -> Vec<(&str, &DataFile)> {
        let mut files: Vec<_> = self.files.values().collect();
        files.sort_by_key(|one| one.ended);
        files.into_iter().map(|one| (&*one.by, &one.file)).collect()
    }

    /// The blobs that kept results name, each with the path of the step and the name of the output.
    pub fn blobs(&self) -> impl Iterator<Item = (Digest, &str, &str)> {
        self.blobs.iter().map(|(blob, (path, name))| (*blob, &**path, &**name))
    }

    /// The number of succeeded steps that keep their results, of those read so far.
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// The records to import, by path.
    pub(crate) fn records(self) -> BTreeMap<Arc<str>, Vec<u8>> {
        self.steps
    }

    /// Encodes the steps for [`Import::steps`](crate::command::Import).
    pub fn steps(&self) -> Vec<u8> {
        encode_steps(&self.steps)
    }

    /// The records of all steps, also of items that share one.
    fn nodes(&self) -> Result<Vec<NodeRecord>, Unreadable> {
        let mut nodes = Vec::new();
        for record in self.steps.values() {
            match decode_entry(record)?.0 {
                RunLogEntry::Node(node) => nodes.push(node),
                RunLogEntry::Alike(alike) => {
                    let all = alike.spread().flat_map(|(_, nodes)| nodes);
                    nodes.extend(all.filter(|node| !node.attempts.is_empty()));
                }
                RunLogEntry::Frame(_) => {}
            }
        }
        Ok(nodes)
    }

    /// The same steps for another coordinator, which has none of their logs.
    pub fn transferred(&self, generation: u32) -> Result<TransferredSteps, Unreadable> {
        let mut steps = self.nodes()?;
        let attempts = steps.iter_mut().flat_map(|node| &mut node.attempts);
        attempts.for_each(|attempt| attempt.log = None);
        Ok(TransferredSteps { generation, steps })
    }
}
