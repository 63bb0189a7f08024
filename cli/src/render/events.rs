//! Changes of a run as log lines: one line for each event, with machine-readable fields.
//!
//! They replace the progress display with `--verbose`, or if stderr is not a terminal, as in CI. A
//! line has the form `TIME RUN STEP:ATTEMPT STATUS key=value…`.

use dagmar_run_log::watch::{AttemptEnd, RunChange, StepChange};
use dagmar_run_log::{AttemptStatus, NodeStatus, RunStatus, display};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_path;

use super::map_items::item_text;
use super::text::escaped;

/// Formats a change; None for changes that are not shown.
pub fn line(run: &RunId, change: &RunChange) -> Option<String> {
    Some(match change {
        RunChange::Started { at } => format!("{} {run} STARTED", at.rfc3339()),
        RunChange::Step(step) => step_line(run, step)?,
        RunChange::Warning { at, path, message } => {
            let path = field(&escaped(&format_step_path(path)));
            let message = message_field(message);
            format!("{} {run} {path} WARNING{message}", at.rfc3339())
        }
        RunChange::Missed { count } => {
            format!("{run} MISSED {count} changes; the run log has them: dagmar show {run}")
        }
        RunChange::Ended { at, status, reason } => {
            let label = match status {
                RunStatus::Running => "RUNNING",
                RunStatus::Succeeded => "SUCCEEDED",
                RunStatus::Failed => "FAILED",
                RunStatus::Cancelled => "CANCELLED",
            };
            format!("{} {run} {label}{}", at.rfc3339(), message_field(reason))
        }
    })
}

fn step_line(run: &RunId, step: &StepChange) -> Option<String> {
    let time = step.at.rfc3339();
    let path = field(&escaped(&format_step_path(&step.path)));
    if let Some(ended) = &step.ended {
        let outcome = attempt_outcome(step, ended);
        return Some(format!("{time} {run} {path}:{} {outcome}", ended.number));
    }

    let label = match step.status {
        NodeStatus::Waiting if !step.reason.is_empty() => "WAITING",
        NodeStatus::Waiting | NodeStatus::Ready => return None,
        NodeStatus::Leased => {
            return Some(format!(
                "{time} {run} {path}:{} LEASED",
                step.attempt.max(1)
            ));
        }
        NodeStatus::Succeeded => "SUCCEEDED",
        NodeStatus::Failed => "FAILED",
        NodeStatus::Skipped => "SKIPPED",
        NodeStatus::Cancelled => "CANCELLED",
    };

    let message = message_field(&step.reason);
    Some(format!("{time} {run} {path} {label}{message}"))
}

/// `FAILED exit=1 dur=0.2s next=2 msg="ValueError"`
fn attempt_outcome(step: &StepChange, ended: &AttemptEnd) -> String {
    let mut text = attempt_label(ended).to_owned();
    if let Some(reason) = ended.reason {
        text += &format!(" {}", display::exit_field(reason));
    }
    if let Some(duration) = display::format_attempt_duration(ended.status, ended.duration) {
        text += &format!(" dur={duration}");
    }
    if ended.is_cached {
        text += " cached=true";
    }
    // The attempt is over but the step is not, so another attempt follows.
    if !step.status.has_ended() {
        text += &format!(" next={}", step.attempt.max(ended.number + 1));
    }
    if !step.item.is_empty() {
        text += &format!(" item={}", field(&item_text(&step.item)));
    }
    text + &message_field(&ended.last_line)
}

fn attempt_label(ended: &AttemptEnd) -> &'static str {
    match ended.status {
        AttemptStatus::Running => "RUNNING",
        AttemptStatus::Succeeded => "SUCCEEDED",
        AttemptStatus::Failed => "FAILED",
        AttemptStatus::Cancelled => "CANCELLED",
        AttemptStatus::Lost => "LOST",
        AttemptStatus::Unknown => "UNKNOWN",
    }
}

/// Quotes a field that contains spaces, the separator of fields.
fn field(text: &str) -> String {
    if text.contains([' ', '"']) {
        format!("\"{}\"", text.replace('"', "\\\""))
    } else {
        text.to_owned()
    }
}

/// ` msg="TEXT"`, or nothing for a blank text.
fn message_field(text: &str) -> String {
    let text = text.trim();
    if text.is_empty() {
        return String::new();
    }
    format!(" msg=\"{}\"", escaped(text).replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::NOON;
    use dagmar_types::ids::LogIndex;
    use dagmar_types::lease::ExitReason;
    use dagmar_types::time::Span;

    use super::*;

    #[track_caller]
    fn check(change: &RunChange, expected: &str) {
        let line = line(&RunId::new("hello-3"), change).unwrap_or_default();
        assert_eq!(line, expected);
    }

    fn step(path: &str, status: NodeStatus, attempt: u32, ended: Option<AttemptEnd>) -> StepChange {
        let path = path.into();
        let index = LogIndex(0);
        let (reason, item) = Default::default();
        StepChange {
            at: NOON,
            path,
            status,
            attempt,
            ended,
            reason,
            item,
            index,
        }
    }

    fn failed(number: u32) -> Option<AttemptEnd> {
        Some(AttemptEnd {
            number,
            status: AttemptStatus::Failed,
            reason: Some(ExitReason::Code(1)),
            duration: Span::from_millis(204),
            last_line: "ValueError: \"row\u{1b}[2J\" 2\n".into(),
            is_cached: false,
        })
    }

    #[test]
    fn an_event_is_a_line() {
        let time = "2025-11-20T12:02:11.869Z hello-3";
        check(&RunChange::Started { at: NOON }, &format!("{time} STARTED"));
        let end = step("square.2.work", NodeStatus::Failed, 1, failed(1));
        let end = StepChange {
            item: "b 2.csv".into(),
            ..end
        };
        check(
            &RunChange::Step(end),
            &format!(
                "{time} square[2].work:1 FAILED exit=1 dur=0.2s item=\"b 2.csv\" \
                 msg=\"ValueError: \\\"row\\u{{1b}}[2J\\\" 2\""
            ),
        );
        let skipped = StepChange {
            reason: "upstream failed: square".into(),
            ..step("total", NodeStatus::Skipped, 0, None)
        };
        check(
            &RunChange::Step(skipped),
            &format!("{time} total SKIPPED msg=\"upstream failed: square\""),
        );
        let spaced = step("load data", NodeStatus::Leased, 2, None);
        check(
            &RunChange::Step(spaced),
            &format!("{time} \"load data\":2 LEASED"),
        );
        let end = RunChange::Ended {
            at: NOON,
            status: RunStatus::Failed,
            reason: "time limit".into(),
        };
        check(&end, &format!("{time} FAILED msg=\"time limit\""));
    }

    #[test]
    fn a_retried_attempt_names_the_next() {
        let retried = RunChange::Step(step("a", NodeStatus::Ready, 2, failed(1)));
        let text = line(&RunId::new("r"), &retried).unwrap();
        assert!(
            text.contains(" a:1 FAILED exit=1 dur=0.2s next=2 msg="),
            "{text}"
        );
        check(&RunChange::Step(step("a", NodeStatus::Ready, 1, None)), "");
    }

    #[test]
    fn an_attempt_that_was_lost_has_no_duration() {
        let duration = Span::default();
        let end = AttemptEnd {
            status: AttemptStatus::Lost,
            reason: None,
            duration,
            ..failed(3).unwrap()
        };
        let text = line(
            &RunId::new("r"),
            &RunChange::Step(step("a", NodeStatus::Failed, 3, Some(end))),
        );
        assert!(text.unwrap().contains(" a:3 LOST msg="));
    }
}
