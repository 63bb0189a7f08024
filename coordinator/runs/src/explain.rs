//! `why` for ended runs: the outcome of a run and of its steps, from the run log.

use dagmar_api::RunLogEntries;
use dagmar_common::cache_status::CacheStatus;
use dagmar_common::error::Error;
use dagmar_common::graph::is_inside;
use dagmar_common::record::watch::Explanation;
use dagmar_common::record::{
    AttemptRecord, FrameRecord, NodeRecord, NodeStatus, RunLogEntry, RunRecord, SuccessMark,
    display, unfold,
};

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
        let mut message = format!(
            "the run has ended: {}",
            display::run_status_label(record.status)
        );
        if !record.reason.is_empty() && !message.ends_with(&record.reason) {
            message += &format!(", {}", record.reason);
        }
        reasons.push(Explanation::new("", message));
    }

    // The last frame and those around it, outermost first.
    let mut frames: Vec<FrameRecord> = Vec::new();
    // The composites around the last step that have succeeded.
    let mut successful_composites: Vec<String> = Vec::new();
    let mut omitted_failures = 0_u64;
    let mut omitted_marks = 0_u64;
    for entry in entries {
        unfold(entry?, &mut |entry| {
            let node = match entry {
                RunLogEntry::Node(node) => node,
                RunLogEntry::Frame(frame) => {
                    frames.retain(|outer| is_inside(&frame.path, &outer.path));
                    frames.push(frame);
                    return Ok(());
                }
                RunLogEntry::Repeated(_) => return Ok(()),
            };

            // In the run log, a frame precedes the steps in it.
            frames.retain(|outer| is_inside(&node.path, &outer.path));
            successful_composites.retain(|outer| is_inside(&node.path, outer));
            if node.frame_count > 0 && node.status == NodeStatus::Succeeded {
                successful_composites.push(node.path.to_string());
            }
            let is_caught = |frame: &FrameRecord| {
                frame.is_call()
                    && successful_composites
                        .iter()
                        .any(|it| it == frame.composite())
            };

            let is_dropped = frames.iter().any(FrameRecord::is_dropped);
            let has_failed = node.status == NodeStatus::Failed;
            let is_selected = match path {
                Some(path) => *path == *node.path || (has_failed && is_inside(&node.path, path)),
                None => (has_failed && !is_dropped) || is_marked_successful(&node),
            };
            if !is_selected {
                return Ok(());
            }

            if reasons.len() < REASONS_MAX {
                let item = frames.iter().rfind(|frame| !frame.label.is_empty());
                let mut explanation = explain_node(&node, item);
                if is_dropped {
                    explanation.details.push(DROPPED.to_owned());
                } else if has_failed && frames.iter().any(is_caught) {
                    explanation.details.push(CAUGHT.to_owned());
                }
                reasons.push(explanation);
            } else if has_failed {
                omitted_failures += 1;
            } else if is_marked_successful(&node) {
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
        let message = format!("{omitted_marks} more steps were marked successful");
        reasons.push(Explanation::new("", message));
    }
    Ok(reasons)
}

fn is_marked_successful(node: &NodeRecord) -> bool {
    !node.reason.is_empty() && SuccessMark::find(&node.outputs).is_some()
}

fn explain_node(node: &NodeRecord, item: Option<&FrameRecord>) -> Explanation {
    // Use the last number, not the length of the list: an attempt that was lost with its worker
    // shares its number with the next one.
    let attempts = node.attempts.last().map_or(0, |last| last.number);
    let message = match node.status {
        NodeStatus::Succeeded if is_marked_successful(node) => node.reason.to_string(),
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
    if let Some(cache) = CacheStatus::find(&node.outputs) {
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
