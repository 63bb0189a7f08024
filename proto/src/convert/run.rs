//! Conversion of run records, histories and submissions.

use dagmar_common::context::RunContext;
use dagmar_common::ids::{LogIndex, RunId};
use dagmar_common::record::retry::TransferredSteps;
use dagmar_common::record::{
    Alike, ApprovalDecision, AttemptRecord, FrameRecord, NodeRecord, RunLogEntry, RunRecord,
    RunSummary, Submission,
};

use super::Malformed;
use super::basics::{
    attempt_status, attempt_status_back, digest, duration, exit, exit_back, id_bytes, named_value,
    needed, node_status, node_status_back, output_key, request_id, run_state, run_state_back,
    run_status, run_status_back, span, timestamp, values, values_back, wall_time,
};
use crate::v1;

pub fn submit_request(submission: Submission) -> v1::SubmitRunRequest {
    v1::SubmitRunRequest {
        request_id: id_bytes(submission.request),
        run_id: submission.run.as_str().to_owned(),
        run_id_generated: submission.generated,
        tag: submission.tag,
        graph: submission.graph,
        parameters: values(&submission.parameters),
        context: submission.context.to_bytes(),
        pipeline: String::new(),
        use_cached_run_id: String::new(),
        transferred: None,
    }
}

impl From<&TransferredSteps> for v1::TransferredSteps {
    fn from(transferred: &TransferredSteps) -> Self {
        let steps = transferred.steps.iter().map(Into::into).collect();
        v1::TransferredSteps { generation: transferred.generation, steps }
    }
}

impl TryFrom<v1::TransferredSteps> for TransferredSteps {
    type Error = Malformed;

    fn try_from(message: v1::TransferredSteps) -> Result<Self, Malformed> {
        let steps =
            message.steps.into_iter().map(NodeRecord::try_from).collect::<Result<_, _>>()?;
        Ok(TransferredSteps { generation: message.generation, steps })
    }
}

/// Checks the fields only; decoding the graph validates it.
pub fn submission(message: v1::SubmitRunRequest) -> Result<Submission, Malformed> {
    let mut parameters = values_back(message.parameters)?;
    parameters.sort_by(|(a, _), (b, _)| a.cmp(b));
    if parameters.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(Malformed("parameters (a name stands twice)"));
    }
    Ok(Submission {
        request: request_id(&message.request_id)?,
        run: RunId::new(&message.run_id),
        generated: message.run_id_generated,
        tag: message.tag,
        graph: message.graph,
        parameters,
        context: RunContext::from_bytes(&message.context).map_err(|_| Malformed("context"))?,
    })
}

impl From<&RunSummary> for v1::RunSummary {
    fn from(summary: &RunSummary) -> Self {
        v1::RunSummary {
            run_id: summary.run_id.as_str().to_owned(),
            tag: summary.tag.clone(),
            pipeline: summary.pipeline.clone(),
            generation: summary.generation,
            graph_digest: summary.graph.0.to_vec(),
            status: run_status(summary.status),
            state: run_state(summary.state()),
            reason: summary.reason.clone(),
            submit_time: Some(timestamp(summary.submitted)),
            end_time: summary.ended.map(timestamp),
            counts: Some(summary.counts.into()),
            first_submit_time: summary.first.map(timestamp),
        }
    }
}

impl TryFrom<v1::RunSummary> for RunSummary {
    type Error = Malformed;

    fn try_from(message: v1::RunSummary) -> Result<Self, Malformed> {
        Ok(RunSummary {
            run_id: RunId::new(&message.run_id),
            tag: message.tag,
            pipeline: message.pipeline,
            generation: message.generation,
            graph: digest(&message.graph_digest)?,
            status: run_status_back(message.status)?,
            hold: run_state_back(message.state)?.hold(),
            reason: message.reason,
            submitted: wall_time(&needed(message.submit_time, "submit_time")?),
            ended: message.end_time.as_ref().map(wall_time),
            counts: needed(message.counts, "counts")?.into(),
            first: message.first_submit_time.as_ref().map(wall_time),
        })
    }
}

impl From<&RunRecord> for v1::RunRecord {
    fn from(record: &RunRecord) -> Self {
        v1::RunRecord {
            summary: Some((&RunSummary::of(record, "")).into()),
            initial_parameters: values(&record.parameters_at_start),
            final_parameters: values(&record.parameters_at_end),
            context: Some(record.context.clone()),
            first_index: record.first_index.0,
            last_index: record.last_index.0,
        }
    }
}

impl TryFrom<v1::RunRecord> for RunRecord {
    type Error = Malformed;

    fn try_from(message: v1::RunRecord) -> Result<Self, Malformed> {
        let summary = RunSummary::try_from(needed(message.summary, "summary")?)?;
        Ok(RunRecord {
            run_id: summary.run_id,
            tag: summary.tag,
            generation: summary.generation,
            graph: summary.graph,
            status: summary.status,
            hold: summary.hold,
            reason: summary.reason,
            submitted: summary.submitted,
            ended: summary.ended,
            parameters_at_start: values_back(message.initial_parameters)?,
            parameters_at_end: values_back(message.final_parameters)?,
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
            RunLogEntry::Frame(frame) => Wire::Frame(v1::FrameRecord {
                path: frame.path.to_string(),
                label: frame.label.to_string(),
                status: node_status(frame.status),
            }),
            RunLogEntry::Alike(alike) => Wire::RepeatedFrames(v1::RepeatedFrames {
                composite: alike.composite.to_string(),
                first_index: alike.first,
                count: alike.count,
                labels: alike.labels.iter().map(ToString::to_string).collect(),
                status: node_status(alike.status),
                nodes: alike.nodes.iter().map(Into::into).collect(),
            }),
        };
        v1::RunLogEntry { entry: Some(entry) }
    }
}

impl TryFrom<v1::RunLogEntry> for RunLogEntry {
    type Error = Malformed;

    fn try_from(message: v1::RunLogEntry) -> Result<Self, Malformed> {
        use v1::run_log_entry::Entry as Wire;
        Ok(match needed(message.entry, "entry")? {
            Wire::Node(node) => RunLogEntry::Node(node.try_into()?),
            Wire::Frame(frame) => RunLogEntry::Frame(FrameRecord {
                path: frame.path.into(),
                label: frame.label.into(),
                status: node_status_back(frame.status)?,
            }),
            Wire::RepeatedFrames(alike) => RunLogEntry::Alike(alike_back(alike)?),
        })
    }
}

fn alike_back(message: v1::RepeatedFrames) -> Result<Alike, Malformed> {
    let alike = Alike {
        composite: message.composite.into(),
        first: message.first_index,
        count: message.count,
        labels: message.labels.into_iter().map(Into::into).collect(),
        status: node_status_back(message.status)?,
        nodes: message.nodes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
    };
    if alike.is_sound() { Ok(alike) } else { Err(Malformed("count of equal items")) }
}

impl From<&NodeRecord> for v1::NodeRecord {
    fn from(node: &NodeRecord) -> Self {
        v1::NodeRecord {
            path: node.path.to_string(),
            status: node_status(node.status),
            reason: node.reason.to_string(),
            attempts: node.attempts.iter().map(Into::into).collect(),
            end_index: node.ended.map(|index| index.0),
            outputs: node
                .outputs
                .iter()
                .map(|(key, value)| v1::NamedValue {
                    exported: node.exported.contains(key),
                    ..named_value(key, value)
                })
                .collect(),
            frame_count: node.frames,
            approval: node.approval.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<v1::NodeRecord> for NodeRecord {
    type Error = Malformed;

    fn try_from(message: v1::NodeRecord) -> Result<Self, Malformed> {
        let attempts = message.attempts.into_iter().map(TryInto::try_into);
        Ok(NodeRecord {
            path: message.path.into(),
            status: node_status_back(message.status)?,
            reason: message.reason.into(),
            attempts: attempts.collect::<Result<_, _>>()?,
            ended: message.end_index.map(LogIndex),
            exported: message
                .outputs
                .iter()
                .filter(|output| output.exported)
                .map(|output| output_key(output.kind, &output.name))
                .collect::<Result<_, _>>()?,
            outputs: values_back(message.outputs)?,
            frames: message.frame_count,
            approval: message.approval.map(|it| it.try_into().map(Box::new)).transpose()?,
        })
    }
}

impl From<&ApprovalDecision> for v1::ApprovalDecision {
    fn from(decision: &ApprovalDecision) -> Self {
        let ApprovalDecision { is_approved, by, comment, at } = decision.clone();
        v1::ApprovalDecision {
            approved: is_approved,
            user: by,
            comment,
            decide_time: Some(timestamp(at)),
        }
    }
}

impl TryFrom<v1::ApprovalDecision> for ApprovalDecision {
    type Error = Malformed;

    fn try_from(message: v1::ApprovalDecision) -> Result<Self, Malformed> {
        let v1::ApprovalDecision { approved, user: by, comment, decide_time } = message;
        let at = wall_time(&needed(decide_time, "decide_time")?);
        Ok(ApprovalDecision { is_approved: approved, by, comment, at })
    }
}

impl From<&AttemptRecord> for v1::AttemptRecord {
    fn from(attempt: &AttemptRecord) -> Self {
        v1::AttemptRecord {
            number: attempt.number,
            status: attempt_status(attempt.status),
            exit_reason: attempt.reason.map(exit),
            start_time: Some(timestamp(attempt.began)),
            duration: Some(duration(attempt.took)),
            worker: attempt.worker.to_string(),
            log: attempt.log.map(Into::into),
            last_lines: attempt.last_lines.to_string(),
            parameters: values(&attempt.parameters),
            grant_index: attempt.granted.0,
            record_index: attempt.recorded.0,
        }
    }
}

impl TryFrom<v1::AttemptRecord> for AttemptRecord {
    type Error = Malformed;

    fn try_from(message: v1::AttemptRecord) -> Result<Self, Malformed> {
        Ok(AttemptRecord {
            number: message.number,
            status: attempt_status_back(message.status)?,
            reason: message.exit_reason.map(exit_back).transpose()?,
            began: wall_time(&needed(message.start_time, "start_time")?),
            took: span(&needed(message.duration, "duration")?),
            worker: message.worker.into(),
            log: message.log.map(Into::into),
            last_lines: message.last_lines.into(),
            parameters: values_back(message.parameters)?,
            granted: LogIndex(message.grant_index),
            recorded: LogIndex(message.record_index),
        })
    }
}

#[cfg(test)]
mod tests;
