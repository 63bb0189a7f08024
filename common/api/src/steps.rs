//! Traversal of the steps in a run log.
//!
//! A run log is a stream of steps and frames (the items of a map, for example). Equal frames are
//! stored as one `Repeated` entry; `for_each_step` and `find_step` expand them.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_run_log::{AddedFrame, FrameRecord, NodeRecord, RunLogEntry, RunRecord, unfold};
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, NodeKind, Task};
use dagmar_types::ids::Digest;
use dagmar_types::step_path::wildcard_path;

use crate::{RunLog, RunLogEntries, no_such_step};

/// A run for one pass over its entries, which come from a run log or directly from the state.
pub struct RunScan<'a> {
    pub graph: &'a Graph,
    pub record: &'a RunRecord,
    pub entries: &'a mut dyn Iterator<Item = Result<RunLogEntry, Error>>,
}

pub fn scan<T>(
    mut run_log: RunLog,
    read: impl FnOnce(RunScan<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let graph = run_log.decode_graph()?;
    read(RunScan {
        graph: &graph,
        record: &run_log.record,
        entries: &mut run_log.entries,
    })
}

/// Visits every step, including each step of frames that are stored folded.
pub fn for_each_step(
    entries: RunLogEntries,
    mut visit: impl FnMut(NodeRecord) -> Result<(), Error>,
) -> Result<(), Error> {
    for entry in entries {
        unfold(entry?, &mut |entry| match entry {
            RunLogEntry::Node(step) => visit(step),
            RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => Ok(()),
        })?;
    }
    Ok(())
}

/// The step at a dot path.
pub fn find_step(run_log: RunLog, path: &str) -> Result<NodeRecord, Error> {
    for entry in run_log.entries {
        // `Err` is not a failure here: it is the only way to stop `unfold` early.
        let stop_at_step = &mut |entry| match entry {
            RunLogEntry::Node(step) if *step.path == *path => Err(Box::new(step)),
            _ => Ok(()),
        };
        if let Err(step) = unfold(entry?, stop_at_step) {
            return Ok(*step);
        }
    }
    Err(no_such_step(&run_log.record.run_id, path))
}

/// [`Graph::task_at`] for all steps of a run, without searching the graph for each.
pub struct TaskIndex<'g> {
    graph: &'g Graph,
    /// The tasks by their paths with `*` for each index, such as `each.*.fit`. Branches named `1`
    /// and `2` get the same pattern. Its entry is then None, and `get` searches the graph.
    by_pattern: HashMap<String, Option<&'g Task>>,
    /// The definition that each call has run, by the path of the call.
    definitions: HashMap<Arc<str>, Digest>,
}

impl<'g> TaskIndex<'g> {
    pub fn new(graph: &'g Graph) -> Self {
        let mut by_pattern = HashMap::new();
        for (path, task) in graph.steps() {
            by_pattern
                .entry(wildcard_path(&path))
                .and_modify(|task| *task = None)
                .or_insert(Some(task));
        }
        TaskIndex {
            graph,
            by_pattern,
            definitions: HashMap::new(),
        }
    }

    /// Two calls can run different tasks of the same name. Their records tell them apart.
    pub fn add_frame(&mut self, frame: &FrameRecord) {
        if let Some(call) = frame.added.as_deref().and_then(AddedFrame::call) {
            self.definitions.insert(frame.path.clone(), call.definition);
        }
    }

    pub fn get(&self, path: &str) -> Option<&'g Task> {
        self.by_pattern
            .get(&wildcard_path(path))?
            .or_else(|| self.find_by_definitions(path))
            .or_else(|| self.graph.task_at(path))
    }

    fn find_by_definitions(&self, path: &str) -> Option<&'g Task> {
        let parts: Vec<&str> = path.split('.').collect();
        let mut section = self.graph.root();
        // Names of steps alternate with keys of frames.
        for index in (0..parts.len()).step_by(2) {
            let composite = match section.kind(section.find(parts[index])?) {
                NodeKind::Task(task) => return Some(self.graph.task(task)),
                NodeKind::Composite(composite) => self.graph.composite(composite),
                _ => return None,
            };
            let key = parts.get(index + 1)?;
            let frame = parts[..=index + 1].join(".");
            let body = match self.definitions.get(&*frame) {
                Some(definition) => composite.definition(*definition)?,
                None => composite.frames_with_key(key).pop().map(|(_, body)| body)?,
            };
            section = self.graph.section(body);
        }
        None
    }
}
