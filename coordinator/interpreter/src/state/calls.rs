//! The calls of a dynamic function, and the requests with which a running step adds work.
//!
//! Each call is one numbered frame of a section beside the function's step (`owner`). These rows
//! outlive the owner's attempts, so a function that starts again finds its calls.

use std::sync::Arc;

use dagmar_state_types::cow_map::CowMap;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{CallKey, CallOutcome};
use dagmar_types::scope::ValueView;
use dagmar_types::value::Value;

use super::added_frames::FrameProgress;
use super::composite::GroupRow;
use super::run::RunRow;

/// How far `apply` has come in the numbered requests of a step's latest attempt.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedRequests {
    pub(crate) fence: Fence,
    pub(crate) count: u64,
}

/// All calls that one function has made, in any of its attempts.
#[derive(Clone, Debug, Default)]
pub struct Calls {
    /// The row of the function's step; valid until the section has ended.
    pub(crate) owner: u32,
    /// The dot path of the section.
    pub(crate) path: Arc<str>,
    /// The calls by the numbers of their frames.
    pub(crate) rows: CowMap<u32, CallRow>,
    pub(crate) frame_by_key: CowMap<CallKey, u32>,
    pub(crate) next_frame: u32,
    /// The frames by the numbers of their deliveries. A call that runs again leaves a gap.
    pub(crate) deliveries: CowMap<u64, u32>,
    pub(crate) next_delivery: u64,
    /// In a reproduction, the frames in the order of their ends in the original run. They take the
    /// first numbers of deliveries.
    pub(crate) original_order: CowMap<u64, u32>,
    /// The digest of each definition's document, by the name that the function has given it. The
    /// graph is shared with other steps, so it must not go by a name that a process chooses.
    pub(crate) definitions: CowMap<Digest, Digest>,
    /// The definitions that the leader has yet to compile, by the digests of their documents.
    pub(crate) uncompiled: SortedMap<Digest, UncompiledDefinition>,
    /// The entry of `uncompiled` that the leader has been asked for.
    pub(crate) compiling: Option<Digest>,
    /// The lowest number that a call has left for a later place among the deliveries.
    pub(crate) first_moved_delivery: Option<u64>,
    /// How often the function has started afresh.
    pub(crate) fresh_starts: u32,
    /// The calls from before the last fresh start, or the cleanup, that are still being stopped.
    pub(crate) stopping: SortedSet<u32>,
    /// The latest attempt that has ended with an exception.
    pub(crate) raised_by: Option<Fence>,
    /// Whether the function was unwinding when it made its latest call.
    pub(crate) is_unwinding: bool,
    /// False as long as a retry of the run has only handed out recorded results.
    pub(crate) has_started_call: bool,
    /// The attempt that has made the latest call.
    pub(crate) latest_caller: Option<Fence>,
    /// The number of known calls that this attempt has not made yet.
    pub(crate) unrepeated: u32,
    /// The first new call that an attempt made before it had repeated all known ones.
    pub(crate) first_diverging_call: Option<u32>,
    pub(crate) kept: KeptCalls,
    /// The files of the project that the ended calls have changed.
    pub(crate) changed_files: ValueView,
    /// Set once the function is being stopped, and was allowed to make further calls.
    pub(crate) cleanup: Option<Cleanup>,
}

/// What decides whether the results that a retry of the run has kept are still valid.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeptCalls {
    /// Whether the function has got other code or inputs since it made them.
    pub(crate) precede_edit: bool,
    /// The first call that the function has made ahead of them, also in an earlier retry.
    pub(crate) first_new_call: Option<u32>,
    /// The number of the first delivery that is the result of a new call.
    pub(crate) first_new_result: Option<u64>,
    /// The deliveries below this number have been searched for calls that were left out.
    pub(crate) checked_below: u64,
}

impl KeptCalls {
    pub fn is_new(&self, frame: u32) -> bool {
        self.first_new_call.is_some_and(|first| frame >= first)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cleanup {
    Running,
    /// Its time is up, or the run was cancelled a second time.
    Stopped,
}

impl GroupRow {
    pub fn cleanup(&self) -> Option<Cleanup> {
        self.calls.as_ref()?.cleanup
    }

    pub fn is_cleaning_up(&self) -> bool {
        self.cleanup() == Some(Cleanup::Running)
    }
}

#[derive(Clone, Debug)]
pub struct UncompiledDefinition {
    pub(crate) document: Value,
    /// The frames of the calls that wait for it.
    pub(crate) calls: Vec<u32>,
}

#[derive(Clone, Debug)]
pub struct CallRow {
    pub(crate) key: CallKey,
    pub(crate) inputs: CallInputs,
    /// Replaces `inputs` when the call starts again. Until then it may still end with the old ones.
    pub(crate) next_inputs: Option<Box<CallInputs>>,
    pub(crate) has_explicit_key: bool,
    /// Whether a later call has tried the same effect again. This one then never runs again.
    pub(crate) is_repeated: bool,
    /// The function had seen the deliveries below this number when it made the call.
    pub(crate) ends_seen: u64,
    /// Whether the function made it while an exception was on its way out.
    pub(crate) is_unwinding: bool,
    /// [`Calls::fresh_starts`] when the call was first made.
    pub(crate) fresh_starts: u32,
    /// The latest attempt that has made the call. None for those before a retry of the run.
    pub(crate) caller: Option<Fence>,
    /// False once the call is cancelled, until the function makes it again.
    pub(crate) is_wanted: bool,
    /// Whether the call was retired, or the function has succeeded without making it.
    pub(crate) is_abandoned: bool,
    /// Set while the call gets back the result that it had before the run was retried. Its end will
    /// be delivered under this number, which keeps the original order.
    pub(crate) reserved_delivery: Option<u64>,
    pub(crate) end: Option<CallEnd>,
}

/// The parts of a call that can change while its key stays the same. For example, a retry may ask
/// for more memory, and a key that the user has chosen says nothing about the arguments.
#[derive(Clone, Debug)]
pub struct CallInputs {
    /// The digest of the definition's document.
    pub(crate) definition: Digest,
    pub(crate) arguments: ValueView,
    /// The calls whose results are among the arguments.
    pub(crate) producers: Vec<CallKey>,
}

#[derive(Clone, Debug)]
pub struct CallEnd {
    pub(crate) delivery: u64,
    pub(crate) outcome: CallOutcome,
    /// Whether no attempt is told this end before it makes the call itself.
    pub(crate) is_withheld: bool,
}

impl CallEnd {
    /// Whether an attempt that makes the call again waits for this end to be delivered anew.
    /// `first_delivery` is the lowest number that it accepts.
    pub fn must_move(&self, first_delivery: u64) -> bool {
        self.is_withheld || self.delivery < first_delivery
    }
}

impl Calls {
    pub fn row(&self, frame: u32) -> &CallRow {
        match self.rows.get(&frame) {
            Some(row) => row,
            None => unreachable!("frame {frame} is not a call"),
        }
    }

    pub fn row_mut(&mut self, frame: u32) -> &mut CallRow {
        match self.rows.get_mut(&frame) {
            Some(row) => row,
            None => unreachable!("frame {frame} is not a call"),
        }
    }

    /// Abandons a call, and moves it to a key that no later call can have.
    pub(crate) fn retire(&mut self, frame: u32) {
        let row = self.row_mut(frame);
        let retired_key = CallKey(Digest::of_encoded(&(row.key, frame)));
        let key = std::mem::replace(&mut row.key, retired_key);
        row.is_abandoned = true;
        if let Some(end) = &mut row.end {
            end.is_withheld = true;
        }

        self.frame_by_key.remove(&key);
        self.frame_by_key.insert(retired_key, frame);
    }

    pub(crate) fn start_afresh(&mut self) {
        self.fresh_starts = self.fresh_starts.saturating_add(1);
        self.is_unwinding = false;
        self.original_order = CowMap::default();
    }

    /// Keeps a call that must not take effect twice. If it is known to have failed, the function
    /// gets another try.
    pub(crate) fn keep_for_fresh_start(&mut self, frame: u32) {
        let row = self.row_mut(frame);
        let Some(end) = &mut row.end else { return };
        end.is_withheld = true;
        if matches!(end.outcome, CallOutcome::Failed(_)) && !row.is_repeated {
            let delivery = end.delivery;
            row.end = None;
            row.is_wanted = false;
            self.deliveries.remove(&delivery);
        }
    }

    /// Whether a function that starts again will probably make this call.
    pub fn expects(&self, row: &CallRow) -> bool {
        !row.is_abandoned && row.fresh_starts == self.fresh_starts
    }

    /// The document that the leader has been asked to compile.
    pub fn document_to_compile(&self) -> Option<&Value> {
        Some(&self.uncompiled.get(&self.compiling?)?.document)
    }
}

/// The warning about [`Calls::first_diverging_call`].
pub(crate) fn describe_divergence(call: u32) -> String {
    format!("the function started again and took another path; call {call} is its first new one")
}

impl CallRow {
    /// The definition with which the call starts next.
    pub fn next_definition(&self) -> Digest {
        self.next_inputs
            .as_deref()
            .unwrap_or(&self.inputs)
            .definition
    }

    pub fn has_succeeded(&self) -> bool {
        self.end
            .as_ref()
            .is_some_and(|end| matches!(end.outcome, CallOutcome::Succeeded(_)))
    }

    /// Whether it has its result from before a retry of the run, and has not been made since.
    pub fn is_kept(&self) -> bool {
        self.caller.is_none() && !self.is_abandoned && self.has_succeeded()
    }

    /// The outcome that `reader` is told. None if the call has not ended, or will run again when
    /// `reader` makes it.
    pub fn outcome_for(&self, reader: Fence) -> Option<&CallOutcome> {
        let outcome = &self.end.as_ref()?.outcome;
        let is_valid = match outcome {
            // A function that replays must see the same failure again, to take the same path.
            CallOutcome::Succeeded(_) | CallOutcome::Failed(_) | CallOutcome::Unknown(_) => true,
            // The reason to cancel, such as a timeout, may not arise in another attempt.
            CallOutcome::Cancelled => self.caller == Some(reader),
            CallOutcome::Expected => false,
        };
        is_valid.then_some(outcome)
    }
}

impl RunRow {
    /// The row of the section in which the calls of the step at `owner` run, if it can make any.
    pub fn calls_section(&self, owner: u32) -> Option<u32> {
        let frame = self.frames.get(self.nodes.get(owner).frame);
        let node = self
            .graph
            .graph
            .calls_section(frame.section, frame.node(owner))?;
        Some(frame.row(node))
    }

    /// The group of that section, once the step has started to make calls.
    pub fn calls_group(&self, owner: u32) -> Option<u32> {
        self.group_with_calls(self.calls_section(owner)?)
    }

    /// The group of the node at `row`, if that is a section in which calls run.
    pub fn group_with_calls(&self, row: u32) -> Option<u32> {
        let group = self.nodes.get(row).group()?;
        self.groups.get(group).calls.is_some().then_some(group)
    }

    pub fn calls(&self, group: u32) -> &Calls {
        match &self.groups.get(group).calls {
            Some(calls) => calls,
            None => unreachable!("group {group} has no calls"),
        }
    }

    pub fn calls_mut(&mut self, group: u32) -> &mut Calls {
        match &mut self.groups.get_mut(group).calls {
            Some(calls) => calls,
            None => unreachable!("group {group} has no calls"),
        }
    }

    /// The latest trial of the step at `owner`.
    pub fn caller(&self, owner: u32) -> Fence {
        Fence(self.nodes.get(owner).fence)
    }

    /// Accepts the first `count` requests of the latest trial of the step at `owner`.
    pub fn accept_requests(&mut self, owner: u32, count: u64) {
        let fence = self.caller(owner);
        self.accepted_requests
            .insert(owner, AcceptedRequests { fence, count });
    }

    /// Whether a call that was made again can be restarted now. Later in the same entry, it may have
    /// been cancelled or restarted. If its new definition is not compiled yet, it is requested again.
    pub fn can_rerun_call(&self, group: u32, frame: u32) -> bool {
        let call = self.calls(group).row(frame);
        self.compiled_definition(group, call.next_definition())
            .is_some()
            && call.is_wanted
            && call.end.is_none()
            && self.frame_progress(group, frame) == FrameProgress::Ended
    }

    /// The number of requests that were accepted from the latest trial of the step at `owner`.
    pub fn accepted_request_count(&self, owner: u32) -> u64 {
        match self.accepted_requests.get(&owner) {
            Some(accepted) if accepted.fence.0 == self.nodes.get(owner).fence => accepted.count,
            _ => 0,
        }
    }
}
