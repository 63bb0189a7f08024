//! Discards the results of a local run whose files a power failure may have lost.
//!
//! The run walks its graph from the start again, with the remaining results imported, as the next
//! generation of a retried run does. Unlike that, it keeps its generation and its time limit. The
//! work is not divided among entries, because the state of a local run serves no other run.

use dagmar_interpreter::retry::UnsyncedResults;
use dagmar_interpreter::rules::lease_expiry::{LeaseExpiry, LeaseLoss};
use dagmar_interpreter::state::timer::TimerEvent;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::ids::{Fence, LogIndex, RunId};
use dagmar_types::namespace::Namespace;

use crate::run_table::RunLocation;
use crate::state::SchedulerState;

impl SchedulerState {
    pub fn on_discard_results(
        &mut self,
        entry: EntryContext,
        run: RunId,
        synced: LogIndex,
        out: &mut ApplyOutput,
    ) -> Reply {
        // This also finds a run that has ended, but lost power before it was archived.
        let Some(&RunLocation::Live(run_index)) = self.runs.by_id[&Namespace::DEFAULT].get(&run)
        else {
            return Reply::Refused(Refusal::NoSuchRun { run });
        };
        let Some(unsynced) = UnsyncedResults::find(self, self.runs.get(run_index), synced) else {
            return Reply::Done;
        };

        self.remove_leases_of_run(entry, run_index, out);
        let kept = unsynced.kept_results(self, self.runs.get(run_index));
        self.timers
            .retain(|event| matches!(event, TimerEvent::RunTimeLimit { .. }));
        self.remove_from_classes(run_index);
        // Earlier commands of this entry may have left effects for rows that are about to vanish.
        out.effects.retain(|effect| {
            !matches!(
                effect,
                Effect::Decide { .. } | Effect::Event(_) | Effect::Archive { .. }
            )
        });

        let (row, usage) = self.runs.get_with_usage(run_index);
        let had_ended = !row.is_live();
        usage[&Namespace::DEFAULT].remove(row);
        *row = row.restarted(kept, entry);
        usage[&Namespace::DEFAULT].add(row);
        self.add_to_classes(run_index);

        self.turn(run_index, entry, out).open_root_frame();
        if had_ended {
            self.queue_for_quota(run_index);
        }
        self.enqueue_run(run_index);
        Reply::Done
    }

    fn remove_leases_of_run(&mut self, entry: EntryContext, run_index: u32, out: &mut ApplyOutput) {
        let leases = self.leases.of_run(run_index);
        let fences: Vec<Fence> = leases.map(|(fence, _)| fence).collect();
        // The hello of the restarted worker has already ended each lease that had not started.
        let loss = LeaseLoss {
            started: true,
            is_crash: false,
            may_run_for: None,
        };
        for fence in fences {
            self.expire_lease(entry, fence, LeaseExpiry::Lost(loss), out);
            self.leases.remove(fence);
        }
    }
}
