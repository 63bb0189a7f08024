//! Converts submissions and run logs to and from protobuf.
//!
//! A submission is the request that starts a run. A run log is a [`RunRecord`] followed by an entry
//! for each node and each frame. Step paths have the form `each.3.fit` in our types, and
//! `each[3].fit` in messages.

use dagmar_run_log::retry::TransferredSteps;
use dagmar_run_log::{
    ApprovalDecision, AttemptRecord, NodeRecord, RankRecord, RepeatedFrames, RunLogEntry,
    RunRecord, RunSummary, Submission,
};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{LogIndex, RunId};
use dagmar_types::step_path::{format_step_path, to_dot_path};
use dagmar_types::value::Value;

use super::MalformedMessage;
use super::fields::{WireField, required_field, step_path, wire_field, wire_struct};
use super::scalars::{
    digest, named_value, node_status_from_wire, node_status_to_wire, request_id, request_id_bytes,
    required, run_state_from_wire, run_state_to_wire, run_status_from_wire, run_status_to_wire,
    timestamp, values_from_wire, values_to_wire, wall_time,
};
use crate::v1;

pub fn submit_request(submission: Submission) -> v1::SubmitRunRequest {
    v1::SubmitRunRequest {
        request_id: request_id_bytes(submission.request),
        run_id: submission.run.as_str().to_owned(),
        run_id_generated: submission.is_id_generated,
        tag: submission.tag,
        graph: submission.graph,
        parameters: values_to_wire(&submission.parameters),
        context: submission.context.to_bytes(),
        pipeline: String::new(),
        use_cached_run_id: String::new(),
        transferred: None,
        blob: Vec::new(),
        pass_env: Default::default(),
    }
}

/// Converts a request to a submission. The graph stays encoded, and is validated when it is
/// decoded.
pub fn submission(message: v1::SubmitRunRequest) -> Result<Submission, MalformedMessage> {
    let is_valid = |parameter: &v1::NamedValue| Value::is_valid(&parameter.json);
    if !message.parameters.iter().all(is_valid) {
        return Err(MalformedMessage("json"));
    }
    let mut parameters = values_from_wire(message.parameters)?;
    parameters.sort_by(|(a, _), (b, _)| a.cmp(b));
    if parameters.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(MalformedMessage("parameters (duplicate name)"));
    }

    Ok(Submission {
        request: request_id(&message.request_id)?,
        run: RunId::new(&message.run_id),
        is_id_generated: message.run_id_generated,
        tag: message.tag,
        graph: message.graph,
        parameters,
        context: RunContext::from_bytes(&message.context)
            .map_err(|_| MalformedMessage("context"))?,
    })
}

wire_struct! {
    TransferredSteps <=> TransferredSteps {
        generation,
        steps,
        added_frames,
    }
}

impl From<&RunSummary> for v1::RunSummary {
    fn from(summary: &RunSummary) -> Self {
        v1::RunSummary {
            run_id: summary.run_id.as_str().to_owned(),
            tag: summary.tag.clone(),
            pipeline: summary.pipeline.clone(),
            generation: summary.generation,
            graph_digest: summary.graph.0.to_vec(),
            status: run_status_to_wire(summary.status),
            state: run_state_to_wire(summary.state()),
            reason: summary.reason.clone(),
            submit_time: Some(timestamp(summary.submitted_at)),
            end_time: summary.ended_at.map(timestamp),
            counts: Some(summary.counts.to_wire()),
            first_submit_time: summary.first_submitted_at.map(timestamp),
            partition: summary.partition.clone(),
            version: summary.version,
            trigger: summary.trigger.into(),
        }
    }
}

impl TryFrom<v1::RunSummary> for RunSummary {
    type Error = MalformedMessage;

    fn try_from(message: v1::RunSummary) -> Result<Self, MalformedMessage> {
        Ok(RunSummary {
            run_id: RunId::new(&message.run_id),
            tag: message.tag,
            pipeline: message.pipeline,
            generation: message.generation,
            graph: digest(&message.graph_digest)?,
            status: run_status_from_wire(message.status)?,
            hold: run_state_from_wire(message.state)?.hold(),
            reason: message.reason,
            submitted_at: wall_time(&required(message.submit_time, "submit_time")?),
            ended_at: message.end_time.as_ref().map(wall_time),
            counts: required(message.counts, "counts")?.try_into()?,
            first_submitted_at: message.first_submit_time.as_ref().map(wall_time),
            partition: message.partition,
            version: message.version,
            trigger: message.trigger.try_into().unwrap_or_default(),
        })
    }
}

wire_field! { RunSummary => v1::RunSummary, |run| run.into(), |run| run.try_into() }

impl From<&RunRecord> for v1::RunRecord {
    fn from(record: &RunRecord) -> Self {
        // A `RunRecord` has no field for the pipeline, so that of the summary stays empty.
        let pipeline = "";
        v1::RunRecord {
            summary: Some((&RunSummary::of(record, pipeline)).into()),
            initial_parameters: values_to_wire(&record.initial_parameters),
            final_parameters: values_to_wire(&record.final_parameters),
            context: Some(record.context.clone()),
            first_index: record.first_index.0,
            last_index: record.last_index.0,
            // It depends on the graph, so `GetRun` adds it.
            result_json: None,
        }
    }
}

impl TryFrom<v1::RunRecord> for RunRecord {
    type Error = MalformedMessage;

    fn try_from(message: v1::RunRecord) -> Result<Self, MalformedMessage> {
        let summary = RunSummary::try_from(required(message.summary, "summary")?)?;
        Ok(RunRecord {
            run_id: summary.run_id,
            tag: summary.tag,
            generation: summary.generation,
            graph: summary.graph,
            status: summary.status,
            hold: summary.hold,
            reason: summary.reason,
            submitted_at: summary.submitted_at,
            ended_at: summary.ended_at,
            initial_parameters: values_from_wire(message.initial_parameters)?,
            final_parameters: values_from_wire(message.final_parameters)?,
            context: message.context.unwrap_or_default(),
            counts: summary.counts,
            first_index: LogIndex(message.first_index),
            last_index: LogIndex(message.last_index),
        })
    }
}

impl From<&RunLogEntry> for v1::RunLogEntry {
    fn from(entry: &RunLogEntry) -> Self {
        use v1::run_log_entry::Entry as Wire;
        let entry = match entry {
            RunLogEntry::Node(node) => Wire::Node(node.into()),
            RunLogEntry::Frame(frame) => Wire::Frame(frame.into()),
            RunLogEntry::Repeated(repeated) => Wire::RepeatedFrames(repeated.into()),
        };
        v1::RunLogEntry { entry: Some(entry) }
    }
}

impl TryFrom<v1::RunLogEntry> for RunLogEntry {
    type Error = MalformedMessage;

    fn try_from(message: v1::RunLogEntry) -> Result<Self, MalformedMessage> {
        use v1::run_log_entry::Entry as Wire;
        Ok(match required(message.entry, "entry")? {
            Wire::Node(node) => RunLogEntry::Node(node.try_into()?),
            Wire::Frame(frame) => RunLogEntry::Frame(frame.try_into()?),
            Wire::RepeatedFrames(repeated) => {
                let repeated = RepeatedFrames::try_from(repeated)?;
                if !repeated.is_valid() {
                    return Err(MalformedMessage("repeated frame count"));
                }
                RunLogEntry::Repeated(repeated)
            }
        })
    }
}

wire_struct! {
    RepeatedFrames <=> RepeatedFrames {
        composite with step_path,
        first_index,
        count,
        labels,
        status,
        nodes,
    }
}

impl From<&NodeRecord> for v1::NodeRecord {
    fn from(node: &NodeRecord) -> Self {
        v1::NodeRecord {
            path: format_step_path(&node.path),
            status: node_status_to_wire(node.status),
            reason: node.reason.to_string(),
            attempts: node.attempts.to_wire(),
            end_index: node.end_index.map(|index| index.0),
            outputs: node
                .outputs
                .iter()
                .map(|(name, value)| v1::NamedValue {
                    exported: node.exported.contains(name),
                    ..named_value(name, value)
                })
                .collect(),
            artifacts: node.artifacts.to_wire(),
            metadata: node.metadata.to_wire(),
            frame_count: node.frame_count,
            approval: node.approval.to_wire(),
            wait_end_time: node.wait_ended_at.map(timestamp),
        }
    }
}

impl TryFrom<v1::NodeRecord> for NodeRecord {
    type Error = MalformedMessage;

    fn try_from(message: v1::NodeRecord) -> Result<Self, MalformedMessage> {
        Ok(NodeRecord {
            path: to_dot_path(&message.path).into(),
            status: node_status_from_wire(message.status)?,
            reason: message.reason.into(),
            attempts: WireField::from_wire(message.attempts)?,
            end_index: message.end_index.map(LogIndex),
            exported: message
                .outputs
                .iter()
                .filter(|output| output.exported)
                .map(|output| output.name.as_str().into())
                .collect(),
            outputs: values_from_wire(message.outputs)?,
            artifacts: WireField::from_wire(message.artifacts)?,
            metadata: WireField::from_wire(message.metadata)?,
            frame_count: message.frame_count,
            approval: WireField::from_wire(message.approval)?,
            wait_ended_at: message.wait_end_time.as_ref().map(wall_time),
        })
    }
}

wire_field! { NodeRecord => v1::NodeRecord, |node| node.into(), |node| node.try_into() }

wire_struct! {
    ApprovalDecision <=> ApprovalDecision {
        is_approved => approved,
        user,
        comment,
        decided_at => decide_time with required_field,
    }
}

wire_struct! {
    AttemptRecord <=> AttemptRecord {
        number,
        status,
        reason => exit_reason,
        started_at => start_time with required_field,
        duration with required_field,
        worker,
        log,
        last_lines,
        usage,
        parameters,
        artifacts,
        grant_index,
        record_index,
        ranks,
    }
}

wire_struct! {
    RankRecord <=> RankRecord {
        worker,
        status,
        reason => exit_reason,
        log,
    }
}

#[cfg(test)]
mod tests;
