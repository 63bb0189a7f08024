//! The messages with which a running step adds work to its run, and learns how that work ended.
//!
//! A dynamic function adds *calls*, and a generator adds the *items* of a stream. Both belong to
//! the step, so they outlive the attempt that added them (decision 0158).
//!
//! An attempt numbers its requests from 0, and resends them until they are accepted. In the other
//! direction, the ends of a step's calls form one numbered list of *deliveries*, which every
//! attempt reads from the start.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::ids::{Digest, Fence};
use crate::value::Value;

/// What a trial may add to its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddedWork {
    /// The trial runs a dynamic function.
    Calls {
        /// Whether an earlier attempt has added a call. If so, this one cannot generate a section.
        has_earlier_calls: bool,
    },
    /// A map with `stream` reads the list that the trial returns.
    Items,
}

/// Consecutive requests of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StepRequests {
    pub fence: Fence,
    /// The number of the first request. `apply` skips those that it has already accepted, and
    /// ignores all of them if an earlier one is missing.
    pub first: u64,
    pub requests: Vec<StepRequest>,
}

impl StepRequests {
    /// The number of the request that follows these.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.requests.len() as u64)
    }

    /// An upper bound of the size in the log.
    pub fn bytes(&self) -> usize {
        self.requests.iter().map(StepRequest::bytes).sum()
    }

    /// Whether the process waits after these requests. None if they do not say.
    pub fn leaves_waiting(&self) -> Option<bool> {
        self.requests
            .iter()
            .rev()
            .find_map(|request| match request {
                StepRequest::Wait => Some(true),
                StepRequest::Resume => Some(false),
                _ => None,
            })
    }
}

/// All data that a request refers to is in the store before the worker sends it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StepRequest {
    /// Gives a name to the document of a section. It precedes the attempt's first call of it.
    Define {
        definition: Digest,
        document: Value,
    },
    /// Adds a call, or joins the one that has the same key.
    Call(Call),
    Cancel(CallKey),
    /// The next item of the list that the attempt will return.
    Yield(Value),
    /// The attempt has yielded its whole list.
    EndOfItems,
    /// The process waits for calls or for its consumers, and releases its CPUs.
    Wait,
    /// The process computes again. It does not wait for an answer.
    Resume,
}

impl StepRequest {
    /// An upper bound of the size in the log.
    pub fn bytes(&self) -> usize {
        const FIXED_BYTES: usize = 96;
        const ARGUMENT_BYTES: usize = 8;

        let mut bytes = FIXED_BYTES;
        match self {
            StepRequest::Define {
                document: value, ..
            }
            | StepRequest::Yield(value) => {
                bytes += value.raw_json().len();
            }
            StepRequest::Call(call) => {
                bytes += size_of_val(&*call.producers) + size_of_val(&call.repeats);
                for argument in &call.arguments {
                    bytes += ARGUMENT_BYTES + argument.name.len() + argument.value.raw_json().len();
                }
            }
            StepRequest::Cancel(_)
            | StepRequest::EndOfItems
            | StepRequest::Wait
            | StepRequest::Resume => {}
        }
        bytes
    }
}

/// Identifies a call within its step: a hash of its definition, its arguments, and its occurrence
/// among equal calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CallKey(pub Digest);

/// One execution of a definition.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Call {
    pub key: CallKey,
    /// The name of an earlier [`StepRequest::Define`].
    pub definition: Digest,
    /// The parameters that the section sees, sorted by name.
    pub arguments: Vec<NamedValue>,
    /// The calls whose results are among the arguments. They have already ended.
    pub producers: Vec<CallKey>,
    /// Whether the user's `key=` stands for the arguments, which can then differ under one key.
    pub has_explicit_key: bool,
    /// The equal call that the function has seen fail, or has cancelled, and now tries again. Set
    /// only if the two must not both have their effect.
    pub repeats: Option<CallKey>,
    /// Whether its key can hide that an argument is a fallback for the result of a failed call.
    pub is_provisional: bool,
    /// Whether the function had cancelled any call before it made this one.
    pub follows_cancellation: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NamedValue {
    pub name: Arc<str>,
    pub value: Value,
}

/// What the leader tells an attempt that adds work. It is derived from the state, so any leader can
/// send it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepProgress {
    pub fence: Fence,
    /// The number of the attempt's requests that are in the log.
    pub accepted: u64,
    /// The number of items that the attempt may have yielded before it waits for its consumers.
    pub yield_limit: u64,
    /// A part of the step's deliveries, in order.
    pub deliveries: Vec<CallDelivery>,
    /// The number of the delivery at which the next part starts.
    pub next_delivery: u64,
    /// One past the number of the step's last delivery so far.
    pub delivery_end: u64,
}

/// Asks for the [`StepProgress`] of an attempt. The leader answers once, as soon as it has news, so
/// a process that stops reading makes nothing pile up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressQuery {
    pub fence: Fence,
    /// The number of the first delivery that the attempt lacks.
    pub next_delivery: u64,
    /// None asks for an answer at once.
    pub known: Option<KnownProgress>,
}

/// The fields of the last [`StepProgress`] whose change is news.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownProgress {
    pub accepted: u64,
    pub yield_limit: u64,
}

impl ProgressQuery {
    /// The query of a process that has just connected to its worker.
    pub fn first(fence: Fence, next_delivery: u64) -> Self {
        ProgressQuery {
            fence,
            next_delivery,
            known: None,
        }
    }

    /// The query of a process that has received `progress`.
    pub fn after(progress: &StepProgress) -> Self {
        ProgressQuery {
            fence: progress.fence,
            next_delivery: progress.next_delivery,
            known: Some(KnownProgress {
                accepted: progress.accepted,
                yield_limit: progress.yield_limit,
            }),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgressAnswer {
    /// A process that has reconnected may have asked for earlier deliveries since. It would miss
    /// them if it took the answer to another query.
    pub query: ProgressQuery,
    pub progress: StepProgress,
}

/// The end of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallDelivery {
    /// Its position among the ends of the step's calls. A retry leaves gaps, where it has withdrawn
    /// the failures of calls that may run again.
    pub number: u64,
    pub key: CallKey,
    pub outcome: CallOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CallOutcome {
    /// The values that the section wrote. Files and large values are references.
    Succeeded(Vec<NamedValue>),
    Failed(CallFailure),
    /// A step with `idempotent: false` was lost, and may have had its effect.
    Unknown(CallFailure),
    Cancelled,
    /// The call has yet to run, and had this place among the ends in the run that is being
    /// reproduced. These come before all other deliveries, and tell the function how to order them.
    Expected,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CallFailure {
    /// The dot path of the step that failed.
    pub step: Arc<str>,
    pub reason: Arc<str>,
    pub last_lines: Arc<str>,
}
