//! The attempts of a step in a run log.

use dagmar_types::collections::SortedMap;
use dagmar_types::context::{CodeIdentity, ProjectEdit};
use dagmar_types::graph::StepArgument;
use dagmar_types::limits::REPEATED_VALUE_BYTES_MAX;
use dagmar_types::time::WallTime;
use serde::{Serialize, Serializer};

use super::RunLogHeader;
use super::writer::{RawJson, Values};
use crate::{AttemptRecord, AttemptStatus, NodeRecord, RunRecord, display};

/// How many changed files each attempt names.
const CHANGED_FILES_MAX: usize = 20;

/// Only one attempt is converted at a time, because each repeats the parameters of the run.
pub(super) struct Attempts<'a> {
    pub(crate) node: &'a NodeRecord,
    /// The `with` of the step.
    pub(crate) arguments: Option<&'a [StepArgument]>,
    pub(crate) header: RunLogHeader<'a>,
}

impl Serialize for Attempts<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let attempts = self.node.attempts.iter();
        serializer.collect_seq(attempts.map(|attempt| self.convert(attempt)))
    }
}

#[derive(Serialize)]
struct Attempt<'a> {
    attempt_number: u32,
    start_time: Option<String>,
    end_time: Option<String>,
    duration: String,
    status: &'a str,
    message: String,
    #[serde(flatten)]
    parameters: Parameters<'a>,
    code_snapshot: Option<String>,
    /// The files of the project that were edited while the attempt ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    changed_file_count: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changed_files: Vec<&'a str>,
    code_identity: Option<Code>,
    worker: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ranks: Vec<Rank<'a>>,
    last_lines: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    error_line: &'a str,
    usage: Option<Usage>,
    /// None for a truncated log too, because its range is unknown.
    log: Option<Log>,
    granted_index: u64,
    recorded_index: Option<u64>,
}

#[derive(Serialize)]
struct Rank<'a> {
    worker: &'a str,
    status: &'a str,
    message: String,
}

#[derive(Serialize)]
struct Usage {
    cpu_seconds: f64,
    peak_memory_bytes: u64,
    requested_cpus: f64,
    requested_memory_bytes: Option<u64>,
}

#[derive(Serialize)]
struct Log {
    segment: u32,
    offset: u64,
    length: u64,
    dropped: u64,
}

impl<'a> Attempts<'a> {
    fn convert(&self, attempt: &'a AttemptRecord) -> Attempt<'a> {
        let Attempts { node, header, .. } = *self;
        // The time 0 means that the start was never reported.
        let has_start_time = attempt.started_at != WallTime(0);
        let has_ended = attempt.status != AttemptStatus::Running;
        let ended_at = attempt.started_at.plus(attempt.duration);

        let context = &header.record.context;
        let snapshot = context.snapshot_at(&node.path, Some(attempt.started_at));
        let commit = node.code_identity(context, header.code, attempt);
        let changed = ProjectEdit::names(attempt.project_edits(context));

        let ranks = attempt.ranks.iter().map(|rank| Rank {
            worker: &rank.worker,
            status: display::attempt_status(rank.status),
            message: rank.reason.map(display::exit_reason).unwrap_or_default(),
        });
        let log = attempt.log.filter(|range| !range.is_truncated());
        Attempt {
            attempt_number: attempt.number,
            start_time: has_start_time.then(|| display::format_time(attempt.started_at)),
            end_time: (has_start_time && has_ended).then(|| display::format_time(ended_at)),
            duration: display::format_span(attempt.duration),
            status: display::attempt_status(attempt.status),
            message: display::attempt_cause(attempt),
            parameters: match self.arguments {
                Some(arguments) => Parameters::of_arguments(attempt, arguments),
                None => Parameters::of_run(attempt, header.record),
            },
            code_snapshot: snapshot.map(|snapshot| snapshot.to_string()),
            changed_file_count: (!changed.is_empty()).then_some(changed.len()),
            changed_files: changed.into_iter().take(CHANGED_FILES_MAX).collect(),
            code_identity: commit.cloned().map(Code::of),
            worker: &attempt.worker,
            ranks: ranks.collect(),
            last_lines: &attempt.last_lines,
            error_line: attempt.error_line(),
            usage: attempt.usage.as_ref().map(|usage| Usage {
                cpu_seconds: usage.cpu_time.0 as f64 / 1e6,
                peak_memory_bytes: usage.peak_memory,
                requested_cpus: f64::from(usage.requested_cpu_millis) / 1e3,
                requested_memory_bytes: (usage.requested_memory > 0)
                    .then_some(usage.requested_memory),
            }),
            log: log.map(|log| Log {
                segment: log.segment,
                offset: log.offset,
                length: log.length,
                dropped: log.dropped_bytes,
            }),
            granted_index: attempt.grant_index.0,
            recorded_index: has_ended.then_some(attempt.record_index.0),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Code {
    code_identifier: String,
    code_identifier_type: String,
    code_identifier_dependable: bool,
    code_identifier_url: String,
    code_identifier_message: String,
}

impl Code {
    pub fn of(code: CodeIdentity) -> Self {
        Code {
            code_identifier: code.identifier,
            code_identifier_type: code.kind,
            code_identifier_dependable: code.dependable,
            code_identifier_url: code.url,
            code_identifier_message: code.message,
        }
    }
}

#[derive(Default, Serialize)]
struct Parameters<'a> {
    parameters: Values<'a>,
    /// The names of long values that the run log has elsewhere. A list of a million items would
    /// otherwise be repeated a million times.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    parameters_as_at_start: Vec<&'a str>,
}

impl<'a> Parameters<'a> {
    /// The record of an attempt lacks the long values that the graph or the run already has.
    fn of_arguments(attempt: &'a AttemptRecord, arguments: &'a [StepArgument]) -> Self {
        let mut json = Parameters::default();
        for name in arguments.iter().map(StepArgument::name) {
            match attempt.parameter(name) {
                Some(value) => json.parameters.0.push((name, RawJson(value.raw_json()))),
                None => json.parameters_as_at_start.push(name),
            }
        }
        json
    }

    /// The initial parameters of the run, overlaid by those that the attempt saw in addition.
    fn of_run(attempt: &'a AttemptRecord, record: &'a RunRecord) -> Self {
        // None stands for a long initial value.
        let mut values = SortedMap::new();
        for (name, value) in &record.initial_parameters {
            let is_short = value.raw_json().len() <= REPEATED_VALUE_BYTES_MAX;
            values.insert(&**name, is_short.then_some(value));
        }
        for (name, value) in &attempt.parameters {
            values.insert(&**name, Some(value));
        }

        let mut json = Parameters::default();
        for (name, value) in values {
            match value {
                Some(value) => json.parameters.0.push((name, RawJson(value.raw_json()))),
                None => json.parameters_as_at_start.push(name),
            }
        }
        json
    }
}
