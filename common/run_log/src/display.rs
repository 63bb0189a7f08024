//! Formatting of statuses, causes and times, for run logs and for display.
//!
//! There are two styles. JSON run logs are compatible with those of Magnus, a workflow engine in
//! Python, and have `SUCCESS` and `0:03:12`. Text for people has `done` and `3m12s`.

use dagmar_types::data::{self, DataRef};
use dagmar_types::formatting::{format_bytes, format_data, format_span_short, format_tree};
use dagmar_types::ids::Digest;
use dagmar_types::lease::ExitReason;
use dagmar_types::race::Race;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;
use dagmar_types::{python_objects, reference};

use super::eta::Eta;
use super::{AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunState, RunStatus};

/// The spelling in Magnus's run logs, extended for states that they lack.
pub fn run_status(status: RunStatus) -> &'static str {
    match status {
        RunStatus::Running => "PROCESSING",
        RunStatus::Succeeded => "SUCCESS",
        RunStatus::Failed => "FAIL",
        RunStatus::Cancelled => "CANCELLED",
    }
}

/// Like [`run_status`], but tells an interrupted run from one that is still in progress.
pub fn run_state(state: RunState) -> &'static str {
    match state {
        RunState::Queued | RunState::Running | RunState::Paused | RunState::AwaitingApproval => {
            run_status(RunStatus::Running)
        }
        RunState::Interrupted => "INTERRUPTED",
        RunState::Succeeded | RunState::Stale => run_status(RunStatus::Succeeded),
        RunState::Failed => run_status(RunStatus::Failed),
        RunState::Cancelled => run_status(RunStatus::Cancelled),
    }
}

pub fn node_status(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Waiting | NodeStatus::Ready => "CREATED",
        NodeStatus::Leased => "PROCESSING",
        NodeStatus::Succeeded => "SUCCESS",
        NodeStatus::Failed => "FAIL",
        NodeStatus::Skipped => "SKIPPED",
        NodeStatus::Cancelled => "CANCELLED",
    }
}

pub fn attempt_status(status: AttemptStatus) -> &'static str {
    match status {
        AttemptStatus::Running => "PROCESSING",
        AttemptStatus::Succeeded => "SUCCESS",
        AttemptStatus::Failed => "FAIL",
        AttemptStatus::Cancelled => "CANCELLED",
        AttemptStatus::Lost => "LOST",
        AttemptStatus::Unknown => "UNKNOWN",
    }
}

/// The lowercase form for use in a sentence.
pub fn run_status_label(status: RunStatus) -> &'static str {
    match status {
        RunStatus::Running => "running",
        RunStatus::Succeeded => "done",
        RunStatus::Failed => "failed",
        RunStatus::Cancelled => "cancelled",
    }
}

pub fn paused(by: &str) -> String {
    if by.is_empty() {
        "paused".to_owned()
    } else {
        format!("paused by {by}")
    }
}

/// The state of a run that waits for approvals, given the first such step and their total number.
pub fn awaiting_approval(step: &str, total: usize) -> String {
    let step = format_step_path(step);
    match total {
        0 | 1 => format!("waiting for approval: {step}"),
        _ => format!("waiting for {total} approvals: {step}, …"),
    }
}

pub fn node_status_label(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Waiting | NodeStatus::Ready => "waiting",
        NodeStatus::Leased => "running",
        NodeStatus::Succeeded => "done",
        NodeStatus::Failed => "failed",
        NodeStatus::Skipped => "skipped",
        NodeStatus::Cancelled => "cancelled",
    }
}

pub fn attempt_status_label(status: AttemptStatus) -> &'static str {
    match status {
        AttemptStatus::Running => "running",
        AttemptStatus::Succeeded => "done",
        AttemptStatus::Failed => "failed",
        AttemptStatus::Cancelled => "cancelled",
        AttemptStatus::Lost => "lost",
        AttemptStatus::Unknown => "unknown",
    }
}

/// How a step has failed: `exit 1`, `rejected by ann`.
pub fn failure_reason(node: &NodeRecord) -> String {
    if !node.reason.is_empty() {
        return node.reason.to_string();
    }
    match node.attempts.last() {
        Some(AttemptRecord {
            reason: Some(reason),
            ..
        }) => exit_reason(*reason),
        Some(last) => attempt_status(last.status).to_owned(),
        None => "failed".to_owned(),
    }
}

/// The error line of a failed step, or else how it has failed.
pub fn failure_summary(node: &NodeRecord) -> String {
    match node.attempts.last().map_or("", AttemptRecord::error_line) {
        "" => failure_reason(node),
        line => line.to_owned(),
    }
}

/// The cause of an attempt's end; empty if its status says enough.
pub fn attempt_cause(attempt: &AttemptRecord) -> String {
    match (attempt.reason, attempt.status) {
        (Some(reason), _) => exit_reason(reason),
        (None, AttemptStatus::Lost) => "interrupted: lost contact with the step".to_owned(),
        (None, _) => String::new(),
    }
}

/// Separates the reason for the end of a step from advice on what to do next, if it has any.
pub const HELP_SEPARATOR: &str = "; help: ";

/// Splits a reason at its [`HELP_SEPARATOR`], if it has one.
pub fn split_help(reason: &str) -> (&str, Option<&str>) {
    match reason.split_once(HELP_SEPARATOR) {
        Some((cause, help)) => (cause, Some(help)),
        None => (reason, None),
    }
}

/// A race with its advice, in one line.
pub fn race(race: &Race) -> String {
    format!("{race}{HELP_SEPARATOR}{}", race.help())
}

/// The cause of a failure for display: `exit 1`, `killed by SIGKILL`, `time limit`.
pub fn exit_reason(reason: ExitReason) -> String {
    match reason {
        ExitReason::Code(code) => format!("exit {code}"),
        ExitReason::Signal(signal) => match signal_name(signal) {
            Some(name) => format!("killed by {name}"),
            None => format!("killed by signal {signal}"),
        },
        ExitReason::TimeLimit => "time limit".to_owned(),
        ExitReason::NotStarted(ENOKEY) => "not started: cannot load a secret".to_owned(),
        ExitReason::NotStarted(ENODATA) => "not started: cannot get its inputs".to_owned(),
        ExitReason::NotStarted(errno) => {
            format!(
                "failed to start: {}",
                std::io::Error::from_raw_os_error(errno)
            )
        }
        ExitReason::InvalidOutput => "invalid outputs".to_owned(),
        ExitReason::OutOfMemory => "killed: out of memory".to_owned(),
        ExitReason::ProcessLimit => "killed: too many processes".to_owned(),
        ExitReason::OutOfDisk => "out of disk space".to_owned(),
        ExitReason::OutOfGpuMemory => "out of GPU memory".to_owned(),
    }
}

/// The errno of a step that fails because a secret is missing or its provider failed.
const ENOKEY: i32 = 126;
/// The errno of a step whose code or input files cannot be provided.
const ENODATA: i32 = 61;

/// The cause of a failure for programs: `exit=1`, `signal=9`, `reason=TIME_LIMIT`.
pub fn exit_field(reason: ExitReason) -> String {
    match reason {
        ExitReason::Code(code) => format!("exit={code}"),
        ExitReason::Signal(signal) => format!("signal={signal}"),
        ExitReason::TimeLimit => "reason=TIME_LIMIT".to_owned(),
        ExitReason::NotStarted(errno) => format!("reason=NOT_STARTED errno={errno}"),
        ExitReason::InvalidOutput => "reason=BAD_OUTPUT".to_owned(),
        ExitReason::OutOfMemory => "reason=OUT_OF_MEMORY".to_owned(),
        ExitReason::ProcessLimit => "reason=PROCESS_LIMIT".to_owned(),
        ExitReason::OutOfDisk => "reason=OUT_OF_DISK".to_owned(),
        ExitReason::OutOfGpuMemory => "reason=OUT_OF_GPU_MEMORY".to_owned(),
    }
}

fn signal_name(signal: u8) -> Option<&'static str> {
    Some(match signal {
        1 => "SIGHUP",
        2 => "SIGINT",
        3 => "SIGQUIT",
        4 => "SIGILL",
        6 => "SIGABRT",
        7 => "SIGBUS",
        8 => "SIGFPE",
        9 => "SIGKILL",
        11 => "SIGSEGV",
        13 => "SIGPIPE",
        14 => "SIGALRM",
        15 => "SIGTERM",
        24 => "SIGXCPU",
        25 => "SIGXFSZ",
        _ => return None,
    })
}

/// Formats like a Python `datetime` with a time zone: `2023-12-15 16:08:51.869129+00:00`.
pub fn format_time(at: WallTime) -> String {
    let (year, month, day, hour, minute, second, micros) = at.civil();
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{micros:06}+00:00")
}

/// Formats like a Python `timedelta`: `0:00:00.009299`.
pub fn format_span(span: Span) -> String {
    let seconds = span.0 / 1_000_000;
    let micros = span.0 % 1_000_000;
    let days = seconds / 86_400;
    let rest = seconds % 86_400;
    let mut text = match days {
        0 => String::new(),
        1 => "1 day, ".to_owned(),
        _ => format!("{days} days, "),
    };

    text += &format!("{}:{:02}:{:02}", rest / 3_600, rest / 60 % 60, rest % 60);
    if micros > 0 {
        text += &format!(".{micros:06}");
    }
    text
}

/// Formats the duration of an attempt; None for a lost attempt, whose end is unknown.
pub fn format_attempt_duration(status: AttemptStatus, duration: Span) -> Option<String> {
    status.has_duration().then(|| format_span_short(duration))
}

/// `in 2m10s to 5m00s, based on 12 earlier runs`
pub fn format_eta(eta: Eta, now: WallTime) -> String {
    match eta {
        Eta::Between {
            earliest,
            latest,
            runs,
        } => {
            let [first, last] = [earliest, latest].map(|at| format_span_short(at.since(now)));
            let range = if first == last {
                first
            } else {
                format!("{first} to {last}")
            };
            format!("in {range}, based on {runs} earlier runs")
        }
        Eta::Late { longest, runs } => {
            let longest = format_span_short(longest);
            format!("later than usual: {runs} earlier runs took at most {longest}")
        }
    }
}

/// A value with a description in place of each reference to data, and views of objects.
pub fn describe_references(value: &Value) -> Value {
    if reference::is_reference(value)
        && let Ok(found) = reference::ResultReference::from_value(value)
    {
        return Value::text(&format!("{}{found}", reference::ARGUMENT_PREFIX));
    }
    let value = python_objects::with_views(value);
    data::replace_references(&value, |reference| {
        Some(Value::text(&format_data(reference)))
    })
}

/// Describes how much of an attempt's output is missing; empty if it is complete.
pub fn missing_output(attempt: &AttemptRecord) -> String {
    match attempt.log {
        Some(log) if log.dropped_bytes > 0 => {
            format!("{} of output dropped", format_bytes(log.dropped_bytes))
        }
        _ => String::new(),
    }
}

/// Why a step with `cache` has no cache status.
pub fn missing_cache_status(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Succeeded => "cache not used: the step ran without a lookup",
        _ => "not cached: the step has not succeeded",
    }
}

/// What `dagmar why` says about a Python step that could not be forked, or not with all its packages.
pub fn cold_start(reason: &str) -> String {
    format!("repeated some imports, which is slower: {reason}")
}

/// Ends a text that is too long with an ellipsis.
pub fn shorten(mut text: String, chars_max: usize) -> String {
    if let Some((end, _)) = text.char_indices().nth(chars_max) {
        text.replace_range(end.., "…");
    }
    text
}

/// A value as JSON, in which data is described by its content.
pub fn describe_value(value: &Value) -> String {
    let described = data::replace_references(value, |reference| {
        Some(Value::text(&describe_content(reference)))
    });
    // The hash tells apart different objects that have the same view.
    let described = python_objects::replace_objects(&described, |view, object| {
        let view = Value::from_raw_json(view).unquoted();
        let hash = Digest::of(object.as_bytes());
        Value::text(&format!("{view} (object {hash:.12})"))
    });
    described.raw_json().to_owned()
}

/// Describes data without its name and its location, which comparisons ignore.
fn describe_content(reference: &DataRef) -> String {
    let hash = reference.hash();
    let size = format_bytes(reference.size());
    match reference {
        DataRef::File { .. } => format!("file {hash:.12} ({size})"),
        DataRef::Dir { tree, .. } => {
            format!("directory {hash:.12} ({})", format_tree(tree))
        }
        DataRef::Object { type_name, .. } => format!("{type_name} {hash:.12} ({size})"),
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::data::{DataRef, TreeRef};

    use super::*;

    #[test]
    fn references_to_data_are_described() {
        let hash = dagmar_types::ids::Digest([0xab; 32]);
        let dir = |files| {
            let tree = TreeRef {
                root: Default::default(),
                hash,
                files,
                size: 2_000,
            };
            describe_references(
                &DataRef::Dir {
                    name: "raw".into(),
                    tree,
                }
                .to_value(),
            )
            .unquoted()
        };

        assert_eq!(dir(1), "raw/ (1 file, 2.0 kB, abababab)");
        assert_eq!(dir(999), "raw/ (999 files, 2.0 kB, abababab)");
        assert_eq!(dir(1_000), "raw/ (1,000 files, 2.0 kB, abababab)");
        assert_eq!(dir(12_345_678), "raw/ (12,345,678 files, 2.0 kB, abababab)");
    }

    #[test]
    fn times_are_formatted_like_python() {
        assert_eq!(
            format_time(WallTime(1_702_656_531_869_129)),
            "2023-12-15 16:08:51.869129+00:00"
        );
        assert_eq!(format_span(Span(9_299)), "0:00:00.009299");
        assert_eq!(format_span(Span::from_secs(3_661)), "1:01:01");
        assert_eq!(
            format_span(Span::from_secs(2 * 86_400 + 5)),
            "2 days, 0:00:05"
        );
    }

    #[test]
    fn exit_reasons_have_names() {
        assert_eq!(exit_reason(ExitReason::Code(3)), "exit 3");
        assert_eq!(exit_reason(ExitReason::Signal(9)), "killed by SIGKILL");
        assert_eq!(exit_reason(ExitReason::Signal(40)), "killed by signal 40");
        assert!(exit_reason(ExitReason::NotStarted(2)).contains("No such file"));
    }
}
