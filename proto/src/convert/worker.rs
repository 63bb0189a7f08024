//! Conversion between the lease protocol's messages and their wire format.
//!
//! Each worker has one bidirectional stream: a `LeaseRequest` is any message from the worker, and a
//! `LeaseResponse` any message from the leader. They do not come in pairs.
//!
//! Messages name a lease by its fence.

use std::sync::Arc;

use dagmar_types::artifact::Artifact;
use dagmar_types::context::ArtifactRecord;
use dagmar_types::ids::{Fence, Incarnation, RunNo, Session, WorkerId};
use dagmar_types::lease::{
    FromWorker, Heartbeat, HeldFence, Hello, HelloResponse, Outcome, PROTOCOL_VERSION,
    ResidentFunction, ReturnedLease, Sequenced, StartedTrial, ToWorker, TrialStatus,
    truncate_reason,
};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::output::OutputValue;

use super::MalformedMessage;
use super::fields::{WireField, required_field, wire_struct};
use super::payload::{PayloadError, parse_value};
use super::scalars::{
    duration, enforcement_from_wire, enforcement_to_wire, exit_reason_from_wire,
    exit_reason_to_wire, output_source_from_wire, output_source_to_wire, required, span, timestamp,
    verdict_from_wire, verdict_to_wire, wall_time,
};
use super::start_trials::{StartDecoder, StartEncoder};
use super::step_requests::{
    answer_from_wire, answer_to_wire, requests_from_wire, requests_to_wire,
};
use crate::v1;

/// Encodes a message from a worker. [`from_worker`] decodes it.
pub fn lease_request(message: Sequenced<FromWorker>) -> v1::LeaseRequest {
    use v1::lease_request::Message;
    let Sequenced { sequence, message } = message;
    let message = match message {
        FromWorker::Hello(hello) => Message::Hello(hello_to_wire(*hello)),
        FromWorker::Heartbeat(heartbeat) => Message::Heartbeat(heartbeat.to_wire()),
        FromWorker::Started(started) => Message::Started(v1::StartedTrials {
            trials: started.to_wire(),
        }),
        FromWorker::Outcomes(outcomes) => {
            let outcomes = outcomes.iter().map(outcome_to_wire).collect();
            Message::Outcomes(v1::Outcomes { outcomes })
        }
        FromWorker::AtBarrier(notice) => Message::AtBarrier(notice.to_wire()),
        FromWorker::Requests(requests) => Message::Requests(requests_to_wire(&requests)),
        FromWorker::QueryProgress(query) => Message::QueryProgress(query.to_wire()),
        FromWorker::Idle(function) => Message::Idle((&function).into()),
        FromWorker::Returned(returned) => {
            let leases = returned.iter().map(|lease| v1::ReturnedLease {
                fence: lease.fence.0,
                started: lease.started,
                staging_failure: lease.staging_failure.as_deref().map(str::to_owned),
            });
            Message::Returned(v1::ReturnedLeases {
                leases: leases.collect(),
            })
        }
    };

    v1::LeaseRequest {
        sequence,
        message: Some(message),
    }
}

pub fn from_worker(request: v1::LeaseRequest) -> Result<Sequenced<FromWorker>, MalformedMessage> {
    use v1::lease_request::Message;
    let message = match required(request.message, "lease request")? {
        Message::Hello(hello) => FromWorker::Hello(Box::new(hello_from_wire(hello)?)),
        Message::Heartbeat(heartbeat) => FromWorker::Heartbeat(heartbeat.try_into()?),
        Message::Started(started) => FromWorker::Started(WireField::from_wire(started.trials)?),
        Message::Outcomes(outcomes) => {
            let outcomes = outcomes.outcomes.into_iter().map(outcome_from_wire);
            FromWorker::Outcomes(outcomes.collect::<Result<_, _>>()?)
        }
        Message::AtBarrier(notice) => FromWorker::AtBarrier(notice.try_into()?),
        Message::Requests(requests) => FromWorker::Requests(requests_from_wire(requests)),
        Message::QueryProgress(query) => FromWorker::QueryProgress(query.try_into()?),
        Message::Idle(function) => FromWorker::Idle(function.into()),
        Message::Returned(returned) => {
            let returned = returned
                .leases
                .into_iter()
                .map(|lease| match lease.staging_failure {
                    Some(reason) if !lease.started => {
                        ReturnedLease::not_staged(Fence(lease.fence), &reason)
                    }
                    _ => ReturnedLease::new(Fence(lease.fence), lease.started),
                });
            FromWorker::Returned(returned.collect())
        }
    };

    Ok(Sequenced {
        sequence: request.sequence,
        message,
    })
}

/// Encodes a message to a worker. A stream must use one `encoder` for all its messages, because it
/// remembers which tasks and scopes the worker has already received. For a large `Start` this is
/// only the first response: the rest must follow while [`StartEncoder::has_more`].
pub fn lease_response(
    message: Sequenced<ToWorker>,
    encoder: &mut StartEncoder,
) -> v1::LeaseResponse {
    use v1::lease_response::Message;
    let Sequenced { sequence, message } = message;
    let message = match message {
        ToWorker::HelloResponse(HelloResponse { session, verdicts }) => {
            let verdicts = verdicts
                .into_iter()
                .map(|(fence, verdict)| v1::LeaseVerdict {
                    fence: fence.0,
                    verdict: verdict_to_wire(verdict),
                });
            Message::HelloResponse(v1::HelloResponse {
                session: session.0,
                verdicts: verdicts.collect(),
            })
        }
        ToWorker::HeartbeatAck { number } => Message::HeartbeatAck(number),
        ToWorker::Start(trials) => {
            encoder.begin(trials);
            Message::Start(encoder.next_message())
        }
        ToWorker::Recorded(fences) => Message::Recorded(fences_to_wire(&fences)),
        ToWorker::Rejected(fences) => Message::Rejected(fences_to_wire(&fences)),
        ToWorker::Cancel(fences) => Message::Cancel(fences_to_wire(&fences)),
        ToWorker::Kill(fences) => Message::Kill(fences_to_wire(&fences)),
        ToWorker::Recall(fences) => Message::Recall(fences_to_wire(&fences)),
        ToWorker::PassBarrier(notice) => Message::PassBarrier(notice.to_wire()),
        ToWorker::Stale => Message::Stale(v1::Stale {}),
        ToWorker::Progress(answer) => Message::Progress(answer_to_wire(*answer)),
        ToWorker::Release(function) => Message::Release((&function).into()),
    };

    v1::LeaseResponse {
        sequence,
        message: Some(message),
    }
}

/// Decodes a [`lease_response`]. All messages of a stream must pass through one `decoder`, in
/// order. Returns None for a response that the next one continues.
pub fn to_worker(
    response: v1::LeaseResponse,
    decoder: &mut StartDecoder,
) -> Result<Option<Sequenced<ToWorker>>, MalformedMessage> {
    use v1::lease_response::Message;
    let message = match required(response.message, "lease response")? {
        Message::HelloResponse(hello_response) => {
            let verdicts = hello_response
                .verdicts
                .into_iter()
                .map(|lease| Ok((Fence(lease.fence), verdict_from_wire(lease.verdict)?)));
            ToWorker::HelloResponse(HelloResponse {
                session: Session(hello_response.session),
                verdicts: verdicts.collect::<Result<_, _>>()?,
            })
        }
        Message::HeartbeatAck(number) => ToWorker::HeartbeatAck { number },
        Message::Start(trials) => match decoder.decode(trials)? {
            Some(trials) => ToWorker::Start(trials),
            None => return Ok(None),
        },
        Message::Recorded(fences) => ToWorker::Recorded(fences_from_wire(fences)),
        Message::Rejected(fences) => ToWorker::Rejected(fences_from_wire(fences)),
        Message::Cancel(fences) => ToWorker::Cancel(fences_from_wire(fences)),
        Message::Kill(fences) => ToWorker::Kill(fences_from_wire(fences)),
        Message::Recall(fences) => ToWorker::Recall(fences_from_wire(fences)),
        Message::PassBarrier(notice) => ToWorker::PassBarrier(notice.try_into()?),
        Message::Stale(v1::Stale {}) => ToWorker::Stale,
        Message::Progress(answer) => ToWorker::Progress(Box::new(answer_from_wire(answer)?)),
        Message::Release(function) => ToWorker::Release(function.into()),
    };

    Ok(Some(Sequenced {
        sequence: response.sequence,
        message,
    }))
}

pub fn worker_id_bytes(worker: WorkerId) -> Vec<u8> {
    worker.0.to_be_bytes().to_vec()
}

/// Any length other than 16 bytes is malformed.
pub fn worker_id(bytes: &[u8]) -> Result<WorkerId, MalformedMessage> {
    let bytes = bytes
        .try_into()
        .map_err(|_| MalformedMessage("worker_id"))?;
    Ok(WorkerId(u128::from_be_bytes(bytes)))
}

fn hello_to_wire(hello: Hello) -> v1::Hello {
    let labels = hello
        .labels
        .into_iter()
        .map(|(key, value)| v1::Label { key, value });
    let resources = hello
        .resources
        .into_iter()
        .map(|(name, amount)| v1::ResourceAmount { name, amount });
    v1::Hello {
        worker_id: worker_id_bytes(hello.worker),
        incarnation: hello.incarnation.number,
        incarnation_nonce: hello.incarnation.nonce,
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels: labels.collect(),
        held: hello.held.to_wire(),
        resources: resources.collect(),
        binary_version: hello.binary_version,
        protocol_version: hello.protocol_version,
        lost_after: hello.lost_after.map(duration),
        unhealthy_reason: hello.unhealthy_reason,
        enforcement: enforcement_to_wire(hello.enforcement),
        namespaces: hello.namespaces.to_field(),
    }
}

fn hello_from_wire(hello: v1::Hello) -> Result<Hello, MalformedMessage> {
    if hello.protocol_version != PROTOCOL_VERSION {
        return Err(MalformedMessage("protocol_version"));
    }
    let mut labels: Vec<_> = hello
        .labels
        .into_iter()
        .map(|label| (label.key, label.value))
        .collect();
    labels.sort();
    let mut resources: Vec<_> = hello
        .resources
        .into_iter()
        .map(|resource| (resource.name, resource.amount))
        .collect();
    resources.sort();
    Ok(Hello {
        worker: worker_id(&hello.worker_id)?,
        incarnation: Incarnation {
            number: hello.incarnation,
            nonce: hello.incarnation_nonce,
        },
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels,
        binary_version: hello.binary_version,
        protocol_version: hello.protocol_version,
        resources,
        lost_after: hello.lost_after.as_ref().map(span),
        unhealthy_reason: hello
            .unhealthy_reason
            .map(|reason| truncate_reason(&reason).to_owned()),
        enforcement: enforcement_from_wire(hello.enforcement),
        namespaces: NamespaceSet::from_field(&hello.namespaces)
            .map_err(|_| MalformedMessage("namespaces"))?,
        held: WireField::from_wire(hello.held)?,
        // A worker cannot claim a certificate; that comes from the authenticated connection.
        certificate: None,
    })
}

wire_struct! {
    HeldFence <=> HeldLease {
        fence,
        state,
    }
}

wire_struct! {
    Heartbeat <=> Heartbeat {
        received,
        sent,
        started_checksum,
    }
}

wire_struct! {
    StartedTrial <=> StartedTrial {
        fence,
        started_at => start_time with required_field,
    }
}

impl From<&ResidentFunction> for v1::ResidentFunction {
    fn from(function: &ResidentFunction) -> Self {
        v1::ResidentFunction {
            run_number: function.run.0,
            path: function.path.as_deref().unwrap_or_default().to_owned(),
        }
    }
}

impl From<v1::ResidentFunction> for ResidentFunction {
    fn from(message: v1::ResidentFunction) -> Self {
        ResidentFunction {
            run: RunNo(message.run_number),
            path: (!message.path.is_empty()).then(|| message.path.into()),
        }
    }
}

fn fences_to_wire(fences: &[Fence]) -> v1::Fences {
    v1::Fences {
        fences: fences.iter().map(|fence| fence.0).collect(),
    }
}

fn fences_from_wire(message: v1::Fences) -> Vec<Fence> {
    message.fences.into_iter().map(Fence).collect()
}

fn outcome_to_wire(outcome: &Outcome) -> v1::Outcome {
    let (status, reason) = match outcome.status {
        TrialStatus::Succeeded => (v1::AttemptStatus::Succeeded, None),
        TrialStatus::Failed(reason) => {
            (v1::AttemptStatus::Failed, Some(exit_reason_to_wire(reason)))
        }
        TrialStatus::Cancelled => (v1::AttemptStatus::Cancelled, None),
    };

    let outputs = outcome.outputs.iter().map(|output| v1::TrialOutput {
        name: output.name.to_string(),
        json: output.value.raw_json().to_owned(),
        source: output_source_to_wire(output.source),
    });
    v1::Outcome {
        fence: outcome.fence.0,
        status: status.into(),
        exit_reason: reason,
        start_time: Some(timestamp(outcome.started_at)),
        duration: Some(duration(outcome.duration)),
        outputs: outputs.collect(),
        artifacts: outcome.artifacts.to_wire(),
        metadata: outcome.metadata.to_wire(),
        log: outcome.log.to_wire(),
        last_lines: outcome.last_lines.to_string(),
        usage: outcome.usage.to_wire(),
    }
}

fn outcome_from_wire(message: v1::Outcome) -> Result<Outcome, MalformedMessage> {
    let status = match v1::AttemptStatus::try_from(message.status) {
        Ok(v1::AttemptStatus::Succeeded) => TrialStatus::Succeeded,
        Ok(v1::AttemptStatus::Cancelled) => TrialStatus::Cancelled,
        Ok(v1::AttemptStatus::Failed) => {
            let reason = required(message.exit_reason, "exit_reason")?;
            TrialStatus::Failed(exit_reason_from_wire(reason)?)
        }
        _ => return Err(MalformedMessage("outcome status")),
    };

    let outcome = Outcome {
        fence: Fence(message.fence),
        status,
        started_at: wall_time(&required(message.start_time, "start_time")?),
        duration: span(&required(message.duration, "duration")?),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: WireField::from_wire(message.log)?,
        last_lines: Arc::from(message.last_lines),
        usage: WireField::from_wire(message.usage)?,
    };
    let metadata = WireField::from_wire(message.metadata).map_err(PayloadError::from);
    let outputs = outputs_from_wire(message.outputs);
    let artifacts = artifacts_from_wire(message.artifacts);
    Ok(match (outputs, artifacts, metadata) {
        (Ok(outputs), Ok(artifacts), Ok(metadata)) => Outcome {
            outputs,
            artifacts,
            metadata,
            ..outcome
        },
        (Err(error), _, _) | (_, Err(error), _) | (_, _, Err(error)) => {
            outcome.with_invalid_outputs(&error.to_string())
        }
    })
}

fn artifacts_from_wire(records: Vec<ArtifactRecord>) -> Result<Vec<Artifact>, PayloadError> {
    let artifacts = Vec::<Artifact>::from_wire(records)?;
    if !artifacts.is_sorted_by(|a, b| a.key() < b.key()) {
        return Err(MalformedMessage("artifacts (unsorted or duplicate)").into());
    }
    Ok(artifacts)
}

fn outputs_from_wire(messages: Vec<v1::TrialOutput>) -> Result<Vec<OutputValue>, PayloadError> {
    let mut outputs = Vec::with_capacity(messages.len());
    for output in messages {
        outputs.push(OutputValue {
            value: parse_value(&output.name, &output.json)?,
            name: output.name.into(),
            source: output_source_from_wire(output.source)?,
        });
    }

    outputs.sort_by(|a, b| a.name.cmp(&b.name));
    if outputs.windows(2).any(|pair| pair[0].name == pair[1].name) {
        return Err(MalformedMessage("outputs (duplicate name)").into());
    }
    Ok(outputs)
}
