//! Conversion between the lease protocol's messages and their wire format.

use std::sync::Arc;

use dagmar_common::ids::{Fence, Incarnation, Session, WorkerId};
use dagmar_common::lease::{
    Begun, Ending, FromWorker, Heartbeat, HeldAs, HeldFence, Hello, HelloAnswer, Outcome,
    OutputValue, OutputWay, PROTOCOL, Returned, Sequenced, ToWorker, Verdict, bounded_reason,
};
use dagmar_common::value::Value;

use super::Malformed;
use super::basics::{
    duration, exit, exit_back, named_value, needed, output_key, span, timestamp, wall_time,
};
use super::starts::{StartDecoder, StartEncoder};
use crate::v1;

pub fn lease_request(message: Sequenced<FromWorker>) -> v1::LeaseRequest {
    use v1::lease_request::Message;
    let Sequenced { number, message } = message;
    let message = match message {
        FromWorker::Hello(hello) => Message::Hello(hello_to_wire(*hello)),
        FromWorker::Heartbeat(heartbeat) => {
            let Heartbeat { received, sent, begun_sum } = heartbeat;
            Message::Heartbeat(v1::Heartbeat { received, sent, started_checksum: begun_sum })
        }
        FromWorker::Begun(begun) => {
            let trials = begun.iter().map(|Begun { fence, at }| v1::StartedTrial {
                fence: fence.0,
                start_time: Some(timestamp(*at)),
            });
            Message::Started(v1::StartedTrials { trials: trials.collect() })
        }
        FromWorker::Outcomes(outcomes) => {
            let outcomes = outcomes.iter().map(outcome_to_wire).collect();
            Message::Outcomes(v1::Outcomes { outcomes })
        }
        FromWorker::Returned(returned) => {
            let leases = returned.iter().map(|lease| v1::ReturnedLease {
                fence: lease.fence.0,
                started: lease.started,
                staging_failure: lease.staging_failure.as_deref().map(str::to_owned),
            });
            Message::Returned(v1::ReturnedLeases { leases: leases.collect() })
        }
    };
    v1::LeaseRequest { sequence: number, message: Some(message) }
}

pub fn from_worker(request: v1::LeaseRequest) -> Result<Sequenced<FromWorker>, Malformed> {
    use v1::lease_request::Message;
    let message = match needed(request.message, "lease request")? {
        Message::Hello(hello) => FromWorker::Hello(Box::new(hello_back(hello)?)),
        Message::Heartbeat(v1::Heartbeat { received, sent, started_checksum: begun_sum }) => {
            FromWorker::Heartbeat(Heartbeat { received, sent, begun_sum })
        }
        Message::Started(begun) => {
            let begun = begun.trials.into_iter().map(|trial| {
                let at = wall_time(&needed(trial.start_time, "start_time")?);
                Ok(Begun { fence: Fence(trial.fence), at })
            });
            FromWorker::Begun(begun.collect::<Result<_, _>>()?)
        }
        Message::Outcomes(outcomes) => {
            let outcomes = outcomes.outcomes.into_iter().map(outcome_back);
            FromWorker::Outcomes(outcomes.collect::<Result<_, _>>()?)
        }
        Message::Returned(returned) => {
            let returned = returned.leases.into_iter().map(|lease| match lease.staging_failure {
                Some(reason) if !lease.started => Returned::not_staged(Fence(lease.fence), &reason),
                _ => Returned::new(Fence(lease.fence), lease.started),
            });
            FromWorker::Returned(returned.collect())
        }
    };
    Ok(Sequenced { number: request.sequence, message })
}

/// `starts` remembers what this stream has defined already.
pub fn lease_response(
    message: Sequenced<ToWorker>,
    starts: &mut StartEncoder,
) -> v1::LeaseResponse {
    use v1::lease_response::Message;
    let Sequenced { number, message } = message;
    let message = match message {
        ToWorker::HelloAnswer(answer) => Message::HelloResponse(v1::HelloResponse {
            session: answer.session.0,
            verdicts: answer.verdicts.into_iter().map(verdict_to_wire).collect(),
        }),
        ToWorker::HeartbeatAcknowledged { number } => Message::HeartbeatAck(number),
        ToWorker::Start(trials) => Message::Start(starts.encode(&trials)),
        ToWorker::Recorded(fences) => Message::Recorded(fences_to_wire(&fences)),
        ToWorker::Refused(fences) => Message::Rejected(fences_to_wire(&fences)),
        ToWorker::Cancel(fences) => Message::Cancel(fences_to_wire(&fences)),
        ToWorker::Kill(fences) => Message::Kill(fences_to_wire(&fences)),
        ToWorker::Recall(fences) => Message::Recall(fences_to_wire(&fences)),
        ToWorker::Stale => Message::Stale(v1::Stale {}),
    };
    v1::LeaseResponse { sequence: number, message: Some(message) }
}

/// `starts` holds what this stream has defined so far.
pub fn to_worker(
    response: v1::LeaseResponse,
    starts: &mut StartDecoder,
) -> Result<Sequenced<ToWorker>, Malformed> {
    use v1::lease_response::Message;
    let message = match needed(response.message, "lease response")? {
        Message::HelloResponse(answer) => {
            let verdicts = answer.verdicts.into_iter().map(verdict_back);
            ToWorker::HelloAnswer(HelloAnswer {
                session: Session(answer.session),
                verdicts: verdicts.collect::<Result<_, _>>()?,
            })
        }
        Message::HeartbeatAck(number) => ToWorker::HeartbeatAcknowledged { number },
        Message::Start(trials) => ToWorker::Start(starts.decode(trials)?),
        Message::Recorded(fences) => ToWorker::Recorded(fences_back(fences)),
        Message::Rejected(fences) => ToWorker::Refused(fences_back(fences)),
        Message::Cancel(fences) => ToWorker::Cancel(fences_back(fences)),
        Message::Kill(fences) => ToWorker::Kill(fences_back(fences)),
        Message::Recall(fences) => ToWorker::Recall(fences_back(fences)),
        Message::Stale(v1::Stale {}) => ToWorker::Stale,
    };
    Ok(Sequenced { number: response.sequence, message })
}

pub fn worker_id_bytes(worker: WorkerId) -> Vec<u8> {
    worker.0.to_be_bytes().to_vec()
}

/// Any length other than 16 bytes is malformed.
pub fn worker_id(bytes: &[u8]) -> Result<WorkerId, Malformed> {
    let bytes = bytes.try_into().map_err(|_| Malformed("worker_id"))?;
    Ok(WorkerId(u128::from_be_bytes(bytes)))
}

fn hello_to_wire(hello: Hello) -> v1::Hello {
    let labels = hello.labels.into_iter().map(|(key, value)| v1::Label { key, value });
    let amount = |(name, amount)| v1::ResourceAmount { name, amount };
    let resources = hello.resources.into_iter().map(amount);
    let held = hello.held.iter().map(|held| v1::HeldLease {
        fence: held.fence.0,
        state: match held.state {
            HeldAs::Queued => v1::LeaseState::Queued,
            HeldAs::Running => v1::LeaseState::Running,
            HeldAs::Finished => v1::LeaseState::Finished,
            HeldAs::Gone => v1::LeaseState::Gone,
        }
        .into(),
    });
    v1::Hello {
        worker_id: worker_id_bytes(hello.worker),
        incarnation: hello.incarnation.number,
        incarnation_nonce: hello.incarnation.nonce,
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels: labels.collect(),
        held: held.collect(),
        resources: resources.collect(),
        binary_version: hello.program,
        protocol_version: hello.protocol,
        lost_after: hello.lost_after.map(duration),
        unhealthy_reason: hello.unhealthy,
    }
}

fn hello_back(hello: v1::Hello) -> Result<Hello, Malformed> {
    if hello.protocol_version != PROTOCOL {
        return Err(Malformed("protocol version that this coordinator speaks"));
    }
    let held = hello.held.into_iter().map(|held| {
        let state = match v1::LeaseState::try_from(held.state) {
            Ok(v1::LeaseState::Queued) => HeldAs::Queued,
            Ok(v1::LeaseState::Running) => HeldAs::Running,
            Ok(v1::LeaseState::Finished) => HeldAs::Finished,
            Ok(v1::LeaseState::Gone) => HeldAs::Gone,
            Ok(v1::LeaseState::Unspecified) | Err(_) => return Err(Malformed("held state")),
        };
        Ok(HeldFence { fence: Fence(held.fence), state })
    });
    let mut labels: Vec<_> =
        hello.labels.into_iter().map(|label| (label.key, label.value)).collect();
    labels.sort();
    let mut resources: Vec<_> =
        hello.resources.into_iter().map(|one| (one.name, one.amount)).collect();
    resources.sort();
    Ok(Hello {
        worker: worker_id(&hello.worker_id)?,
        incarnation: Incarnation { number: hello.incarnation, nonce: hello.incarnation_nonce },
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels,
        program: hello.binary_version,
        protocol: hello.protocol_version,
        resources,
        lost_after: hello.lost_after.as_ref().map(span),
        unhealthy: hello.unhealthy_reason.map(|reason| bounded_reason(&reason).to_owned()),
        held: held.collect::<Result<_, _>>()?,
    })
}

fn verdict_to_wire((fence, verdict): (Fence, Verdict)) -> v1::LeaseVerdict {
    let verdict = match verdict {
        Verdict::Keep => v1::Verdict::Keep,
        Verdict::Kill => v1::Verdict::Kill,
        Verdict::Cancel => v1::Verdict::Cancel,
        Verdict::Report => v1::Verdict::Report,
    };
    v1::LeaseVerdict { fence: fence.0, verdict: verdict.into() }
}

fn verdict_back(message: v1::LeaseVerdict) -> Result<(Fence, Verdict), Malformed> {
    let verdict = match v1::Verdict::try_from(message.verdict) {
        Ok(v1::Verdict::Keep) => Verdict::Keep,
        Ok(v1::Verdict::Kill) => Verdict::Kill,
        Ok(v1::Verdict::Cancel) => Verdict::Cancel,
        Ok(v1::Verdict::Report) => Verdict::Report,
        Ok(v1::Verdict::Unspecified) | Err(_) => return Err(Malformed("verdict")),
    };
    Ok((Fence(message.fence), verdict))
}

fn fences_to_wire(fences: &[Fence]) -> v1::Fences {
    v1::Fences { fences: fences.iter().map(|fence| fence.0).collect() }
}

fn fences_back(message: v1::Fences) -> Vec<Fence> {
    message.fences.into_iter().map(Fence).collect()
}

fn outcome_to_wire(outcome: &Outcome) -> v1::Outcome {
    let (status, reason) = match outcome.ending {
        Ending::Succeeded => (v1::AttemptStatus::Succeeded, None),
        Ending::Failed(reason) => (v1::AttemptStatus::Failed, Some(exit(reason))),
        Ending::Cancelled => (v1::AttemptStatus::Cancelled, None),
    };
    let outputs = outcome.outputs.iter().map(|output| {
        let v1::NamedValue { name, json, kind, .. } = named_value(&output.name, &output.value);
        let way = match output.way {
            OutputWay::File => v1::OutputSource::File,
            OutputWay::Variable => v1::OutputSource::Variable,
        };
        v1::TrialOutput { name, json, kind, source: way.into() }
    });
    v1::Outcome {
        fence: outcome.fence.0,
        status: status.into(),
        exit_reason: reason,
        start_time: Some(timestamp(outcome.began)),
        duration: Some(duration(outcome.took)),
        outputs: outputs.collect(),
        log: outcome.log.map(Into::into),
        last_lines: outcome.last_lines.to_string(),
    }
}

fn outcome_back(message: v1::Outcome) -> Result<Outcome, Malformed> {
    let ending = match v1::AttemptStatus::try_from(message.status) {
        Ok(v1::AttemptStatus::Succeeded) => Ending::Succeeded,
        Ok(v1::AttemptStatus::Cancelled) => Ending::Cancelled,
        Ok(v1::AttemptStatus::Failed) => {
            Ending::Failed(exit_back(needed(message.exit_reason, "exit_reason")?)?)
        }
        _ => return Err(Malformed("outcome status")),
    };
    let mut outputs = Vec::with_capacity(message.outputs.len());
    for output in message.outputs {
        let way = match v1::OutputSource::try_from(output.source) {
            Ok(v1::OutputSource::File) => OutputWay::File,
            Ok(v1::OutputSource::Variable) => OutputWay::Variable,
            Ok(v1::OutputSource::Unspecified) | Err(_) => return Err(Malformed("output way")),
        };
        outputs.push(OutputValue {
            name: output_key(output.kind, &output.name)?,
            value: checked_value(&output.json)?,
            way,
        });
    }
    outputs.sort_by(|a, b| a.name.cmp(&b.name));
    if outputs.windows(2).any(|pair| pair[0].name == pair[1].name) {
        return Err(Malformed("outputs (a name stands twice)"));
    }
    Ok(Outcome {
        fence: Fence(message.fence),
        ending,
        began: wall_time(&needed(message.start_time, "start_time")?),
        took: span(&needed(message.duration, "duration")?),
        outputs,
        log: message.log.map(Into::into),
        last_lines: Arc::from(message.last_lines),
    })
}

/// Rejects non-canonical JSON, because outcomes are compared by their digests.
pub(super) fn checked_value(text: &str) -> Result<Value, Malformed> {
    let value = super::basics::json(text)?;
    if value.spelled() == text { Ok(value) } else { Err(Malformed("json (canonical)")) }
}
