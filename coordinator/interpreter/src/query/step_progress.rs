//! Builds the progress report for a running step that makes calls or yields the items of a stream.
//!
//! The report says how many of the step's requests were accepted, how much more it may yield, and
//! which calls have ended. Their ends are numbered, so a step can ask for those that it has not
//! seen. All of this is read from the state, so a new leader can continue where the last one
//! stopped.

use dagmar_types::ids::Fence;
use dagmar_types::lease::{CallDelivery, CallOutcome, StepProgress};

use crate::state::calls::Calls;
use crate::state::footprint;
use crate::state::lease::LeaseRow;
use crate::state::run::RunRow;

/// An upper bound for the size of a delivery in a message, without its outcome.
const DELIVERY_BYTES: u64 = 64;

impl RunRow {
    /// The progress of the trial of a lease. The deliveries start at `from_delivery`, and end with
    /// the one that reaches `max_bytes`.
    pub fn progress_of_requests(
        &self,
        fence: Fence,
        lease: &LeaseRow,
        from_delivery: u64,
        max_bytes: usize,
    ) -> StepProgress {
        let row = lease.node;
        let yield_limit = if lease.has_blocked_consumers || !self.produces_items(row) {
            None
        } else {
            self.yield_limit(row)
        };

        let mut progress = StepProgress {
            fence,
            accepted: self.accepted_request_count(row),
            // The protocol has no separate value for "unlimited".
            yield_limit: yield_limit.unwrap_or(u64::MAX),
            may_clean_up: self.is_cleaning_up(row),
            deliveries: Vec::new(),
            next_delivery: from_delivery,
            delivery_end: 0,
        };
        if let Some(group) = self.calls_group(row) {
            add_deliveries(
                &mut progress,
                self.calls(group),
                self.caller(row),
                max_bytes as u64,
            );
        }
        progress
    }
}

/// Adds the deliveries from `progress.next_delivery` on, and moves that number past them.
fn add_deliveries(progress: &mut StepProgress, calls: &Calls, reader: Fence, max_bytes: u64) {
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
            && call.end.as_ref().is_some_and(|end| !end.is_withheld)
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
