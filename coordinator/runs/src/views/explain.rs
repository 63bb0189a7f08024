//! Answers `dagmar why` for a run that has ended, from its run log.
//!
//! The run log is read once, as a stream. Besides steps it has frames, which tell to which item a
//! failed step belongs, and whether its failure has affected the run.

use dagmar_api::RunLogEntries;
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{
    AttemptRecord, FrameRecord, NodeRecord, NodeStatus, RunLogEntry, RunRecord, display, unfold,
};
use dagmar_types::error::Error;
use dagmar_types::graph::is_inside;

/// Failed steps explained for a whole run.
const REASONS_MAX: usize = 10;

const DROPPED: &str =
    "dropped from the result: only an earlier attempt of the function or producer asked for it";
const CAUGHT: &str = "the calling function has handled this failure";

/// Explains the end of the run, or that of the step at `path`, and every failed step inside.
pub fn why(
    record: &RunRecord,
    entries: RunLogEntries,
    path: Option<&str>,
) -> Result<Vec<Explanation>, Error> {
    let mut reasons = Vec::new();
    if path.is_none() {
        reasons.push(explain_run(record));
    }

    let mut ancestors = Ancestors::default();
    let mut omitted_failures = 0_u64;
    let mut omitted_marks = 0_u64;
    for entry in entries {
        unfold(entry?, &mut |entry| {
            let node = match entry {
                RunLogEntry::Node(node) => node,
                RunLogEntry::Frame(frame) => {
                    ancestors.enter_frame(frame);
                    return Ok(());
                }
                RunLogEntry::Repeated(_) => return Ok(()),
            };

            ancestors.enter_step(&node);
            let is_dropped = ancestors.is_dropped();
            let has_failed = node.status == NodeStatus::Failed;
            let is_selected = match path {
                Some(path) => *path == *node.path || (has_failed && is_inside(&node.path, path)),
                None => (has_failed && !is_dropped) || is_adopted(&node),
            };
            if !is_selected {
                return Ok(());
            }

            if reasons.len() < REASONS_MAX {
                let mut explanation = explain_node(&node, ancestors.item());
                if is_dropped {
                    explanation.details.push(DROPPED.to_owned());
                } else if has_failed && ancestors.is_failure_caught() {
                    explanation.details.push(CAUGHT.to_owned());
                }
                reasons.push(explanation);
            } else if has_failed {
                omitted_failures += 1;
            } else if is_adopted(&node) {
                omitted_marks += 1;
            }
            Ok::<(), Error>(())
        })?;
    }

    if omitted_failures > 0 {
        reasons.push(Explanation::new(
            "",
            format!("{omitted_failures} more steps failed"),
        ));
    }
    if omitted_marks > 0 {
        let message = format!("{omitted_marks} more steps were adopted");
        reasons.push(Explanation::new("", message));
    }
    Ok(reasons)
}

fn explain_run(record: &RunRecord) -> Explanation {
    let status = display::run_status_label(record.status);
    let mut message = format!("the run has ended: {status}");
    if !record.reason.is_empty() && !message.ends_with(&record.reason) {
        message += &format!(", {}", record.reason);
    }
    Explanation::new("", message)
}

/// The frames and composites around the current step. The run log has them before that step.
#[derive(Default)]
struct Ancestors {
    /// The outermost frame comes first.
    frames: Vec<FrameRecord>,
    successful_composites: Vec<String>,
}

impl Ancestors {
    fn enter_frame(&mut self, frame: FrameRecord) {
        self.frames
            .retain(|outer| is_inside(&frame.path, &outer.path));
        self.frames.push(frame);
    }

    fn enter_step(&mut self, step: &NodeRecord) {
        self.frames
            .retain(|outer| is_inside(&step.path, &outer.path));
        self.successful_composites
            .retain(|outer| is_inside(&step.path, outer));
        if step.frame_count > 0 && step.status == NodeStatus::Succeeded {
            self.successful_composites.push(step.path.to_string());
        }
    }

    /// The innermost frame that has a label.
    fn item(&self) -> Option<&FrameRecord> {
        self.frames.iter().rfind(|frame| !frame.label.is_empty())
    }

    fn is_dropped(&self) -> bool {
        self.frames.iter().any(FrameRecord::is_dropped)
    }

    /// Whether the step is in a call of a dynamic function that has succeeded nevertheless.
    fn is_failure_caught(&self) -> bool {
        let has_succeeded = |composite: &str| {
            self.successful_composites
                .iter()
                .any(|path| path == composite)
        };
        self.frames
            .iter()
            .any(|frame| frame.is_call() && has_succeeded(frame.composite()))
    }
}

fn is_adopted(node: &NodeRecord) -> bool {
    !node.reason.is_empty() && node.metadata.adoption.is_some()
}

fn explain_node(node: &NodeRecord, item: Option<&FrameRecord>) -> Explanation {
    // Use the last number, not the length of the list: an attempt that was lost with its worker
    // shares its number with the next one.
    let attempts = node.attempts.last().map_or(0, |last| last.number);
    let message = match node.status {
        NodeStatus::Succeeded if is_adopted(node) => node.reason.to_string(),
        NodeStatus::Succeeded if attempts > 1 => format!("succeeded on attempt {attempts}"),
        NodeStatus::Succeeded if !node.reason.is_empty() && node.approval.is_none() => {
            format!("succeeded: {}", node.reason)
        }
        NodeStatus::Succeeded => "succeeded".to_owned(),
        NodeStatus::Failed if !node.reason.is_empty() => format!("failed: {}", node.reason),
        NodeStatus::Failed => match node.attempts.last().and_then(|last| last.reason) {
            Some(reason) => format!("failed: {}", display::exit_reason(reason)),
            None => "failed".to_owned(),
        },
        NodeStatus::Skipped if node.reason.is_empty() => "skipped: not reached".to_owned(),
        NodeStatus::Skipped => format!("skipped: {}", node.reason),
        NodeStatus::Cancelled => "cancelled".to_owned(),
        NodeStatus::Waiting | NodeStatus::Ready | NodeStatus::Leased => {
            "unfinished when the run ended".to_owned()
        }
    };

    let mut details = Vec::new();
    if let Some(item) = item
        && node.status == NodeStatus::Failed
    {
        let subject = if item.is_call() {
            "arguments"
        } else {
            "item value"
        };
        details.push(format!("{subject}: {}", item.label));
    }
    details.extend(node.attempts.iter().map(describe_attempt));
    if let Some(reason) = &node.metadata.cold_start {
        details.push(display::cold_start(reason));
    }
    details.extend(node.metadata.races.iter().map(display::race));
    if let Some(cache) = node.metadata.cache.as_deref() {
        let (summary, reasons) = cache.explain();
        details.push(summary);
        details.extend(reasons.into_iter().map(|reason| format!("  {reason}")));
    }

    Explanation {
        details,
        ..Explanation::new(node.path.clone(), message)
    }
}

fn describe_attempt(attempt: &AttemptRecord) -> String {
    let number = attempt.number;
    let status = display::attempt_status_label(attempt.status);
    let reason = attempt.reason.map(display::exit_reason).unwrap_or_default();
    let mut detail = format!("attempt {number} on {}: {status}", attempt.worker);
    if !reason.is_empty() {
        detail += &format!(" ({reason})");
    }
    if let Some(took) = display::format_attempt_duration(attempt.status, attempt.duration) {
        detail += &format!(" after {took}");
    }
    detail
}
