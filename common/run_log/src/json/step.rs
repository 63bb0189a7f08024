//! One step of a run log, and one frame of a composite step.
//!
//! The `branches` and the `data_catalog` of a step can be too large for memory. They are streamed
//! into the middle of its object, between the fields of [`StepHead`] and those of [`StepTail`].

use std::sync::Arc;

use dagmar_types::cache_status::CacheStatus;
use dagmar_types::context::CodeIdentity;
use dagmar_types::graph::{Function, NodeKind};
use dagmar_types::host_environment::HostEnvironment;
use dagmar_types::race::Race;
use dagmar_types::step_path::format_step_path;
use dagmar_types::usage::GpuUsage;
use dagmar_types::value::Value;
use serde::Serialize;

use super::RunLogHeader;
use super::attempt::{Attempts, Code};
use super::step_index::{StepIndex, step_type};
use super::writer::{RawJson, Values};
use crate::{AddedFrame, FrameContent, FrameRecord, NodeRecord, display};

#[derive(Serialize)]
pub(super) struct StepHead<'a> {
    name: &'a str,
    internal_name: &'a str,
    path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<&'a str>,
    status: &'a str,
    step_type: &'a str,
    message: &'a str,
    mock: bool,
    /// That of the last attempt.
    code_snapshot: Option<String>,
    /// The commit of the last attempt, and what its worker has reported, such as an image's digest.
    code_identities: Vec<Code>,
    attempts: Attempts<'a>,
    user_defined_metrics: Values<'a>,
}

impl<'a> StepHead<'a> {
    pub fn of(node: &'a NodeRecord, steps: &StepIndex<'a>, header: RunLogHeader<'a>) -> Self {
        let kind = steps.kind(&node.path);
        let task = match kind {
            Some(NodeKind::Task(task)) => Some(header.graph.task(task)),
            _ => None,
        };
        let arguments = task.and_then(|task| task.arguments.as_deref());

        let context = &header.record.context;
        let last = node.attempts.last();
        let snapshot = last.and_then(|last| context.snapshot_at(&node.path, Some(last.started_at)));
        let commit = last.and_then(|last| node.code_identity(context, header.code, last));
        let mut code_identities = Vec::from_iter(commit.cloned().map(Code::of));
        for (kind, identifier) in &node.metadata.code_identities {
            code_identities.push(Code::of(CodeIdentity::from_worker(kind, identifier)));
        }
        let metrics = node.metadata.metrics.last_values.iter();
        let metrics = metrics.map(|(name, last)| (name.as_str(), RawJson(&last.json)));

        StepHead {
            name: node.path.rsplit('.').next().unwrap_or_default(),
            internal_name: &node.path,
            path: format_step_path(&node.path),
            description: steps.description(&node.path),
            status: display::node_status(node.status),
            step_type: kind.map_or("", |kind| step_type(header.graph, kind)),
            message: &node.reason,
            mock: task.is_some_and(|task| task.function == Function::Noop),
            code_snapshot: snapshot.map(|snapshot| snapshot.to_string()),
            code_identities,
            attempts: Attempts {
                node,
                arguments,
                header,
            },
            user_defined_metrics: Values(metrics.collect()),
        }
    }
}

#[derive(Serialize)]
pub(super) struct StepTail<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    left_behind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cache: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    races: Vec<FileRace<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace: Option<String>,
    /// A key in the `environments` of the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    environment: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gpu: Option<Gpu<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    approval: Option<Approval<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    adopted: Option<Mark<'a>>,
    outputs: Values<'a>,
    ended_index: Option<u64>,
}

#[derive(Serialize)]
struct FileRace<'a> {
    path: &'a str,
    step: String,
    other: String,
    is_error: bool,
    message: String,
}

impl<'a> FileRace<'a> {
    fn of(race: &'a Race) -> Self {
        FileRace {
            path: &race.path,
            step: format_step_path(&race.step),
            other: format_step_path(&race.other),
            is_error: race.is_error,
            message: display::race(race),
        }
    }
}

#[derive(Serialize)]
struct Gpu<'a> {
    model: &'a str,
    driver: &'a str,
    requested: f64,
    utilization_percent: Option<u32>,
    peak_memory_bytes: u64,
}

impl<'a> Gpu<'a> {
    fn of(usage: &'a GpuUsage) -> Self {
        Gpu {
            model: &usage.model,
            driver: &usage.driver,
            requested: usage.requested_millis as f64 / 1e3,
            utilization_percent: usage.utilization_percent,
            peak_memory_bytes: usage.peak_memory_bytes,
        }
    }
}

#[derive(Serialize)]
struct Approval<'a> {
    approved: bool,
    by: &'a str,
    comment: &'a str,
    time: String,
}

#[derive(Serialize)]
struct Mark<'a> {
    by: &'a str,
    reason: &'a str,
    time: String,
}

impl<'a> StepTail<'a> {
    pub fn of(node: &'a NodeRecord) -> Self {
        let metadata = &node.metadata;
        StepTail {
            left_behind: metadata.unstored_files.as_ref().map(ToString::to_string),
            cache: metadata.cache.as_deref().map(CacheStatus::to_json),
            races: metadata.races.iter().map(FileRace::of).collect(),
            trace: metadata.trace.map(|blob| blob.to_string()),
            environment: metadata.environment.map(HostEnvironment::run_log_key),
            gpu: metadata.gpu.as_deref().map(Gpu::of),
            approval: node.approval.as_ref().map(|decision| Approval {
                approved: decision.is_approved,
                by: &decision.user,
                comment: &decision.comment,
                time: display::format_time(decision.decided_at),
            }),
            adopted: metadata.adoption.as_ref().map(|mark| Mark {
                by: &mark.user,
                reason: &mark.reason,
                time: display::format_time(mark.adopted_at),
            }),
            outputs: parameters(&node.outputs),
            ended_index: node.end_index.map(|index| index.0),
        }
    }
}

/// The fields of a frame before its `steps`.
#[derive(Serialize)]
pub(super) struct FrameHead<'a> {
    internal_name: &'a str,
    status: &'a str,
    label: &'a str,
    #[serde(flatten)]
    added: Option<Added>,
}

/// A frame that a running step has added.
#[derive(Serialize)]
#[serde(untagged)]
enum Added {
    Call {
        key: String,
        dropped: bool,
        definition: String,
        end_order: Option<u64>,
    },
    Item {
        key: String,
        dropped: bool,
        position: Option<u32>,
    },
}

impl<'a> FrameHead<'a> {
    pub fn of(frame: &'a FrameRecord) -> Self {
        FrameHead {
            internal_name: &frame.path,
            status: display::node_status(frame.status),
            label: &frame.label,
            added: frame.added.as_deref().map(Added::of),
        }
    }
}

impl Added {
    fn of(frame: &AddedFrame) -> Self {
        let key = frame.key.to_string();
        let dropped = frame.is_dropped;
        match &frame.content {
            FrameContent::Call(call) => Added::Call {
                key,
                dropped,
                definition: call.definition.to_string(),
                end_order: call.delivery,
            },
            FrameContent::Item(item) => Added::Item {
                key,
                dropped,
                position: item.position,
            },
        }
    }
}

pub(super) fn parameters(values: &[(Arc<str>, Value)]) -> Values<'_> {
    Values(
        values
            .iter()
            .map(|(name, value)| (&**name, RawJson(value.raw_json())))
            .collect(),
    )
}
