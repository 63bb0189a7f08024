//! How the steps of an archived run ended, as far as a retry needs to know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::Graph;
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::record::compare::general;
use dagmar_common::record::{AttemptStatus, NodeRecord, NodeStatus, RunLogEntry};

/// The end of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum End {
    #[default]
    Succeeded,
    Failed,
    /// Failed because the task may have run, and must not run twice.
    Unknown,
    Skipped,
    /// Cancelled before it ran.
    Cancelled,
    /// Cancelled while it ran, or after that.
    Stopped,
}

/// Steps that did not succeed; succeeded items of a large map cost nothing.
#[derive(Debug, Default)]
pub(super) struct Ends {
    steps: BTreeMap<Arc<str>, End>,
    /// By the path of a composite: the keys of frames to look into.
    frames: BTreeMap<String, BTreeSet<Box<str>>>,
    /// Selected paths that have not appeared yet.
    unseen: BTreeSet<String>,
    /// The steps that must not run twice, by path with `*` for the numbers of frames.
    once: BTreeSet<String>,
    /// The paths at which these may have run.
    done_once: BTreeSet<Arc<str>>,
}

impl Ends {
    /// Also looks for the given paths.
    pub fn watching(graph: &Graph, paths: &BTreeSet<String>) -> Self {
        let once = (0..).map(SectionNo).zip(&graph.sections).flat_map(|(number, section)| {
            let runs_once = move |node: &NodeNo| graph.runs_once(section.kind(*node));
            section
                .nodes()
                .filter(runs_once)
                .map(move |node| general(&graph.path(number, node, &[])))
        });
        let mut ends = Ends { unseen: paths.clone(), once: once.collect(), ..Ends::default() };
        paths.iter().for_each(|path| ends.mark_frames(path));
        ends
    }

    pub fn add_non_idempotent(&mut self, paths: &BTreeSet<String>) {
        self.once.extend(paths.iter().cloned());
    }

    /// For a new run, in which every step may run once more.
    pub fn forget_non_idempotent(&mut self) {
        self.once.clear();
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.unseen.remove(&*frame.path);
                if frame.status != NodeStatus::Succeeded {
                    self.mark_frames(&frame.path);
                }
            }
            RunLogEntry::Node(node) => self.push_node(node),
            RunLogEntry::Alike(alike) => {
                let is_quiet = self.unseen.is_empty() && self.once.is_empty();
                if alike.status == NodeStatus::Succeeded && is_quiet {
                    return;
                }
                for (frame, nodes) in alike.spread() {
                    self.push(&RunLogEntry::Frame(frame));
                    nodes.iter().for_each(|node| self.push_node(node));
                }
            }
        }
    }

    fn push_node(&mut self, node: &NodeRecord) {
        self.unseen.remove(&*node.path);
        let runs_once = !self.once.is_empty()
            && !node.attempts.is_empty()
            && self.once.contains(&general(&node.path));
        let end = match node.status {
            NodeStatus::Failed => match node.attempts.last() {
                Some(last) if last.status == AttemptStatus::Unknown => End::Unknown,
                _ => End::Failed,
            },
            NodeStatus::Skipped => End::Skipped,
            NodeStatus::Succeeded => End::Succeeded,
            // An ended run has no other steps.
            _ if node.attempts.is_empty() => End::Cancelled,
            _ => End::Stopped,
        };
        // An ordinary failure is known, and `retry` may repeat it.
        if runs_once && matches!(end, End::Succeeded | End::Unknown | End::Stopped) {
            self.done_once.insert(node.path.clone());
        }
        if end == End::Succeeded {
            return;
        }
        let is_in_frame = node.path.contains('.');
        if end == End::Skipped && is_in_frame && !self.is_marked(&node.path) {
            return;
        }
        self.mark_frames(&node.path);
        self.steps.insert(node.path.clone(), end);
    }

    /// Whether the frame around a step is one to look into.
    fn is_marked(&self, path: &str) -> bool {
        let Some((frame, _)) = path.rsplit_once('.') else { return true };
        let Some((composite, key)) = frame.rsplit_once('.') else { return true };
        self.frames.get(composite).is_some_and(|keys| keys.contains(key))
    }

    /// Notes every frame that the path leads through.
    fn mark_frames(&mut self, path: &str) {
        let parts: Vec<&str> = path.split('.').collect();
        // Names of steps and keys of frames alternate.
        for index in (1..parts.len()).step_by(2) {
            let frames = self.frames.entry(parts[..index].join(".")).or_default();
            if !frames.contains(parts[index]) {
                frames.insert(parts[index].into());
            }
        }
    }

    pub fn of(&self, path: &str) -> End {
        self.steps.get(path).copied().unwrap_or_default()
    }

    /// Whether a step that must not run twice may have run, and did not just fail.
    pub fn is_done_once(&self, path: &str) -> bool {
        self.done_once.contains(path)
    }

    /// Every such step.
    pub fn done_once(&self) -> impl Iterator<Item = &Arc<str>> {
        self.done_once.iter()
    }

    /// The keys of the frames of a composite in which something did not succeed.
    pub fn frames(&self, composite: &str) -> impl Iterator<Item = &str> {
        self.frames.get(composite).into_iter().flatten().map(|key| &**key)
    }

    /// A selected path that is not in the run.
    pub fn unseen(&self) -> Option<String> {
        self.unseen.first().cloned()
    }
}
