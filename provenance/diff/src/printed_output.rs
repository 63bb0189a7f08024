//! Compares what the steps of two runs have printed, for `diff` and `reproduce`.
//!
//! Only the last attempt of a step counts. Its two streams are compared separately, because the
//! order in which a worker receives them is a matter of chance. A log is not always what the step
//! printed: it can be truncated, masked or lost. Such a log can prove a difference, but never that
//! the output was the same.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use anstream::adapter::strip_str;
use dagmar_api::RunAccess;
use dagmar_api::steps::for_each_step;
use dagmar_run_log::watch::{LogFragment, LogQuery};
use dagmar_run_log::{AttemptRecord, NodeRecord, NodeStatus, RunRecord};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_bytes;
use dagmar_types::ids::{Digest, RunId, Sha256, check_run_id};
use dagmar_types::inputs::StepInput;
use dagmar_types::log_text::LogStream;

use crate::compare::varying_outputs;
use crate::recorded_run::RecordedRun;

/// The name of a step's standard output, in reports and in `varies`.
pub const STDOUT: &str = "stdout";

/// The name of the worker that executes a run in a directory.
const LOCAL_WORKER: &str = "local";

/// How much of the logs of one run is read.
const READ_BYTES_MAX: usize = 1 << 30;
/// How much text is kept to show the first line that differs: of one stream, and of one run.
const START_BYTES_MAX: usize = 1 << 20;
const KEPT_BYTES_MAX: usize = 16 << 20;
/// How many runs are searched for the log of a result that `--use-cached` has passed on.
const EARLIER_RUNS_MAX: usize = 8;
/// A worker replaces the value of a secret by this many asterisks.
const MASK_LENGTH: usize = 3;
/// How much of a line is shown: before the first character that differs, and in total.
const CONTEXT_CHARS: usize = 30;
const EXCERPT_CHARS_MAX: usize = 200;

/// How one stream of a step compares between two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Printed {
    /// The step printed nothing in either run, or did not run in both.
    Nothing,
    Same,
    /// The pipeline declares that the output may differ.
    Varies,
    /// Holds the first line that differs. It is None for a run whose output has ended before.
    Different([Option<String>; 2]),
    Unknown(LogGap),
}

/// Why a log does not show all that a step has printed or recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogGap {
    Truncated,
    Masked,
    Missing,
    TooLarge,
}

impl fmt::Display for LogGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LogGap::Truncated => "a log is truncated",
            LogGap::Masked => "a secret is masked in the logs",
            LogGap::Missing => "a log is missing",
            LogGap::TooLarge => "the logs of the run are too large",
        })
    }
}

/// Summaries of the logs of two runs. Arrays of two hold the left and the right run.
pub struct PrintedOutputs<'a> {
    runs: [&'a RecordedRun<'a>; 2],
    logs: [Logs; 2],
}

impl<'a> PrintedOutputs<'a> {
    pub fn read(access: &dyn RunAccess, runs: [&'a RecordedRun<'a>; 2]) -> Result<Self, Error> {
        let logs = [Logs::read(access, runs[0])?, Logs::read(access, runs[1])?];
        Ok(PrintedOutputs { runs, logs })
    }

    /// Compares the standard output of the step at a dot path.
    pub fn stdout(&self, path: &str) -> Result<Printed, Error> {
        let printed = self.compare(path, |log| &log.stdout)?;
        if matches!(printed, Printed::Nothing | Printed::Same) {
            return Ok(printed);
        }
        let patterns = self.runs.map(|run| varying_outputs(&run.graph, path));
        if patterns
            .iter()
            .flatten()
            .any(|pattern| pattern.matches(STDOUT))
        {
            return Ok(Printed::Varies);
        }
        Ok(printed)
    }

    /// Compares the standard error, which also has progress bars and Dagmar's own messages.
    pub fn stderr(&self, path: &str) -> Result<Printed, Error> {
        self.compare(path, |log| &log.stderr)
    }

    /// The run that has the log of a step of the left (0) or the right (1) run, with all its metrics.
    pub(crate) fn run_with_log(&self, side: usize, path: &str) -> Result<RunId, LogGap> {
        let path = self.runs[side].recorded_path(path);
        let Some(Some(log)) = self.logs[side].steps.get(path) else {
            return Err(LogGap::Missing);
        };
        match log.state.gap() {
            Some(gap) => Err(gap),
            None => log.run.clone().ok_or(LogGap::Missing),
        }
    }

    fn compare(&self, path: &str, select: fn(&StepLog) -> &Stream) -> Result<Printed, Error> {
        let log_of = |side: usize| {
            let run = self.runs[side];
            // After renumbering, the logs can have another step under a path that the run lacks.
            run.steps().ok()?.at(path)?;
            self.logs[side].steps.get(run.recorded_path(path))
        };
        let [Some(left), Some(right)] = [0, 1].map(log_of) else {
            return Ok(Printed::Nothing);
        };
        let silent = StepLog::default();
        let logs = [left, right].map(|log| log.as_deref().unwrap_or(&silent));
        let printed = compare_streams(logs.map(select), logs.map(StepLog::gap));
        if printed == Printed::Same
            && select(logs[0]).has_mask()
            && self.may_secrets_differ(path)?
        {
            return Ok(Printed::Unknown(LogGap::Masked));
        }
        Ok(printed)
    }

    /// Whether asterisks in the logs of a step may stand for different values in the two runs.
    fn may_secrets_differ(&self, path: &str) -> Result<bool, Error> {
        let tasks = self.runs.iter().filter_map(|run| run.graph.task_at(path));
        let secrets: Vec<StepInput> = tasks
            .flat_map(|task| task.secrets.all())
            .map(|(_, name)| StepInput::Secret(name.clone()))
            .collect();
        if secrets.is_empty() {
            return Ok(false);
        }

        // A trace has a salted hash of each secret that its step was given.
        let mut hashes = Vec::new();
        for run in self.runs {
            if let Some(step) = run.steps()?.at(path) {
                hashes.extend(run.trace(step)?.map(|trace| trace.key.parts));
            }
        }
        let [left, right] = &hashes[..] else {
            return Ok(true);
        };
        let is_same = |secret| left.contains_key(secret) && left.get(secret) == right.get(secret);
        Ok(!secrets.iter().all(is_same))
    }
}

/// What the steps of one run have printed.
#[derive(Default)]
struct Logs {
    /// Has an entry for each step that ran. It is None if the step printed nothing, so that a run
    /// with many silent steps takes little memory.
    steps: HashMap<Arc<str>, Option<Box<StepLog>>>,
    read_bytes: usize,
    kept_bytes: usize,
}

impl Logs {
    fn read(access: &dyn RunAccess, run: &RecordedRun<'_>) -> Result<Logs, Error> {
        let mut logs = Logs::default();
        for step in run.steps()?.iter() {
            let has_result = matches!(step.status, NodeStatus::Succeeded | NodeStatus::Failed);
            if has_result && run.graph.task_at(&step.path).is_some() {
                let path = run.recorded_path(&step.path).into();
                logs.register_step(
                    &run.record,
                    &NodeRecord {
                        path,
                        ..step.clone()
                    },
                );
            }
        }
        logs.read_registered(access, &run.record)?;

        let mut record = run.record.clone();
        for _ in 0..EARLIER_RUNS_MAX {
            match logs.read_reused(access, &record)? {
                Some(earlier) => record = earlier,
                None => break,
            }
        }
        Ok(logs)
    }

    /// Notes where the log of a step is to be found.
    fn register_step(&mut self, record: &RunRecord, step: &NodeRecord) {
        let state = match step.attempts.last() {
            Some(attempt) if attempt.log.is_some() => Some(LogState::Unread(attempt.number)),
            Some(attempt) if was_left_behind(record, attempt) => {
                Some(LogState::Gap(LogGap::Missing))
            }
            Some(_) => None,
            None if step.status == NodeStatus::Succeeded
                && record.context.original_run_id.is_some() =>
            {
                Some(LogState::InEarlierRun)
            }
            // The step has ended without a process.
            None => None,
        };
        let log = state.map(|state| StepLog {
            run: Some(record.run_id.clone()),
            state,
            ..StepLog::default()
        });
        self.steps.insert(step.path.clone(), log.map(Box::new));
    }

    /// Reads the logs of the results that a run has taken from an earlier one with `--use-cached`.
    /// Returns the record of that run, or None if there is none.
    fn read_reused(
        &mut self,
        access: &dyn RunAccess,
        record: &RunRecord,
    ) -> Result<Option<RunRecord>, Error> {
        let Some(earlier) = &record.context.original_run_id else {
            return Ok(None);
        };
        let earlier = match access.run_log(&check_run_id(earlier)?) {
            Err(error) if error.code == Code::NotFound => return Ok(None),
            run_log => run_log?,
        };

        for_each_step(earlier.entries, |step| {
            let log = self.steps.get(&step.path).and_then(Option::as_ref);
            let is_wanted = log.is_some_and(|log| log.state == LogState::InEarlierRun);
            // The earlier run may have been retried since, or replaced by another of its name.
            let last = step.attempts.last();
            let is_newer = last.is_some_and(|attempt| attempt.started_at > record.submitted_at);
            if is_wanted && !is_newer && step.status == NodeStatus::Succeeded {
                self.register_step(&earlier.record, &step);
            }
            Ok(())
        })?;
        self.read_registered(access, &earlier.record)?;
        Ok(Some(earlier.record))
    }

    fn read_registered(&mut self, access: &dyn RunAccess, record: &RunRecord) -> Result<(), Error> {
        let mut gap = LogGap::Missing;
        for fragment in access.logs(&record.run_id, LogQuery::default())? {
            match fragment {
                Ok(fragment) => self.add(&fragment),
                // Nothing is lost in an outage, so the caller should try again.
                Err(error) if error.code == Code::StoreUnavailable => return Err(error),
                // A log that is damaged or removed gets no end marker, and so stays unread.
                Err(_) => {}
            }
            if self.read_bytes > READ_BYTES_MAX {
                gap = LogGap::TooLarge;
                break;
            }
        }

        for log in self.steps.values_mut().flatten() {
            if matches!(log.state, LogState::Unread(_)) {
                log.state = LogState::Gap(gap);
            }
        }
        Ok(())
    }

    fn add(&mut self, fragment: &LogFragment) {
        self.read_bytes += fragment.bytes.len();
        // The output of a step with `nodes` is that of rank 0, which also gives its result.
        let step = match fragment.path.strip_suffix(".0") {
            Some(step) if !self.steps.contains_key(&fragment.path) => step,
            _ => &fragment.path,
        };
        if let Some(Some(log)) = self.steps.get_mut(step) {
            self.kept_bytes += log.add(fragment, KEPT_BYTES_MAX - self.kept_bytes);
        }
    }
}

/// Whether an attempt ran before its run was sent to a cluster, which does not get its log.
fn was_left_behind(record: &RunRecord, attempt: &AttemptRecord) -> bool {
    record.context.transfer.is_some() && &*attempt.worker == LOCAL_WORKER
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LogState {
    #[default]
    Complete,
    /// The end of the log of the attempt with this number has not been read yet.
    Unread(u32),
    InEarlierRun,
    Gap(LogGap),
}

impl LogState {
    fn gap(self) -> Option<LogGap> {
        match self {
            LogState::Complete => None,
            LogState::Gap(gap) => Some(gap),
            LogState::Unread(_) | LogState::InEarlierRun => Some(LogGap::Missing),
        }
    }
}

/// The output of a step, up to the first gap in its log.
#[derive(Default)]
struct StepLog {
    /// The run in which the log is looked for.
    run: Option<RunId>,
    state: LogState,
    /// Whether the middle of long output was left out. That never affects metrics.
    is_shortened: bool,
    stdout: Stream,
    stderr: Stream,
}

impl StepLog {
    /// Adds a fragment, and returns how many of its bytes were kept, which is at most `room`.
    fn add(&mut self, fragment: &LogFragment, room: usize) -> usize {
        if self.state != LogState::Unread(fragment.attempt) {
            return 0;
        }
        match &fragment.end {
            Some(end) if end.is_truncated || end.dropped_bytes > 0 => {
                self.state = LogState::Gap(LogGap::Truncated);
            }
            Some(_) => self.state = LogState::Complete,
            None => {}
        }
        // A gap counts for both streams, because a cached log does not say which one it affects.
        self.is_shortened |= fragment.omitted_bytes > 0;
        if self.is_shortened {
            return 0;
        }

        match fragment.stream {
            LogStream::Stdout => self.stdout.add(&fragment.bytes, room),
            LogStream::Stderr => self.stderr.add(&fragment.bytes, room),
            LogStream::Metrics | LogStream::Usage => 0,
        }
    }

    fn gap(&self) -> Option<LogGap> {
        if self.is_shortened {
            return Some(LogGap::Truncated);
        }
        self.state.gap()
    }
}

/// A summary of a text that does not depend on how the text was cut into fragments.
#[derive(Default)]
struct Stream {
    length: usize,
    hasher: Sha256,
    /// The first bytes of the text.
    start: Vec<u8>,
    /// The number of asterisks at the end of the text, until that has reached `MASK_LENGTH`.
    asterisks: usize,
}

impl Stream {
    fn add(&mut self, bytes: &[u8], room: usize) -> usize {
        let kept = bytes
            .len()
            .min(room)
            .min(START_BYTES_MAX - self.start.len());
        self.start.extend(&bytes[..kept]);
        self.length += bytes.len();
        self.hasher.update(bytes);
        for byte in bytes {
            if self.has_mask() {
                break;
            }
            self.asterisks = if *byte == b'*' { self.asterisks + 1 } else { 0 };
        }
        kept
    }

    fn has_mask(&self) -> bool {
        self.asterisks == MASK_LENGTH
    }

    fn hash(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// The line around an offset of `start`, with its number. None if the text has ended before.
    fn excerpt(&self, offset: usize, to_text: fn(&[u8]) -> String) -> Option<String> {
        let is_newline = |byte: &u8| *byte == b'\n';
        let (before, after) = self.start.split_at(offset);
        let number = before.split(is_newline).count();
        let equal_part = before.rsplit(is_newline).next()?;
        if equal_part.is_empty() && after.is_empty() {
            return None;
        }

        let line = [equal_part, after.split(is_newline).next()?].concat();
        let equal_chars = to_text(equal_part).chars().count();
        let skipped = equal_chars.saturating_sub(CONTEXT_CHARS);
        let ellipsis = if skipped > 0 { "…" } else { "" };
        let line = to_text(&line);
        let text: String = line.chars().skip(skipped).take(EXCERPT_CHARS_MAX).collect();
        Some(format!("line {number}: {ellipsis}{text}"))
    }
}

/// The lines at which two texts differ. They keep their colour codes only if nothing else differs.
fn excerpts(streams: [&Stream; 2], offset: usize) -> [Option<String>; 2] {
    let exact = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let plain = |bytes: &[u8]| strip_str(&String::from_utf8_lossy(bytes)).to_string();
    let lines = streams.map(|stream| stream.excerpt(offset, plain));
    if lines[0] == lines[1] {
        return streams.map(|stream| stream.excerpt(offset, exact));
    }
    lines
}

fn compare_streams(streams: [&Stream; 2], gaps: [Option<LogGap>; 2]) -> Printed {
    let [left, right] = streams;
    let bytes = left.start.iter().zip(&right.start);
    let common = bytes.take_while(|(left, right)| left == right).count();

    // After the common start, each text is known to continue, known to end, or not known at all.
    let continues = streams.map(|stream| stream.start.len() > common);
    let ends = [0, 1].map(|side| gaps[side].is_none() && streams[side].length == common);
    let differs_there = match continues {
        [true, true] => true,
        [true, false] => ends[1],
        [false, true] => ends[0],
        [false, false] => false,
    };

    if differs_there {
        Printed::Different(excerpts(streams, common))
    } else if let Some(gap) = gaps[0].or(gaps[1]) {
        Printed::Unknown(gap)
    } else if left.hash() != right.hash() {
        Printed::Different(streams.map(|stream| {
            let size = format_bytes(stream.length as u64);
            Some(format!("{:.12} ({size})", stream.hash()))
        }))
    } else if left.length == 0 {
        Printed::Nothing
    } else {
        Printed::Same
    }
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::watch::LogEnd;

    use super::*;

    /// Builds a log from fragments that are separated by `|`. A leading `!` marks stderr, `~` a gap
    /// before the fragment, and `^` another attempt. `$` is the end, and `%` an end after a loss.
    fn log(fragments: &str, mut room: usize) -> StepLog {
        let mut log = StepLog {
            state: LogState::Unread(0),
            ..StepLog::default()
        };
        for text in fragments.split('|') {
            let fragment = LogFragment {
                path: "a".into(),
                attempt: text.starts_with('^').into(),
                stream: if text.starts_with('!') {
                    LogStream::Stderr
                } else {
                    LogStream::Stdout
                },
                at: None,
                omitted_bytes: text.starts_with('~').into(),
                bytes: text.trim_start_matches(['!', '~', '$', '%']).into(),
                end: text.starts_with(['$', '%']).then(|| LogEnd {
                    dropped_bytes: (text == "%").into(),
                    is_truncated: false,
                }),
            };
            room -= log.add(&fragment, room);
        }
        log
    }

    fn compare(texts: [&str; 2], room: usize) -> Printed {
        let [left, right] = texts.map(|text| log(text, room));
        compare_streams([&left.stdout, &right.stdout], [left.gap(), right.gap()])
    }

    fn different(lines: [&str; 2]) -> Printed {
        Printed::Different(lines.map(|line| (!line.is_empty()).then(|| line.to_owned())))
    }

    #[test]
    fn only_complete_logs_are_the_same() {
        for (texts, expected) in [
            (["$", "!a|$"], Printed::Nothing),
            (
                ["\x1b[0ma|$", "\x1b[0mb|$"],
                different(["line 1: a", "line 1: b"]),
            ),
            (
                ["\x1b[0ma|$", "a|$"],
                different(["line 1: \x1b[0ma", "line 1: a"]),
            ),
            (["a|!x|b|$", "^c|!x|ab|$"], Printed::Same),
            (
                ["a\nb1\nc|$", "a\nb2|$"],
                different(["line 2: b1", "line 2: b2"]),
            ),
            (["a\n|$", "a\nb|$"], different(["", "line 2: b"])),
            (["a\nb|%", "a\n|$"], different(["line 2: b", ""])),
            (["a|~c|$", "b|~c|$"], different(["line 1: a", "line 1: b"])),
            (["a|~c|$", "a|~c|$"], Printed::Unknown(LogGap::Truncated)),
            (["a|~c|$", "abc|$"], Printed::Unknown(LogGap::Truncated)),
            (["ab|$", "a|%"], Printed::Unknown(LogGap::Truncated)),
            (["", "$"], Printed::Unknown(LogGap::Missing)),
        ] {
            assert_eq!(compare(texts, 100), expected, "{texts:?}");
        }
    }

    #[test]
    fn text_that_is_not_kept_is_compared_by_its_hash() {
        assert_eq!(compare(["ab|c|$", "a|bc|$"], 1), Printed::Same);
        assert!(matches!(
            compare(["abc|$", "abd|$"], 1),
            Printed::Different(_)
        ));
    }

    #[test]
    fn a_long_line_is_shown_where_it_differs() {
        let texts = [1, 2].map(|end| format!("{}{end}|$", "é".repeat(99)));
        let lines = [1, 2].map(|end| Some(format!("line 1: …{}{end}", "é".repeat(CONTEXT_CHARS))));
        assert_eq!(
            compare([&texts[0], &texts[1]], 999),
            Printed::Different(lines)
        );
    }

    #[test]
    fn a_mask_is_found_across_fragments() {
        assert!(log("a*|**b|$", 0).stdout.has_mask());
        assert!(!log("**a*|$", 0).stdout.has_mask());
    }
}
