//! Placing a step with `nodes`. Its ranks are leased all at once or not at all. So two gangs never
//! hold some workers each while they wait for more.
//!
//! The scheduler serves a gang in the same order as any other trial: `gang_target` checks that it
//! fits, `choose_gang_workers` picks the workers, and `grant_gang` creates the leases. On a
//! cluster, each rank gets a different worker. A local run has only one worker, which takes all
//! ranks.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::gang::Gang;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_types::ids::{Fence, WorkerNo};

use super::SchedulingClass;
use super::class::ReadyTrial;
use super::grant::GrantKind;
use super::quota::Allocation;
use super::worker_index::WorkerLoad;
use super::worker_selection::{GrantTarget, SearchPass};
use crate::state::SchedulerState;

impl SchedulingClass {
    pub fn is_gang(&self) -> bool {
        self.placement.nodes.is_some()
    }

    /// What must be free in the quota for one attempt to start, with all of its ranks.
    pub fn attempt_allocation(&self) -> Allocation {
        self.allocation().times(self.placement.rank_count().into())
    }
}

impl SchedulerState {
    /// The gang of which this lease is a rank.
    pub fn gang_of(&self, lease: &LeaseRow) -> Option<&Gang> {
        self.runs.get(lease.run_index).gangs.get(&lease.node)
    }

    /// The number of different workers that one attempt of the class needs.
    pub(crate) fn workers_needed(&self, class: ClassNo) -> usize {
        let class = &self.placer.classes[class];
        class.placement.rank_count() as usize / self.ranks_per_worker(class)
    }

    pub(super) fn ranks_per_worker(&self, class: &SchedulingClass) -> usize {
        if self.is_local() {
            class.placement.rank_count() as usize
        } else {
            1
        }
    }

    /// The next trial of a gang's class, if enough workers have room for it.
    pub(super) fn gang_target(&self, class: ClassNo) -> Option<GrantTarget> {
        let worker = self
            .workers_with_room(class)
            .nth(self.workers_needed(class) - 1)?;
        Some(GrantTarget {
            first: self.next_trial(class, worker).ok()?,
            worker,
            capacity: 1,
            pass: SearchPass::FreeCpus,
        })
    }

    /// The workers that could start their part of a gang now, by number.
    fn workers_with_room(&self, class_no: ClassNo) -> impl Iterator<Item = WorkerNo> {
        let need = self.need_of(class_no);
        let class = &self.placer.classes[class_no];
        let may_have_room = move |load: &WorkerLoad| {
            let room = load.room_for(&class.namespace, class.placement.priority);
            room.covers(&need).then_some(())
        };
        let workers = &self.placer.workers.by_load;
        workers.ranked(may_have_room, move |worker| {
            self.has_room_for_ranks(class_no, worker)
        })
    }

    pub(crate) fn has_room_for_ranks(&self, class: ClassNo, worker: WorkerNo) -> bool {
        let Some(capacity) = self.capacity_at(class, worker, SearchPass::FreeCpus) else {
            return false;
        };
        // A machine that is too small for all ranks of a local run lets them share what it has,
        // once nothing else runs on it. A step that waits for others uses no CPUs, but may hold GPUs.
        capacity as usize >= self.ranks_per_worker(&self.placer.classes[class])
            || (self.workers.get(worker).used_cpu_millis == 0
                && self.fits_beside_waiting(class, worker))
    }

    /// The worker of each rank. Those on which the step has failed are taken last, but a gang never
    /// waits for better ones.
    pub(super) fn choose_gang_workers(&self, class: ClassNo, trial: ReadyTrial) -> Vec<WorkerNo> {
        let avoidance = self.runs.get(trial.run_index).avoidances.get(&trial.row);
        let avoided = avoidance.map_or(&[][..], |avoidance| &avoidance.workers);
        let needed = self.workers_needed(class);

        let mut workers: Vec<WorkerNo> = self
            .workers_with_room(class)
            .take(needed + avoided.len())
            .collect();
        workers.sort_by_key(|worker| avoided.iter().position(|failed| failed == worker));
        workers.truncate(needed);
        workers.repeat(self.ranks_per_worker(&self.placer.classes[class]))
    }

    /// Leases all ranks of a trial, one on each of the `workers`. Returns their `grant_weight`.
    pub(super) fn grant_gang(
        &mut self,
        class: ClassNo,
        trial: ReadyTrial,
        workers: &[WorkerNo],
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> u32 {
        self.use_reservation(class, workers[0]);
        let first = self.grant(trial, class, workers[0], GrantKind::Free, entry, out);
        for worker in &workers[1..] {
            self.use_reservation(class, *worker);
            self.grant_further_rank(first, *worker, out);
        }
        self.runs
            .get_mut(trial.run_index)
            .start_gang(trial.row, workers);

        self.placer.classes[class].turns_lost = 0;
        self.restart_gang_wait(class);
        self.requeue_run(trial.run_index);
        self.review_changes();
        self.review_gang_reservation(self.placer.classes[class].namespace.clone());
        self.grant_weight(trial) * workers.len() as u32
    }

    /// Grants a lease like that of rank 0, whose fence is `first`.
    fn grant_further_rank(&mut self, first: Fence, worker: WorkerNo, out: &mut ApplyOutput) {
        let Some(lease) = self.leases.get(first).cloned() else {
            return;
        };
        let fence = self.leases.next_fence();
        self.leases.insert(fence, LeaseRow { worker, ..lease });
        self.note_grant(lease.class, worker);
        let is_charged = true;
        self.occupy(fence, is_charged);
        // A pool limits attempts, and rank 0 has taken the slot for this one.
        self.placer.release_slot(lease.class, fence);
        out.effects.push(Effect::Start { worker, fence });
    }
}
