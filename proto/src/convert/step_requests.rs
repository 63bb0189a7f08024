//! Conversion of the messages with which a running step adds work to its run.
//!
//! A step sends [`StepRequests`] to call tasks or to yield the items of a stream. Its worker then
//! sends a [`ProgressQuery`]. The [`ProgressAnswer`] says how many requests were accepted, and
//! carries the outcomes of the calls.

use std::sync::Arc;

use dagmar_types::ids::Fence;
use dagmar_types::lease::{
    AddedWork, Call, CallDelivery, CallFailure, CallKey, CallOutcome, KnownProgress, NamedValue,
    ProgressAnswer, ProgressQuery, StepProgress, StepRequest, StepRequests,
};

use super::MalformedMessage;
use super::fields::{WireField, wire_struct};
use super::payload::{PayloadError, parse_value};
use super::scalars::{digest, required};
use crate::v1;
use crate::v1::call_delivery::Outcome;
use crate::v1::step_request::Request;

pub(super) fn added_work_to_wire(work: Option<AddedWork>) -> i32 {
    let work = match work {
        None => v1::AddedWork::Unspecified,
        Some(AddedWork::Calls {
            has_earlier_calls: false,
        }) => v1::AddedWork::Calls,
        Some(AddedWork::Calls {
            has_earlier_calls: true,
        }) => v1::AddedWork::MoreCalls,
        Some(AddedWork::Items) => v1::AddedWork::Items,
    };
    work.into()
}

pub(super) fn added_work_from_wire(work: i32) -> Result<Option<AddedWork>, MalformedMessage> {
    let work = v1::AddedWork::try_from(work).map_err(|_| MalformedMessage("added_work"))?;
    Ok(match work {
        v1::AddedWork::Unspecified => None,
        v1::AddedWork::Calls => Some(AddedWork::Calls {
            has_earlier_calls: false,
        }),
        v1::AddedWork::MoreCalls => Some(AddedWork::Calls {
            has_earlier_calls: true,
        }),
        v1::AddedWork::Items => Some(AddedWork::Items),
    })
}

pub(super) fn requests_to_wire(requests: &StepRequests) -> v1::StepRequests {
    v1::StepRequests {
        fence: requests.fence.0,
        first: requests.first,
        requests: requests.requests.iter().map(request_to_wire).collect(),
    }
}

pub(super) fn requests_from_wire(message: v1::StepRequests) -> StepRequests {
    let requests = message.requests.into_iter().map(|request| {
        request_from_wire(request).unwrap_or_else(|error| StepRequest::Invalid(error.to_string()))
    });
    StepRequests {
        fence: Fence(message.fence),
        first: message.first,
        requests: requests.collect(),
    }
}

fn request_to_wire(request: &StepRequest) -> v1::StepRequest {
    let request = match request {
        StepRequest::Define {
            definition,
            document,
        } => Request::Define(v1::CallDefinition {
            name: definition.0.to_vec(),
            document: document.raw_json().to_owned(),
        }),
        StepRequest::Call(call) => Request::Call(call_to_wire(call)),
        StepRequest::Cancel(CallKey(key)) => Request::Cancel(key.0.to_vec()),
        StepRequest::Raised { unwinding_call } => Request::Raised(v1::FunctionRaised {
            unwinding_call: unwinding_call.to_wire(),
        }),
        StepRequest::Yield(item) => Request::Item(item.raw_json().to_owned()),
        StepRequest::EndOfItems => Request::EndOfItems(v1::EndOfItems {}),
        StepRequest::Wait => Request::IsWaiting(true),
        StepRequest::Resume => Request::IsWaiting(false),
        StepRequest::CleanUp { has_timed_out } => Request::CleanUp(v1::CleanUp {
            has_timed_out: *has_timed_out,
        }),
        // Only the receiver makes these.
        StepRequest::Invalid(_) => return v1::StepRequest::default(),
    };
    v1::StepRequest {
        request: Some(request),
    }
}

fn request_from_wire(message: v1::StepRequest) -> Result<StepRequest, PayloadError> {
    Ok(match required(message.request, "request")? {
        Request::Define(definition) => StepRequest::Define {
            definition: digest(&definition.name)?,
            document: parse_value("definition", &definition.document)?,
        },
        Request::Call(call) => StepRequest::Call(call_from_wire(call)?),
        Request::Cancel(key) => StepRequest::Cancel(CallKey(digest(&key)?)),
        Request::Raised(raised) => StepRequest::Raised {
            unwinding_call: WireField::from_wire(raised.unwinding_call)?,
        },
        Request::Item(json) => StepRequest::Yield(parse_value("item", &json)?),
        Request::EndOfItems(v1::EndOfItems {}) => StepRequest::EndOfItems,
        Request::IsWaiting(true) => StepRequest::Wait,
        Request::IsWaiting(false) => StepRequest::Resume,
        Request::CleanUp(v1::CleanUp { has_timed_out }) => StepRequest::CleanUp { has_timed_out },
    })
}

fn call_to_wire(call: &Call) -> v1::AddedCall {
    v1::AddedCall {
        key: call.key.to_wire(),
        definition: call.definition.to_wire(),
        arguments: values_to_wire(&call.arguments),
        producers: call.producers.to_wire(),
        has_explicit_key: call.has_explicit_key,
        repeats: call.repeats.to_wire(),
        ends_seen: call.ends_seen,
        is_unwinding: call.is_unwinding,
    }
}

fn call_from_wire(message: v1::AddedCall) -> Result<Call, PayloadError> {
    if !message.arguments.is_sorted_by(|a, b| a.name < b.name) {
        return Err(MalformedMessage("arguments (order)").into());
    }
    Ok(Call {
        key: CallKey(digest(&message.key)?),
        definition: digest(&message.definition)?,
        arguments: values_from_wire(message.arguments)?,
        producers: WireField::from_wire(message.producers)?,
        has_explicit_key: message.has_explicit_key,
        repeats: WireField::from_wire(message.repeats)?,
        ends_seen: message.ends_seen,
        is_unwinding: message.is_unwinding,
    })
}

wire_struct! {
    ProgressQuery <=> ProgressQuery {
        fence,
        next_delivery,
        known,
    }
}

wire_struct! {
    KnownProgress <=> KnownProgress {
        accepted,
        yield_limit,
        may_clean_up,
    }
}

pub(super) fn answer_to_wire(answer: ProgressAnswer) -> v1::ProgressAnswer {
    let ProgressAnswer { query, progress } = answer;
    v1::ProgressAnswer {
        query: Some(query.to_wire()),
        accepted: progress.accepted,
        yield_limit: progress.yield_limit,
        may_clean_up: progress.may_clean_up,
        deliveries: progress
            .deliveries
            .into_iter()
            .map(delivery_to_wire)
            .collect(),
        next_delivery: progress.next_delivery,
        delivery_end: progress.delivery_end,
    }
}

pub(super) fn answer_from_wire(
    message: v1::ProgressAnswer,
) -> Result<ProgressAnswer, MalformedMessage> {
    let query = ProgressQuery::try_from(required(message.query, "query")?)?;
    let deliveries = message.deliveries.into_iter().map(delivery_from_wire);
    let progress = StepProgress {
        fence: query.fence,
        accepted: message.accepted,
        yield_limit: message.yield_limit,
        may_clean_up: message.may_clean_up,
        deliveries: deliveries.collect::<Result<_, _>>()?,
        next_delivery: message.next_delivery,
        delivery_end: message.delivery_end,
    };
    Ok(ProgressAnswer { query, progress })
}

fn delivery_to_wire(delivery: CallDelivery) -> v1::CallDelivery {
    let outcome = match delivery.outcome {
        CallOutcome::Succeeded(values) => Outcome::Succeeded(v1::CallValues {
            values: values_to_wire(&values),
        }),
        CallOutcome::Failed(failure) => Outcome::Failed(failure.to_wire()),
        CallOutcome::Unknown(failure) => Outcome::Unknown(failure.to_wire()),
        CallOutcome::Cancelled => Outcome::Cancelled(v1::CallCancelled {}),
        CallOutcome::Expected => Outcome::Expected(v1::CallExpected {}),
    };
    v1::CallDelivery {
        key: delivery.key.to_wire(),
        number: delivery.number,
        outcome: Some(outcome),
    }
}

fn delivery_from_wire(message: v1::CallDelivery) -> Result<CallDelivery, MalformedMessage> {
    let outcome = match required(message.outcome, "outcome")? {
        Outcome::Succeeded(result) => success_from_wire(result),
        Outcome::Failed(failure) => CallOutcome::Failed(failure.try_into()?),
        Outcome::Unknown(failure) => CallOutcome::Unknown(failure.try_into()?),
        Outcome::Cancelled(v1::CallCancelled {}) => CallOutcome::Cancelled,
        Outcome::Expected(v1::CallExpected {}) => CallOutcome::Expected,
    };
    Ok(CallDelivery {
        number: message.number,
        key: CallKey(digest(&message.key)?),
        outcome,
    })
}

/// A result that cannot be decoded raises an error in the function that waits for it.
fn success_from_wire(result: v1::CallValues) -> CallOutcome {
    match values_from_wire(result.values) {
        Ok(values) => CallOutcome::Succeeded(values),
        Err(error) => CallOutcome::Failed(CallFailure {
            step: Arc::default(),
            reason: error.to_string().into(),
            last_lines: Arc::default(),
            exception: None,
        }),
    }
}

wire_struct! {
    CallFailure <=> CallFailure {
        step,
        reason,
        last_lines,
        exception,
    }
}

fn values_to_wire(values: &[NamedValue]) -> Vec<v1::CallValue> {
    let messages = values.iter().map(|named| v1::CallValue {
        name: named.name.to_string(),
        json: named.value.raw_json().to_owned(),
    });
    messages.collect()
}

fn values_from_wire(messages: Vec<v1::CallValue>) -> Result<Vec<NamedValue>, PayloadError> {
    let mut values = Vec::with_capacity(messages.len());
    for message in messages {
        values.push(NamedValue {
            value: parse_value(&message.name, &message.json)?,
            name: message.name.into(),
        });
    }
    Ok(values)
}
