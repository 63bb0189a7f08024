//! Formatting of statuses, causes, times and sizes, for run logs and for display.
//!
//! There are two styles. JSON run logs are compatible with those of Magnus, a workflow engine in
//! Python, and have `SUCCESS` and `0:03:12`. Text for people has `done` and `3m12s`.

use super::eta::Eta;
use super::{AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunState, RunStatus};
use crate::artifact::Artifact;
use crate::data::{self, DataRef, TreeRef, display_path};
use crate::graph::{GPU_SHARE, GPUS, MEMORY, Placement, SecretLocation};
use crate::lease::ExitReason;
use crate::python_objects;
use crate::reference;
use crate::step_path::format_step_path;
use crate::time::{Span, WallTime};
use crate::value::Value;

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
        RunState::Succeeded => run_status(RunStatus::Succeeded),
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

/// Formats thousandths as a decimal number: 2000 as "2", 500 as "0.5".
pub fn format_thousandths(millis: u64) -> String {
    let integer = millis / 1_000;
    match millis % 1_000 {
        0 => integer.to_string(),
        fraction => format!("{integer}.{fraction:03}")
            .trim_end_matches('0')
            .to_owned(),
    }
}

/// Formats milli-cpus: 1000 as "1 CPU", 500 as "0.5 CPUs".
pub fn format_cpus(millis: u64) -> String {
    format_fractional_count(millis, "CPU")
}

/// Formats thousandths of GPUs: 1000 as "1 GPU", 500 as "0.5 GPUs".
pub fn format_gpus(millis: u64) -> String {
    format_fractional_count(millis, "GPU")
}

fn format_fractional_count(millis: u64, noun: &str) -> String {
    let suffix = if millis == 1_000 { "" } else { "s" };
    format!("{} {noun}{suffix}", format_thousandths(millis))
}

/// Formats an amount of a resource besides CPUs: `2 GPUs`, `4.0 GB of memory`, `3 licences`.
pub fn format_amount(name: &str, amount: u64) -> String {
    match name {
        MEMORY => format!("{} of memory", format_bytes(amount)),
        GPUS => format_count(amount, "GPU"),
        GPU_SHARE => format_gpus(amount),
        name => format!("{amount} {name}"),
    }
}

/// Formats the requirements of a step: `1 CPU, 2 GPUs and zone=a`.
pub fn format_requirements(cpu_millis: u32, placement: &Placement) -> String {
    let mut requirements = vec![format_cpus(u64::from(cpu_millis))];
    for (name, amount) in &placement.amounts {
        requirements.push(format_amount(name, *amount));
    }
    for (key, value) in placement.required_labels() {
        requirements.push(match SecretLocation::from_label(key) {
            Some((_, secret)) => format!("the secret `{secret}`"),
            None => format!("{key}={value}"),
        });
    }
    let of_one_worker = match requirements.pop() {
        Some(last) if !requirements.is_empty() => format!("{} and {last}", requirements.join(", ")),
        last => last.unwrap_or_default(),
    };
    match placement.rank_count() {
        1 => of_one_worker,
        nodes => format!("{of_one_worker} on each of {nodes} nodes"),
    }
}

/// Formats a count with a regular noun: `1 step`, `2 steps`, `2 branches`.
pub fn format_count(count: u64, noun: &str) -> String {
    let suffix = if noun.ends_with("ch") { "es" } else { "s" };
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}{suffix}")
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

/// Formats a duration for display: `8ms`, `0.2s`, `41s`, `3m12s`, `2h05m`.
pub fn format_span_short(span: Span) -> String {
    let millis = span.0 / 1_000;
    let seconds = millis / 1_000;
    match seconds {
        0 if millis < 100 => format!("{millis}ms"),
        0..10 => format!("{}.{}s", seconds, millis / 100 % 10),
        10..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats a size for display: `812 bytes`, `4.1 kB`, `32.9 MB`.
pub fn format_bytes(bytes: u64) -> String {
    match bytes {
        1 => "1 byte".to_owned(),
        0..1_000 => format!("{bytes} bytes"),
        1_000..1_000_000 => format!("{}.{} kB", bytes / 1_000, bytes / 100 % 10),
        1_000_000..1_000_000_000 => {
            format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10)
        }
        _ => format!("{}.{} GB", bytes / 1_000_000_000, bytes / 100_000_000 % 10),
    }
}

/// `20,000 files, 200.0 MB`
pub fn format_tree(tree: &TreeRef) -> String {
    let count = with_thousands_separators(&tree.files.to_string());
    let noun = if tree.files == 1 { "file" } else { "files" };
    format!("{count} {noun}, {}", format_bytes(tree.size))
}

fn with_thousands_separators(digits: &str) -> String {
    if digits.len() <= 3 {
        return digits.to_owned();
    }
    let (leading, last_three) = digits.split_at(digits.len() - 3);
    format!("{},{last_three}", with_thousands_separators(leading))
}

/// `model.bin`, or `images/` for a tree.
pub fn artifact_name(artifact: &Artifact) -> String {
    match artifact {
        Artifact::File(file) => file.path.to_string(),
        Artifact::Tree(tree) if tree.base.is_empty() => "./".to_owned(),
        Artifact::Tree(tree) => format!("{}/", tree.base),
    }
}

/// `model.bin (4.1 kB)`, or `images/ (20,000 files, 200.0 MB)`.
pub fn format_artifact(artifact: &Artifact) -> String {
    let size = match artifact {
        Artifact::File(file) => format_bytes(file.size),
        Artifact::Tree(tree) => format_tree(&tree.tree),
    };
    format!("{} ({size})", artifact_name(artifact))
}

/// `raw/ (20,000 files, 200.0 MB, 3fa2c1d0)`, `a.csv (4.1 kB, 3fa2c1d0)`, `numpy.ndarray (400.0 MB)`
pub fn format_data(reference: &DataRef) -> String {
    let size = format_bytes(reference.size());
    let hash = reference.hash();
    match reference {
        DataRef::File { name, .. } => format!("{} ({size}, {hash:.8})", display_path(name)),
        DataRef::Dir { name, tree } => {
            format!("{}/ ({}, {hash:.8})", display_path(name), format_tree(tree))
        }
        DataRef::Object { type_name, .. } => format!("{type_name} ({size})"),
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

/// Ends a text that is too long with an ellipsis.
pub fn shorten(mut text: String, chars_max: usize) -> String {
    if let Some((end, _)) = text.char_indices().nth(chars_max) {
        text.replace_range(end.., "…");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_human_readable() {
        let formatted = [1, 999, 1_000, 32_949_999, 2_500_000_000].map(format_bytes);
        assert_eq!(
            formatted,
            ["1 byte", "999 bytes", "1.0 kB", "32.9 MB", "2.5 GB"]
        );
    }

    #[test]
    fn references_to_data_are_described() {
        let hash = crate::ids::Digest([0xab; 32]);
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
    fn short_durations_are_human_readable() {
        let check = |millis, text: &str| {
            assert_eq!(format_span_short(Span::from_millis(millis)), text);
        };
        check(0, "0ms");
        check(99, "99ms");
        check(204, "0.2s");
        check(9_990, "9.9s");
        check(41_000, "41s");
        check(192_000, "3m12s");
        check(7_500_000, "2h05m");
        check(90_000_000, "1d01h");
    }

    #[test]
    fn exit_reasons_have_names() {
        assert_eq!(exit_reason(ExitReason::Code(3)), "exit 3");
        assert_eq!(exit_reason(ExitReason::Signal(9)), "killed by SIGKILL");
        assert_eq!(exit_reason(ExitReason::Signal(40)), "killed by signal 40");
        assert!(exit_reason(ExitReason::NotStarted(2)).contains("No such file"));
    }
}
