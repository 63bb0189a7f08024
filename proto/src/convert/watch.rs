//! Conversion of progress, changes and log output for clients that follow a run.
//!
//! `wire_struct!` generates both directions from a list of fields; [`super::fields`] explains its
//! syntax.

use dagmar_run_log::watch::{
    AttemptEnd, LogEnd, LogFragment, RunChange, RunProgress, StepChange, StepProgress,
};
use dagmar_types::log_text::LogStream;
use dagmar_types::step_path::{format_step_path, to_dot_path};

use super::MalformedMessage;
use super::fields::{required_field, step_path, wire_struct};
use super::scalars::{required, run_status_from_wire, run_status_to_wire, timestamp, wall_time};
use crate::v1;

impl From<&RunChange> for v1::WatchRunResponse {
    fn from(change: &RunChange) -> Self {
        use v1::watch_run_response::Change as Wire;
        let change = match change {
            RunChange::Started { at } => Wire::Started(v1::RunStarted {
                time: Some(timestamp(*at)),
            }),
            RunChange::Step(step) => Wire::Step(step.into()),
            RunChange::Warning { at, path, message } => Wire::Warning(v1::StepWarning {
                time: Some(timestamp(*at)),
                path: format_step_path(path),
                message: message.to_string(),
            }),
            RunChange::Missed { count } => Wire::Missed(v1::ChangesMissed { count: *count }),
            RunChange::Ended { at, status, reason } => Wire::Ended(v1::RunEnded {
                time: Some(timestamp(*at)),
                status: run_status_to_wire(*status),
                reason: reason.to_string(),
            }),
        };

        v1::WatchRunResponse {
            change: Some(change),
        }
    }
}

impl TryFrom<v1::WatchRunResponse> for RunChange {
    type Error = MalformedMessage;

    fn try_from(message: v1::WatchRunResponse) -> Result<Self, MalformedMessage> {
        use v1::watch_run_response::Change as Wire;
        Ok(match required(message.change, "change")? {
            Wire::Started(started) => RunChange::Started {
                at: wall_time(&required(started.time, "time")?),
            },
            Wire::Step(step) => RunChange::Step(step.try_into()?),
            Wire::Warning(warning) => RunChange::Warning {
                at: wall_time(&required(warning.time, "time")?),
                path: step_path::from_wire(warning.path, "path")?,
                message: warning.message.into(),
            },
            Wire::Missed(missed) => RunChange::Missed {
                count: missed.count,
            },
            Wire::Ended(ended) => RunChange::Ended {
                at: wall_time(&required(ended.time, "time")?),
                status: run_status_from_wire(ended.status)?,
                reason: ended.reason.into(),
            },
        })
    }
}

wire_struct! {
    StepChange <=> StepChange {
        at => time with required_field,
        path with step_path,
        status,
        attempt,
        ended,
        reason,
        item,
        index,
    }
}

wire_struct! {
    AttemptEnd <=> AttemptEnd {
        number,
        status,
        reason => exit_reason,
        duration with required_field,
        last_line,
        is_cached,
    }
}

wire_struct! {
    RunProgress <=> GetProgressResponse {
        summary with required_field,
        steps,
        omitted_step_count,
        nested_maps,
    }
}

wire_struct! {
    StepProgress <=> StepProgress {
        name with step_path,
        status,
        attempt,
        started_at => start_time,
        duration,
        is_map,
        frame_count,
        succeeded_frame_count,
        failed_frame_count,
        counts with required_field,
        reason,
        is_cached,
    }
}

impl From<LogFragment> for v1::ReadLogsResponse {
    fn from(fragment: LogFragment) -> Self {
        v1::ReadLogsResponse {
            path: format_step_path(&fragment.path),
            attempt: fragment.attempt,
            is_stderr: fragment.stream == LogStream::Stderr,
            is_metrics: fragment.stream == LogStream::Metrics,
            is_usage: fragment.stream == LogStream::Usage,
            data: fragment.bytes,
            time: fragment.at.map(timestamp),
            omitted_bytes: fragment.omitted_bytes,
            end: fragment.end.map(|end| v1::LogEnd {
                dropped_bytes: end.dropped_bytes,
                is_truncated: end.is_truncated,
            }),
            // Set by the gRPC handler, which counts the bytes that it has sent.
            next_offset: 0,
        }
    }
}

impl From<v1::ReadLogsResponse> for LogFragment {
    fn from(message: v1::ReadLogsResponse) -> Self {
        LogFragment {
            path: to_dot_path(&message.path).into(),
            attempt: message.attempt,
            stream: match message {
                _ if message.is_usage => LogStream::Usage,
                _ if message.is_metrics => LogStream::Metrics,
                _ if message.is_stderr => LogStream::Stderr,
                _ => LogStream::Stdout,
            },
            at: message.time.as_ref().map(wall_time),
            omitted_bytes: message.omitted_bytes,
            bytes: message.data,
            end: message.end.map(|end| LogEnd {
                dropped_bytes: end.dropped_bytes,
                is_truncated: end.is_truncated,
            }),
        }
    }
}
