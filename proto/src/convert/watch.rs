//! Conversion of progress, changes and log output for clients that follow a run.

use dagmar_common::ids::LogIndex;
use dagmar_common::record::watch::{
    AttemptEnd, LogEnd, LogFragment, LogStream, RunChange, RunProgress, StepChange, StepProgress,
};
use dagmar_common::step_path::{format_step_path, to_dot_path};

use super::MalformedMessage;
use super::scalars::{
    attempt_status_from_wire, attempt_status_to_wire, duration, exit_reason_from_wire,
    exit_reason_to_wire, node_status_from_wire, node_status_to_wire, required,
    run_status_from_wire, run_status_to_wire, span, timestamp, wall_time,
};
use crate::v1;

impl From<&RunChange> for v1::WatchRunResponse {
    fn from(change: &RunChange) -> Self {
        use v1::watch_run_response::Change as Wire;
        let change = match change {
            RunChange::Started { at } => Wire::Started(v1::RunStarted {
                time: Some(timestamp(*at)),
            }),
            RunChange::Step(step) => Wire::Step(step.into()),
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

impl From<&StepChange> for v1::StepChange {
    fn from(step: &StepChange) -> Self {
        v1::StepChange {
            time: Some(timestamp(step.at)),
            path: format_step_path(&step.path),
            status: node_status_to_wire(step.status),
            attempt: step.attempt,
            ended: step.ended.as_ref().map(|ended| v1::AttemptEnd {
                number: ended.number,
                status: attempt_status_to_wire(ended.status),
                exit_reason: ended.reason.map(exit_reason_to_wire),
                duration: Some(duration(ended.duration)),
                last_line: ended.last_line.to_string(),
                is_cached: ended.is_cached,
            }),
            reason: step.reason.to_string(),
            index: step.index.0,
            item: step.item.to_string(),
        }
    }
}

impl TryFrom<v1::StepChange> for StepChange {
    type Error = MalformedMessage;

    fn try_from(message: v1::StepChange) -> Result<Self, MalformedMessage> {
        let ended = |ended: v1::AttemptEnd| {
            Ok(AttemptEnd {
                number: ended.number,
                status: attempt_status_from_wire(ended.status)?,
                reason: ended.exit_reason.map(exit_reason_from_wire).transpose()?,
                duration: span(&required(ended.duration, "duration")?),
                last_line: ended.last_line.into(),
                is_cached: ended.is_cached,
            })
        };
        Ok(StepChange {
            at: wall_time(&required(message.time, "time")?),
            path: to_dot_path(&message.path).into(),
            status: node_status_from_wire(message.status)?,
            attempt: message.attempt,
            ended: message.ended.map(ended).transpose()?,
            reason: message.reason.into(),
            item: message.item.into(),
            index: LogIndex(message.index),
        })
    }
}

impl From<&RunProgress> for v1::GetProgressResponse {
    fn from(progress: &RunProgress) -> Self {
        let step = |step: &StepProgress| v1::StepProgress {
            name: format_step_path(&step.name),
            status: node_status_to_wire(step.status),
            attempt: step.attempt,
            start_time: step.started_at.map(timestamp),
            duration: step.duration.map(duration),
            frame_count: step.frame_count,
            succeeded_frame_count: step.succeeded_frame_count,
            failed_frame_count: step.failed_frame_count,
            is_map: step.is_map,
            is_cached: step.is_cached,
            counts: Some(step.counts.into()),
            reason: step.reason.to_string(),
        };
        v1::GetProgressResponse {
            summary: Some((&progress.summary).into()),
            steps: progress.steps.iter().map(step).collect(),
            omitted_step_count: progress.omitted_step_count,
            nested_maps: progress.nested_maps.iter().map(step).collect(),
        }
    }
}

impl TryFrom<v1::GetProgressResponse> for RunProgress {
    type Error = MalformedMessage;

    fn try_from(message: v1::GetProgressResponse) -> Result<Self, MalformedMessage> {
        let step = |step: v1::StepProgress| {
            Ok(StepProgress {
                name: to_dot_path(&step.name).into(),
                status: node_status_from_wire(step.status)?,
                attempt: step.attempt,
                started_at: step.start_time.as_ref().map(wall_time),
                duration: step.duration.as_ref().map(span),
                frame_count: step.frame_count,
                succeeded_frame_count: step.succeeded_frame_count,
                failed_frame_count: step.failed_frame_count,
                is_map: step.is_map,
                is_cached: step.is_cached,
                counts: required(step.counts, "counts")?.into(),
                reason: step.reason.into(),
            })
        };
        Ok(RunProgress {
            summary: required(message.summary, "summary")?.try_into()?,
            steps: message
                .steps
                .into_iter()
                .map(step)
                .collect::<Result<_, _>>()?,
            omitted_step_count: message.omitted_step_count,
            nested_maps: message
                .nested_maps
                .into_iter()
                .map(step)
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<LogFragment> for v1::ReadLogsResponse {
    fn from(fragment: LogFragment) -> Self {
        v1::ReadLogsResponse {
            path: format_step_path(&fragment.path),
            attempt: fragment.attempt,
            is_stderr: fragment.stream == LogStream::Stderr,
            is_metrics: fragment.stream == LogStream::Metrics,
            data: fragment.bytes,
            time: fragment.at.map(timestamp),
            omitted_bytes: fragment.omitted_bytes,
            end: fragment.end.map(
                |LogEnd {
                     dropped_bytes,
                     is_truncated,
                 }| v1::LogEnd {
                    dropped_bytes,
                    is_truncated,
                },
            ),
            next_offset: 0,
        }
    }
}

impl From<v1::ReadLogsResponse> for LogFragment {
    fn from(message: v1::ReadLogsResponse) -> Self {
        LogFragment {
            path: to_dot_path(&message.path).into(),
            attempt: message.attempt,
            stream: match (message.is_metrics, message.is_stderr) {
                (true, _) => LogStream::Metrics,
                (false, true) => LogStream::Stderr,
                (false, false) => LogStream::Stdout,
            },
            at: message.time.as_ref().map(wall_time),
            omitted_bytes: message.omitted_bytes,
            bytes: message.data,
            end: message.end.map(
                |v1::LogEnd {
                     dropped_bytes,
                     is_truncated,
                 }| LogEnd {
                    dropped_bytes,
                    is_truncated,
                },
            ),
        }
    }
}
