//! How the steps of an archived run ended, as far as a retry needs to know.
//!
//! This is filled by the first pass over the run log, and read by `plan`. To stay small for huge
//! maps, it treats an unlisted step as succeeded, and lists only the frames (items, iterations and
//! branches) that the search has to enter.

use std::ops::Bound;
use std::sync::Arc;

use dagmar_run_log::{AttemptStatus, FrameRecord, NodeRecord, NodeStatus, RunLogEntry};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Graph;
use dagmar_types::ids::Digest;
use dagmar_types::lease::CallKey;
use dagmar_types::step_path::wildcard_path;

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
                _ if &*node.reason == super::MAY_HAVE_RUN => StepOutcome::Unknown,
                _ => StepOutcome::Failed,
            },
            NodeStatus::Skipped => StepOutcome::Skipped,
            NodeStatus::Succeeded => StepOutcome::Succeeded,
            // The run has ended, so any other step was cancelled.
            _ if has_started(node) => StepOutcome::Interrupted,
            _ => StepOutcome::Cancelled,
        }
    }
}

/// Whether a step has attempts, other than those that a retry has already decided to repeat.
pub(super) fn has_started(node: &NodeRecord) -> bool {
    !node.attempts.is_empty() && !node.metadata.awaits_repetition
}

/// The steps that must not run twice, by path with `*` for the numbers of frames.
#[derive(Debug, Default)]
pub(super) struct NonIdempotentSteps(SortedSet<String>);

pub(super) fn non_idempotent_paths(graph: &Graph) -> SortedSet<String> {
    let runs_once = |&(section, node): &_| graph.runs_once(graph.section(section).kind(node));
    let steps = graph.nodes().filter(runs_once);
    steps
        .map(|(section, node)| wildcard_path(&graph.path(section, node, &[])))
        .collect()
}

impl NonIdempotentSteps {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the step must not run twice, and may have had its effect. A step that is known to
    /// have failed does not count, so `retry` may repeat it.
    pub fn has_executed(&self, node: &NodeRecord) -> bool {
        if self.is_empty() || !has_started(node) || !self.0.contains(&wildcard_path(&node.path)) {
            return false;
        }
        match StepOutcome::of(node) {
            StepOutcome::Succeeded | StepOutcome::Unknown | StepOutcome::Interrupted => true,
            StepOutcome::Failed | StepOutcome::Cancelled => false,
            // A retry has kept its result, but has not reached it.
            StepOutcome::Skipped => node.attempts.last().is_some_and(|last| {
                !matches!(last.status, AttemptStatus::Failed | AttemptStatus::Lost)
            }),
        }
    }
}

/// A call of a dynamic function, without its values.
#[derive(Debug)]
pub(super) struct RecordedCall {
    pub(crate) number: u32,
    pub(crate) key: CallKey,
    pub(crate) definition: Digest,
    pub(crate) producers: Vec<CallKey>,
    pub(crate) has_explicit_key: bool,
    pub(crate) is_repeated: bool,
    /// The function made it after it had seen the calls with a lower `delivery` than this.
    pub(crate) ends_seen: u64,
    /// Its place in the order in which the function's calls have ended.
    pub(crate) delivery: Option<u64>,
    pub(crate) status: NodeStatus,
}

/// Steps that did not succeed; succeeded items of a large map cost nothing.
#[derive(Debug, Default)]
pub(super) struct StepOutcomes {
    steps: SortedMap<Arc<str>, StepOutcome>,
    /// By the path of a composite: the keys of frames to look into.
    frames: SortedMap<String, SortedSet<Box<str>>>,
    /// The calls of each function, by the path of the section that runs them.
    calls: SortedMap<String, Vec<RecordedCall>>,
    /// The paths of the calls and streamed items that are no part of any result.
    dropped: SortedSet<Arc<str>>,
    /// The sections with a call that their function made while it unwound.
    unwound_sections: SortedSet<String>,
    /// Selected paths that have not appeared yet.
    unmatched: SortedSet<String>,
    /// Selected steps that were adopted before.
    marked: SortedSet<Arc<str>>,
    pub(crate) non_idempotent: NonIdempotentSteps,
    /// The paths of the steps for which [`NonIdempotentSteps::has_executed`] holds.
    executed_non_idempotent: SortedSet<Arc<str>>,
}

impl StepOutcomes {
    /// Calls [`Self::look_for`] with each of the `selected` paths.
    pub fn new(graph: &Graph, selected: &SortedSet<String>) -> Self {
        let mut outcomes = StepOutcomes {
            non_idempotent: NonIdempotentSteps(non_idempotent_paths(graph)),
            ..StepOutcomes::default()
        };
        for path in selected {
            outcomes.look_for(path);
        }
        outcomes
    }

    /// Registers a path that the user has named, before any entry is pushed. If the run log does
    /// not have it, [`Self::unmatched`] reports it.
    pub fn look_for(&mut self, path: &str) {
        self.unmatched.insert(path.to_owned());
        self.list_frames_along(path);
    }

    /// Whether an earlier retry has marked the step as succeeded. This is known only for paths that
    /// were passed to [`Self::look_for`].
    pub fn was_marked(&self, path: &str) -> bool {
        self.marked.contains(path)
    }

    pub fn add_non_idempotent(&mut self, paths: &SortedSet<String>) {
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
                self.push_added_frame(frame);
                if frame.status != NodeStatus::Succeeded {
                    self.list_frames_along(&frame.path);
                }
            }
            RunLogEntry::Node(node) => self.push_node(node),
            RunLogEntry::Repeated(repeated) => {
                // A succeeded step matters only if it is selected or must not run twice.
                let ignores_successes = self.unmatched.is_empty() && self.non_idempotent.is_empty();
                if repeated.status == NodeStatus::Succeeded && ignores_successes {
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

    fn push_added_frame(&mut self, frame: &FrameRecord) {
        let (Some(added), Some(number)) = (&frame.added, frame.number()) else {
            return;
        };
        if added.is_dropped {
            self.dropped.insert(frame.path.clone());
        }
        if let Some(call) = added.call() {
            if call.is_unwinding && !self.is_in_dropped_frame(&frame.path) {
                self.unwound_sections.insert(frame.composite().to_owned());
            }
            let calls = self.calls.entry(frame.composite().to_owned()).or_default();
            calls.push(RecordedCall {
                number,
                key: CallKey(added.key),
                definition: call.definition,
                producers: call.producers.clone(),
                has_explicit_key: call.has_explicit_key,
                is_repeated: call.is_repeated,
                ends_seen: call.ends_seen,
                delivery: call.delivery,
                status: frame.status,
            });
        }
    }

    /// The calls in the section at a dot path; none if its function has never waited.
    pub fn calls(&self, section: &str) -> &[RecordedCall] {
        self.calls.get(section).map_or(&[], Vec::as_slice)
    }

    pub fn is_dropped(&self, frame: &str) -> bool {
        self.dropped.contains(frame)
    }

    /// Whether the frame at this path, or one around it, is dropped.
    pub fn is_in_dropped_frame(&self, path: &str) -> bool {
        let ends = path.match_indices('.').map(|(at, _)| at);
        ends.chain([path.len()])
            .any(|end| self.is_dropped(&path[..end]))
    }

    pub fn unwound_sections(&self) -> &SortedSet<String> {
        &self.unwound_sections
    }

    fn push_node(&mut self, node: &NodeRecord) {
        if self.unmatched.remove(&*node.path) && node.metadata.adoption.is_some() {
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
        // an entry for every item. A frame precedes its steps in the run log, so one that did not
        // succeed is listed by now.
        let is_in_frame = node.path.contains('.');
        if outcome == StepOutcome::Skipped && is_in_frame && !self.is_in_listed_frame(&node.path) {
            return;
        }
        self.list_frames_along(&node.path);
        self.steps.insert(node.path.clone(), outcome);
    }

    /// Whether the frame around a step is one to look into.
    fn is_in_listed_frame(&self, path: &str) -> bool {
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

    /// Lists every frame that the path leads through. For `each.3.both.left.fit`, these are `3` of
    /// `each` and `left` of `each.3.both`.
    pub fn list_frames_along(&mut self, path: &str) {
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

    /// The paths for which [`Self::is_executed_non_idempotent`] holds.
    pub fn executed_non_idempotent(&self) -> impl Iterator<Item = &Arc<str>> {
        self.executed_non_idempotent.iter()
    }

    /// The part of [`Self::executed_non_idempotent`] that is inside a frame.
    pub fn executed_non_idempotent_in(&self, frame: &str) -> Vec<Arc<str>> {
        let prefix = format!("{frame}.");
        let following = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let paths = self.executed_non_idempotent.range::<str, _>(following);
        paths
            .take_while(|path| path.starts_with(&prefix))
            .cloned()
            .collect()
    }

    /// The keys of the listed frames of a composite: those in which something did not succeed, is
    /// selected, or has changed.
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
