//! The messages with which a running step adds work to its run, and learns how that work ended.
//!
//! A dynamic function adds calls of tasks, and can wait for their results. A generator adds items
//! to a map with `stream: true`. Calls and items belong to the step, so they outlive the attempt
//! that added them.
//!
//! The worker sends [`StepRequests`] to the leader. They are numbered from 0 in each attempt, and
//! are resent until they are accepted. The worker also long-polls with a [`ProgressQuery`]. The
//! answer acknowledges requests, and carries the outcomes of the step's calls, as one numbered list
//! that every attempt reads from the start.
//!
//! In all messages, `fence` is the fencing token of the attempt's lease, and identifies the
//! attempt.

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
    /// The number of the first request. The state machine skips requests that it has already
    /// accepted, and ignores the whole message if an earlier request is missing.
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

    /// The `has_timed_out` of each [`StepRequest::CleanUp`].
    pub fn timeouts_mut(&mut self) -> impl Iterator<Item = &mut bool> {
        self.requests
            .iter_mut()
            .filter_map(|request| match request {
                StepRequest::CleanUp { has_timed_out } => Some(has_timed_out),
                _ => None,
            })
    }

    /// Whether the process is waiting after these requests. None if they include neither `Wait` nor
    /// `Resume`, so that its state is unchanged.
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

/// One request of a running step. The worker stores all data that it refers to before sending it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StepRequest {
    /// Registers the pipeline document with the steps that a call runs. An attempt sends this
    /// before its first call of those steps.
    Define {
        definition: Digest,
        document: Value,
    },
    /// Adds a call, or joins the one that has the same key.
    Call(Call),
    Cancel(CallKey),
    /// The function ends with an exception, so a further attempt starts afresh.
    Raised {
        /// A call that it made while it handled that exception, before it raised it again.
        unwinding_call: Option<CallKey>,
    },
    /// The next item of the list that the attempt will return.
    Yield(Value),
    /// The attempt has yielded its whole list.
    EndOfItems,
    /// The process waits for calls or for its consumers, and releases its CPUs.
    Wait,
    /// The process computes again. It does not wait for an answer.
    Resume,
    /// The process is being stopped, and wants to make calls nevertheless, as in a `finally` block.
    /// [`StepProgress::may_clean_up`] has the answer.
    CleanUp {
        /// The worker sets this. All other reasons that allow a cleanup are known to the leader.
        has_timed_out: bool,
    },
    /// A request that the leader cannot decode, with the reason. It fails the step.
    Invalid(String),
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
            StepRequest::Invalid(reason) => bytes += reason.len(),
            StepRequest::Cancel(_)
            | StepRequest::CleanUp { .. }
            | StepRequest::EndOfItems
            | StepRequest::Raised { .. }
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

/// The argument of a [`Call`] that is meant for the engine: a list with a label for each task and
/// child run of the definition, in program order. No two steps of a function have the same label.
pub const OCCURRENCES_ARGUMENT: &str = "_occurrences";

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
    /// Whether the user identified the call with `key=`, instead of by its arguments. Two calls
    /// with the same key can then have different arguments.
    pub has_explicit_key: bool,
    /// An earlier, equal call that failed or was cancelled, and that this call tries again. It is
    /// set only if the two must not both take effect.
    pub repeats: Option<CallKey>,
    /// One past the number of the last delivery that the function had seen when it made this call.
    pub ends_seen: u64,
    /// Whether the function made this call while an exception was on its way out, as in a `finally`
    /// block. Such a call may undo earlier ones.
    pub is_unwinding: bool,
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
    /// Whether the attempt's calls are accepted although it is being stopped.
    pub may_clean_up: bool,
    /// A part of the outcomes of the step's calls, in order.
    pub deliveries: Vec<CallDelivery>,
    /// The number of the outcome at which the next part starts.
    pub next_delivery: u64,
    /// One past the number of the step's last outcome so far.
    pub delivery_end: u64,
}

/// A long poll for the [`StepProgress`] of an attempt. The leader answers each query once, as soon
/// as something has changed, so no messages pile up for a process that has stopped reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressQuery {
    pub fence: Fence,
    /// The number of the first outcome that the attempt lacks.
    pub next_delivery: u64,
    /// None asks for an answer at once.
    pub known: Option<KnownProgress>,
}

/// The values in the last [`StepProgress`] that the attempt received. The leader answers when they
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownProgress {
    pub accepted: u64,
    pub yield_limit: u64,
    pub may_clean_up: bool,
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
                may_clean_up: progress.may_clean_up,
            }),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgressAnswer {
    /// The query that this answers. A process that has reconnected may have asked for earlier
    /// outcomes since, and would miss them if it accepted the answer to an older query.
    pub query: ProgressQuery,
    pub progress: StepProgress,
}

/// Tells a dynamic function how one of its calls has ended.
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
    /// A placeholder that is used only when a run is reproduced. These come before all other
    /// outcomes, and list the calls in the order in which they ended in the original run, so that
    /// the function can see their outcomes in the same order.
    Expected,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CallFailure {
    /// The dot path of the step that failed.
    pub step: Arc<str>,
    pub reason: Arc<str>,
    pub last_lines: Arc<str>,
    /// See [`MetadataFields::exception`](crate::metadata::MetadataFields::exception).
    pub exception: Option<Arc<str>>,
}
