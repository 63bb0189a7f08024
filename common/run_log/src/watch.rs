//! Types for following a run: changes, progress, reasons, output.
//!
//! The run service returns them to clients. A [`RunChange`] is one event, and a slow client can
//! miss some, whereas [`RunProgress`] is the current state. An [`Explanation`] says why a step has
//! its status, and a [`LogFragment`] is a piece of its output.

use std::cmp::Reverse;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::LogIndex;
use dagmar_types::lease::ExitReason;
use dagmar_types::log_text::LogStream;
use dagmar_types::time::{Span, WallTime};

use super::{AttemptStatus, NodeCounts, NodeStatus, RunStatus, RunSummary};

/// How much detail a follower wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchDetail {
    /// Ended steps; inside maps only those that did not succeed.
    #[default]
    Steps,
    /// Every change of every node.
    AllChanges,
}

/// One change of a run. Changes arrive in the order in which they were applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunChange {
    Started {
        at: WallTime,
    },
    Step(StepChange),
    /// A warning about the running step at a dot path. The step's `reason` keeps it.
    Warning {
        at: WallTime,
        path: Arc<str>,
        message: Arc<str>,
    },
    /// The client read too slowly and missed this many changes; [`RunProgress`] has the current state.
    Missed {
        count: u64,
    },
    /// Always the last.
    Ended {
        at: WallTime,
        status: RunStatus,
        reason: Arc<str>,
    },
}

/// The new status of a node other than a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepChange {
    pub at: WallTime,
    /// The dot path of the step.
    pub path: Arc<str>,
    pub status: NodeStatus,
    /// The attempt that has this status; 0 for a node without trials.
    pub attempt: u32,
    /// The attempt whose end caused the change, also if the node will be tried again.
    pub ended: Option<AttemptEnd>,
    /// Why the node was skipped, or failed without a trial.
    pub reason: Arc<str>,
    /// The text of the map item in which a step failed; empty for all others.
    pub item: Arc<str>,
    /// The entry of the log that caused the change; 0 if the run log does not keep it.
    pub index: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptEnd {
    pub number: u32,
    pub status: AttemptStatus,
    pub reason: Option<ExitReason>,
    pub duration: Span,
    pub last_line: Arc<str>,
    /// The attempt was a cache hit.
    pub is_cached: bool,
}

/// A summary of a run for one screen, with a limited number of steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunProgress {
    pub summary: RunSummary,
    pub steps: Vec<StepProgress>,
    /// The number of steps at the root that are not in `steps`.
    pub omitted_step_count: u64,
    /// A few of the maps that are running inside other steps, named by their dot paths.
    pub nested_maps: Vec<StepProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepProgress {
    pub name: Arc<str>,
    pub status: NodeStatus,
    pub attempt: u32,
    pub started_at: Option<WallTime>,
    pub duration: Option<Span>,
    /// Whether the frames are the items of a map.
    pub is_map: bool,
    /// The number of frames of a composite; 0 for other steps.
    pub frame_count: u32,
    pub succeeded_frame_count: u32,
    pub failed_frame_count: u32,
    /// The nodes in all frames of a composite, by status.
    pub counts: NodeCounts,
    pub reason: Arc<str>,
    /// The step was a cache hit.
    pub is_cached: bool,
}

/// The explanation of a step's or run's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The dot path of the step, or empty for the run itself.
    pub path: Arc<str>,
    pub message: String,
    pub details: Vec<String>,
    /// Details that may concern other namespaces. A server adds them to `details` for a caller who
    /// has a role in every namespace, and never sends them to others.
    pub operator_details: Vec<String>,
    /// The step waits for the approval of a user.
    pub awaiting_approval: bool,
    /// Present with `awaiting_approval`.
    pub approval: Option<Box<super::ApprovalPrompt>>,
}

impl Explanation {
    /// An explanation without details.
    pub fn new(path: impl Into<Arc<str>>, message: impl Into<String>) -> Self {
        let path = path.into();
        let message = message.into();
        Explanation {
            path,
            message,
            details: Vec::new(),
            operator_details: Vec::new(),
            awaiting_approval: false,
            approval: None,
        }
    }
}

/// A request for the log output of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// The dot path of a step, or of a composite or frame, which selects all steps inside; None:
    /// the whole run.
    pub path: Option<Arc<str>>,
    /// None: every attempt.
    pub attempt: Option<u32>,
    /// If true, the response continues until the run ends.
    pub follow: bool,
    /// If true, the response ends with the step at `path`, though a retry may run that step again.
    pub stop_at_step_end: bool,
    /// The number of bytes to skip at the start of each attempt.
    pub offset: u64,
    /// If true, ended attempts also have fragments of [`LogStream::Metrics`].
    pub include_metrics: bool,
}

/// A fragment of a step's output as it was written, or the end of an attempt's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFragment {
    pub path: Arc<str>,
    pub attempt: u32,
    pub stream: LogStream,
    /// When the bytes were written; None if that is unknown.
    pub at: Option<WallTime>,
    /// Bytes that were left out right before these, because the step wrote too much.
    pub omitted_bytes: u64,
    pub bytes: Vec<u8>,
    /// Set in the last fragment of an attempt.
    pub end: Option<LogEnd>,
}

/// The missing part of an attempt's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// The number of bytes beyond the limit.
    pub dropped_bytes: u64,
    /// The process that captured the output died, so the last lines may be missing.
    pub is_truncated: bool,
}

/// Selects up to `limit` of `steps` by importance, in their original order, and counts the others.
///
/// Failed steps come first, then running ones, then the last that ended, then the first that wait.
pub fn select_steps(
    steps: impl Iterator<Item = StepProgress>,
    limit: usize,
) -> (Vec<StepProgress>, u64) {
    let mut selected: SortedMap<DisplayPriority, (usize, StepProgress)> = SortedMap::new();
    let mut omitted = 0;
    for (index, step) in steps.enumerate() {
        selected.insert(display_priority(&step, index), (index, step));
        if selected.len() > limit {
            // Drop the least important at once, so that memory does not grow with the run.
            selected.pop_last();
            omitted += 1;
        }
    }
    let mut chosen: Vec<_> = selected.into_values().collect();
    chosen.sort_unstable_by_key(|(index, _)| *index);
    (chosen.into_iter().map(|(_, step)| step).collect(), omitted)
}

/// Sorts the most important step first. Each variant holds the index of the step, so no two steps
/// have the same priority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DisplayPriority {
    Failed(usize),
    Running(usize),
    Cancelled(usize),
    Done(Reverse<usize>),
    Ready(usize),
    Waiting(usize),
}

fn display_priority(step: &StepProgress, index: usize) -> DisplayPriority {
    match step.status {
        NodeStatus::Failed => DisplayPriority::Failed(index),
        NodeStatus::Leased => DisplayPriority::Running(index),
        // A composite with frames, or a step between two attempts, is under way too.
        NodeStatus::Ready if step.frame_count > 0 || step.attempt > 1 => {
            DisplayPriority::Running(index)
        }
        NodeStatus::Cancelled => DisplayPriority::Cancelled(index),
        NodeStatus::Succeeded | NodeStatus::Skipped => DisplayPriority::Done(Reverse(index)),
        NodeStatus::Ready => DisplayPriority::Ready(index),
        NodeStatus::Waiting => DisplayPriority::Waiting(index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &str, status: NodeStatus) -> StepProgress {
        StepProgress {
            name: name.into(),
            status,
            attempt: 1,
            started_at: None,
            duration: None,
            is_map: false,
            frame_count: 0,
            succeeded_frame_count: 0,
            failed_frame_count: 0,
            counts: NodeCounts::default(),
            reason: "".into(),
            is_cached: false,
        }
    }

    #[test]
    fn failed_running_and_recently_ended_steps_are_chosen_first() {
        use NodeStatus::{Failed, Leased, Succeeded, Waiting};
        let steps = [
            ("a", Succeeded),
            ("b", Failed),
            ("c", Succeeded),
            ("d", Leased),
            ("e", Waiting),
            ("f", Waiting),
        ];
        let check = |limit, expected: &str, expected_omitted| {
            let all = steps.iter().map(|(name, status)| step(name, *status));
            let (chosen, omitted) = select_steps(all, limit);
            let names: String = chosen.iter().map(|step| &*step.name).collect();
            assert_eq!((names.as_str(), omitted), (expected, expected_omitted));
        };

        check(6, "abcdef", 0);
        check(5, "abcde", 1);
        check(3, "bcd", 3);
        check(1, "b", 5);
        check(0, "", 6);
    }
}
