//! Builds the progress report for a running step that makes calls or yields the items of a stream.
//!
//! The report says how many of the step's requests were accepted, how much more it may yield, and
//! which calls have ended. Each ended call is a numbered *delivery*, so a step can ask for those
//! that it has not seen. All of this is read from the state, so a new leader can continue where the
//! last one stopped.

use dagmar_common::encoding::encode_into;
use dagmar_common::ids::{Digest, Fence, WorkerNo};
use dagmar_common::lease::{AddedWork, CallDelivery, CallOutcome, StepProgress};

use crate::state::calls::{Caller, Calls};
use crate::state::run::RunRow;
use crate::state::{State, footprint};

/// An upper bound for the size of a delivery in a message, without its outcome.
const DELIVERY_BYTES: u64 = 64;

impl State {
    /// The progress of the trial with the lease `fence`; None unless `worker` holds that lease.
    /// The deliveries start at `from_delivery`, and end with the one that reaches `max_bytes`.
    pub fn step_progress(
        &self,
        worker: WorkerNo,
        fence: Fence,
        from_delivery: u64,
        max_bytes: usize,
    ) -> Option<StepProgress> {
        let lease = self.own_lease(worker, fence)?;
        let run = self.runs.get(lease.slot);
        let row = lease.node;
        let yield_limit = if lease.has_blocked_consumers || !run.produces_items(row) {
            None
        } else {
            run.yield_limit(row)
        };

        let mut progress = StepProgress {
            fence,
            accepted: run.accepted_request_count(row),
            // The protocol has no separate value for "unlimited".
            yield_limit: yield_limit.unwrap_or(u64::MAX),
            deliveries: Vec::new(),
            next_delivery: from_delivery,
            delivery_end: 0,
        };
        if let Some(group) = run.calls_group(row) {
            add_deliveries(
                &mut progress,
                run.calls(group),
                run.caller(row),
                max_bytes as u64,
            );
        }
        Some(progress)
    }
}

/// Adds the deliveries from `progress.next_delivery` on, and moves that number past them.
fn add_deliveries(progress: &mut StepProgress, calls: &Calls, reader: Caller, max_bytes: u64) {
    progress.delivery_end = calls.next_delivery;
    let first = progress.next_delivery;
    let mut bytes = 0;

    // A reproduction first announces the order in which the calls ended in the original run.
    for (&number, &frame) in calls.original_order.iter_from(&first) {
        if bytes >= max_bytes {
            progress.next_delivery = number;
            return;
        }
        bytes += DELIVERY_BYTES;
        progress.deliveries.push(CallDelivery {
            number,
            key: calls.row(frame).key,
            outcome: CallOutcome::Expected,
        });
    }

    for (&number, &frame) in calls.deliveries.iter_from(&first) {
        let call = calls.row(frame);
        // After a retry of the run, a call can have its place before it has its outcome back. No
        // later call may overtake it.
        if call.end.is_none() || bytes >= max_bytes {
            progress.next_delivery = number;
            return;
        }

        bytes += DELIVERY_BYTES;
        if let Some(outcome) = call.outcome_for(reader)
            && !call.needs_confirmation(reader)
        {
            bytes += footprint::of_call_outcome(outcome);
            progress.deliveries.push(CallDelivery {
                number,
                key: call.key,
                outcome: outcome.clone(),
            });
        }
    }
    progress.next_delivery = calls.next_delivery;
}

impl RunRow {
    /// What the task at `row` may add to its run.
    pub(crate) fn added_work(&self, row: u32) -> Option<AddedWork> {
        if let Some(section) = self.calls_section(row) {
            let has_earlier_calls = self.group_with_calls(section).is_some();
            return Some(AddedWork::Calls { has_earlier_calls });
        }
        self.produces_items(row).then_some(AddedWork::Items)
    }

    /// Identifies a step that is inside a call. It is a hash of the step's path, in which each call
    /// counts by its key: the number of a call can differ after a restore or a power failure.
    pub(super) fn call_identity(&self, row: u32) -> Option<Digest> {
        let frame_of = |row: u32| self.frames.get(self.nodes.get(row).frame);
        let group_around = |row: u32| {
            let frame = frame_of(row);
            (!frame.is_root()).then(|| self.groups.get(frame.group))
        };
        let ancestors = || std::iter::successors(Some(row), |row| Some(group_around(*row)?.node));
        let is_inside_call = ancestors()
            .filter_map(group_around)
            .any(|group| group.calls.is_some());
        if !is_inside_call {
            return None;
        }

        let mut bytes = Vec::new();
        for row in ancestors() {
            let frame = frame_of(row);
            let name = self
                .graph
                .graph
                .section(frame.section)
                .name(frame.node(row));
            encode_into(&name, &mut bytes);
            let Some(group) = group_around(row) else {
                break;
            };
            if let Some(calls) = &group.calls {
                encode_into(&calls.row(frame.item).key, &mut bytes);
            } else {
                // After a retry, the same index of a map can hold another item.
                let key = self.composite(group).frame_key(frame.item, frame.section);
                encode_into(&(&*key, group.item_text(frame)), &mut bytes);
            }
        }
        Some(Digest::of(&bytes))
    }
}
