//! How the steps of an archived run ended, as far as a retry needs to know.
//!
//! This is filled by the first pass over the run log, and read by `plan`. To stay small for huge
//! maps, it treats an unlisted step as succeeded, and lists only the frames (items, iterations and
//! branches) that the search has to enter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::Graph;
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::{AttemptStatus, NodeRecord, NodeStatus, RunLogEntry, SuccessMark};

/// The end of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StepOutcome {
    #[default]
    Succeeded,
    Failed,
    /// Failed because the task may have run, and must not run twice.
    Unknown,
    Skipped,
    /// Cancelled before it ran.
    Cancelled,
    /// Cancelled while it ran, or after that.
    Interrupted,
}

impl StepOutcome {
    fn of(node: &NodeRecord) -> Self {
        match node.status {
            NodeStatus::Failed => match node.attempts.last() {
                Some(last) if last.status == AttemptStatus::Unknown => StepOutcome::Unknown,
                _ => StepOutcome::Failed,
            },
            NodeStatus::Skipped => StepOutcome::Skipped,
            NodeStatus::Succeeded => StepOutcome::Succeeded,
            // An ended run has no other steps.
            _ if node.attempts.is_empty() => StepOutcome::Cancelled,
            _ => StepOutcome::Interrupted,
        }
    }
}

/// The steps that must not run twice, by path with `*` for the numbers of frames.
#[derive(Debug, Default)]
pub(super) struct NonIdempotentSteps(BTreeSet<String>);

impl NonIdempotentSteps {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this is such a step, and may have run. An ordinary failure is known, and `retry` may
    /// repeat it.
    pub fn has_executed(&self, node: &NodeRecord) -> bool {
        !self.is_empty()
            && !node.attempts.is_empty()
            && self.0.contains(&wildcard_path(&node.path))
            && matches!(
                StepOutcome::of(node),
                StepOutcome::Succeeded | StepOutcome::Unknown | StepOutcome::Interrupted
            )
    }
}

/// Steps that did not succeed; succeeded items of a large map cost nothing.
#[derive(Debug, Default)]
pub(super) struct StepOutcomes {
    steps: BTreeMap<Arc<str>, StepOutcome>,
    /// By the path of a composite: the keys of frames to look into.
    frames: BTreeMap<String, BTreeSet<Box<str>>>,
    /// Selected paths that have not appeared yet.
    unmatched: BTreeSet<String>,
    /// Selected steps that were marked as succeeded before.
    marked: BTreeSet<Arc<str>>,
    pub non_idempotent: NonIdempotentSteps,
    /// The paths at which these may have run.
    executed_non_idempotent: BTreeSet<Arc<str>>,
}

impl StepOutcomes {
    /// Also looks for the given paths.
    pub fn new(graph: &Graph, paths: &BTreeSet<String>) -> Self {
        let non_idempotent =
            (0..)
                .map(SectionNo)
                .zip(&graph.sections)
                .flat_map(|(number, section)| {
                    let is_non_idempotent =
                        move |node: &NodeNo| graph.runs_once(section.kind(*node));
                    section
                        .nodes()
                        .filter(is_non_idempotent)
                        .map(move |node| wildcard_path(&graph.path(number, node, &[])))
                });
        let mut outcomes = StepOutcomes {
            unmatched: paths.clone(),
            non_idempotent: NonIdempotentSteps(non_idempotent.collect()),
            ..StepOutcomes::default()
        };
        for path in paths.iter() {
            outcomes.mark_frames(path);
        }
        outcomes
    }

    pub fn look_for(&mut self, path: &str) {
        self.unmatched.insert(path.to_owned());
        self.mark_frames(path);
    }

    /// Only for a path that was looked for.
    pub fn was_marked(&self, path: &str) -> bool {
        self.marked.contains(path)
    }

    pub fn add_non_idempotent(&mut self, paths: &BTreeSet<String>) {
        self.non_idempotent.0.extend(paths.iter().cloned());
    }

    /// For a new run, in which every step may run once more.
    pub fn clear_non_idempotent(&mut self) {
        self.non_idempotent.0.clear();
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.unmatched.remove(&*frame.path);
                if frame.status != NodeStatus::Succeeded {
                    self.mark_frames(&frame.path);
                }
            }
            RunLogEntry::Node(node) => self.push_node(node),
            RunLogEntry::Repeated(repeated) => {
                let is_untracked = self.unmatched.is_empty() && self.non_idempotent.is_empty();
                if repeated.status == NodeStatus::Succeeded && is_untracked {
                    return;
                }
                for (frame, nodes) in repeated.unfold() {
                    self.push(&RunLogEntry::Frame(frame));
                    for node in nodes.iter() {
                        self.push_node(node);
                    }
                }
            }
        }
    }

    fn push_node(&mut self, node: &NodeRecord) {
        if self.unmatched.remove(&*node.path) && SuccessMark::find(&node.outputs).is_some() {
            self.marked.insert(node.path.clone());
        }
        if self.non_idempotent.has_executed(node) {
            self.executed_non_idempotent.insert(node.path.clone());
        }

        let outcome = StepOutcome::of(node);
        if outcome == StepOutcome::Succeeded {
            return;
        }
        // Successful items skip steps too, such as their failure handlers. Storing those would cost
        // an entry for every item.
        let is_in_frame = node.path.contains('.');
        if outcome == StepOutcome::Skipped && is_in_frame && !self.is_in_marked_frame(&node.path) {
            return;
        }
        self.mark_frames(&node.path);
        self.steps.insert(node.path.clone(), outcome);
    }

    /// Whether the frame around a step is one to look into.
    fn is_in_marked_frame(&self, path: &str) -> bool {
        let Some((frame, _)) = path.rsplit_once('.') else {
            return true;
        };
        let Some((composite, key)) = frame.rsplit_once('.') else {
            return true;
        };
        self.frames
            .get(composite)
            .is_some_and(|keys| keys.contains(key))
    }

    /// Notes every frame that the path leads through.
    pub fn mark_frames(&mut self, path: &str) {
        let segments: Vec<&str> = path.split('.').collect();
        // Names of steps and keys of frames alternate.
        for index in (1..segments.len()).step_by(2) {
            let frames = self.frames.entry(segments[..index].join(".")).or_default();
            if !frames.contains(segments[index]) {
                frames.insert(segments[index].into());
            }
        }
    }

    pub fn get(&self, path: &str) -> StepOutcome {
        self.steps.get(path).copied().unwrap_or_default()
    }

    /// Whether a step that must not run twice may have run, and did not just fail.
    pub fn is_executed_non_idempotent(&self, path: &str) -> bool {
        self.executed_non_idempotent.contains(path)
    }

    /// Every such step.
    pub fn executed_non_idempotent(&self) -> impl Iterator<Item = &Arc<str>> {
        self.executed_non_idempotent.iter()
    }

    /// The keys of the frames of a composite in which something did not succeed.
    pub fn frames(&self, composite: &str) -> impl Iterator<Item = &str> {
        self.frames
            .get(composite)
            .into_iter()
            .flatten()
            .map(|key| &**key)
    }

    /// A selected path that is not in the run.
    pub fn unmatched(&self) -> Option<String> {
        self.unmatched.first().cloned()
    }
}
