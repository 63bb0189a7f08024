//! Tasks with `concurrency`, whose trials share a process.
//!
//! Each trial has its own lease and its own slot in a pool, but the resources of the task are
//! occupied once for the whole process. The first trial is placed like any other. Further trials of
//! the same function and run join its process, which needs no free resources. They must also agree
//! on what is fixed at its start, such as the arguments of a constructor (see
//! `query::process_setup`).
//!
//! A process that is always refilled would never release its resources. So nothing joins it while
//! another step has reserved or claimed them.

use std::cmp::Reverse;

use dagmar_interpreter::state::class::{ClassNo, SetupId};
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, WorkerNo};

use super::SchedulingClass;
use super::class::ReadyTrial;
use super::grant::GrantKind;
use crate::state::SchedulerState;
use crate::state::worker::{SharedProcess, WorkerRow};

/// The most trials that `join_out_of_order` examines for one log entry. Changing this or the next
/// constant needs a new rule level.
const LOOKAHEAD: u32 = 256;
/// Hashing this many bytes of a setup counts as examining one more trial.
const SETUP_BYTES_PER_TRIAL: usize = 4_096;

/// A process with room for another trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenProcess {
    class: ClassNo,
    /// The index of its run.
    run_index: u32,
    pub(crate) setup: SetupId,
    pub(crate) id: Fence,
    pub(crate) worker: WorkerNo,
}

/// A run whose ready trials of a class may join a process. The lowest goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Joiner {
    priority: Reverse<i32>,
    serving_key: u32,
    ready_sequence: u64,
    class: ClassNo,
    run_index: u32,
}

impl SchedulingClass {
    /// The number of trials that one process runs at once.
    pub fn trials_per_process(&self) -> u32 {
        match &self.concurrency {
            // A trial that may crash its worker runs alone. One that can wait is charged by itself,
            // so that it can release its CPUs.
            Some(concurrency) if !self.is_isolated && self.waiting_depth.is_none() => {
                concurrency.limit
            }
            _ => 1,
        }
    }

    pub fn shares_processes(&self) -> bool {
        self.trials_per_process() > 1
    }

    /// Whether the worker lacks a resource for this class that a trial of `other` occupies.
    pub(super) fn competes_with(&self, other: &SchedulingClass, worker: &WorkerRow) -> bool {
        let is_short = |name| {
            other.placement.whole_amount(name) > 0
                && self.capacity_in(worker, name, worker.free_resource(name)) == 0
        };
        let mut amounts = self.placement.whole_amounts();
        // The ranks of a local run need more of their only worker than one trial does.
        self.is_isolated
            || self.is_gang()
            || worker.free_cpu_millis_for(&self.namespace) < u64::from(self.cpu_millis())
            || amounts.any(|(name, _)| is_short(name))
    }
}

impl SchedulerState {
    /// The shared process of a lease, as long as any live lease runs in it.
    pub(crate) fn process_of(&self, lease: &LeaseRow) -> Option<&SharedProcess> {
        let id = lease.process?;
        self.workers.get(lease.worker).processes.get(&id)
    }

    /// Updates the index of open processes after a lease has entered or left its process.
    pub(super) fn index_process_of(&mut self, lease: &LeaseRow) {
        let Some(open) = OpenProcess::of(lease) else {
            return;
        };
        if self.has_room_in_process(lease) {
            self.placer.open_processes.insert(open);
        } else {
            self.placer.open_processes.remove(&open);
        }
    }

    pub(crate) fn has_room_in_process(&self, lease: &LeaseRow) -> bool {
        let limit = self.placer.classes[lease.class].leases_per_process();
        self.process_of(lease)
            .is_some_and(|process| process.leases < limit)
    }

    /// Derives the index of open processes.
    pub(super) fn list_open_processes(&self) -> SortedSet<OpenProcess> {
        self.leases
            .iter()
            .filter(|(_, lease)| lease.is_live && self.has_room_in_process(lease))
            .filter_map(|(_, lease)| OpenProcess::of(lease))
            .collect()
    }

    /// Lets ready trials join the processes that may have become available in this entry. Returns
    /// false if it had to stop after `grants_left`.
    pub(super) fn fill_processes(
        &mut self,
        offered: &SortedSet<WorkerNo>,
        mut grants_left: u32,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> bool {
        let mut joiners = self.list_joiners(offered);
        let mut stuck = Vec::new();
        while let Some(joiner) = joiners.pop_first() {
            let Joiner {
                class, run_index, ..
            } = joiner;
            if grants_left == 0 {
                return false;
            }
            if let Some(trial) = self.first_ready(class, run_index)
                && self.join_process(trial, class, entry, out)
            {
                grants_left = grants_left.saturating_sub(self.grant_weight(trial));
                joiners.extend(self.joiner(class, run_index));
            } else {
                stuck.push(joiner);
            }
        }

        let mut budget = grants_left.min(LOOKAHEAD);
        for joiner in stuck {
            self.join_out_of_order(joiner, &mut budget, entry, out);
        }
        if !self.prefetch_in_processes(grants_left, entry, out) {
            return false;
        }
        self.placer.classes_to_fill.clear();
        true
    }

    /// Lets trials overtake the head of their queue, which waits for a process with another setup.
    ///
    /// Otherwise, calls that alternate between two models would run one at a time on one GPU. The
    /// head does not starve: its class stays blocked, and so eventually reserves a worker.
    fn join_out_of_order(
        &mut self,
        Joiner {
            class, run_index, ..
        }: Joiner,
        budget: &mut u32,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let Some(first) = self.first_ready(class, run_index) else {
            return;
        };
        let mut next = self
            .runs
            .get(run_index)
            .nodes
            .get(first.row)
            .next_in_queue();
        while let Some(row) = next
            && *budget > 0
            && !self.is_withheld(class)
            && self.has_open_process(class, run_index)
        {
            let trial = ReadyTrial { run_index, row };
            let run = self.runs.get(run_index);
            next = run.nodes.get(row).next_in_queue();
            let Some(setup) = run.process_setup(row) else {
                return;
            };
            let cost = self.grant_weight(trial) + (setup.len() / SETUP_BYTES_PER_TRIAL) as u32;
            *budget = budget.saturating_sub(cost);

            let Some(open) = self
                .processes_for(class, run_index, SetupId::of(&setup))
                .next()
            else {
                continue;
            };
            let is_first_run = false;
            if !self.may_refill(open, is_first_run) {
                return;
            }
            self.grant_in_process(trial, open, entry, out);
        }
    }

    /// Lists the runs with ready trials that have a process on an `offered` worker, or an open
    /// process in a class that has changed.
    fn list_joiners(&self, offered: &SortedSet<WorkerNo>) -> SortedSet<Joiner> {
        let mut joiners = SortedSet::new();
        for worker in offered {
            let Some(row) = self.workers.find(*worker) else {
                continue;
            };
            for process in row.processes.values() {
                if self.placer.classes[process.class].shares_processes() {
                    joiners.extend(self.joiner(process.class, process.run_index));
                }
            }
        }

        for class in self.placer.classes_to_fill.iter().copied() {
            let row = &self.placer.classes[class];
            if row.waiting.is_empty() || !row.shares_processes() {
                continue;
            }
            // One process of each run is enough to list the run.
            let mut next_index = 0;
            while let Some(open) = self.next_open_process(class, next_index) {
                joiners.extend(self.joiner(class, open.run_index));
                next_index = open.run_index + 1;
            }
        }
        joiners
    }

    fn joiner(&self, class: ClassNo, run_index: u32) -> Option<Joiner> {
        let trial = self.first_ready(class, run_index)?;
        let run = self.runs.get(run_index);
        Some(Joiner {
            priority: Reverse(self.placer.classes[class].placement.priority),
            serving_key: run.serving_key(),
            ready_sequence: run.nodes.get(trial.row).ready_sequence(),
            class,
            run_index,
        })
    }

    pub(super) fn first_ready(&self, class: ClassNo, run_index: u32) -> Option<ReadyTrial> {
        let index = self.placer.classes[class].queue_in(run_index);
        let queue = &self.runs.get(run_index).queues[index];
        // A queue has a key only while its run may start steps.
        queue.key?;
        let row = queue.first_row()?;
        Some(ReadyTrial { run_index, row })
    }

    pub(super) fn setup_of(&self, trial: ReadyTrial) -> Option<SetupId> {
        let setup = self.runs.get(trial.run_index).process_setup(trial.row)?;
        Some(SetupId::of(&setup))
    }

    /// Finds the first open process of the class whose run has this index or a higher one.
    fn next_open_process(&self, class: ClassNo, run_index: u32) -> Option<OpenProcess> {
        let lowest = OpenProcess::lowest(class, run_index, SetupId::default());
        let next = self.placer.open_processes.range(lowest..).next()?;
        (next.class == class).then_some(*next)
    }

    pub(super) fn has_open_process(&self, class: ClassNo, run_index: u32) -> bool {
        self.next_open_process(class, run_index)
            .is_some_and(|open| open.run_index == run_index)
    }

    /// The open processes of a class and a run that have this setup, the oldest first.
    pub(super) fn processes_for(
        &self,
        class: ClassNo,
        run_index: u32,
        setup: SetupId,
    ) -> impl Iterator<Item = OpenProcess> {
        let lowest = OpenProcess::lowest(class, run_index, setup);
        let later = self.placer.open_processes.range(lowest..).copied();
        later.take_while(move |open| {
            open.class == class && open.run_index == run_index && open.setup == setup
        })
    }

    /// Grants the trial a lease in a process that runs already. Returns false if it may join none.
    ///
    /// A retry does not avoid the worker of its failure here. That would start a whole process for
    /// one trial, or hold up the trials behind it.
    pub(super) fn join_process(
        &mut self,
        trial: ReadyTrial,
        class_no: ClassNo,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> bool {
        let class = &self.placer.classes[class_no];
        if !class.shares_processes()
            || self.is_withheld(class_no)
            || !self.has_open_process(class_no, trial.run_index)
        {
            return false;
        }
        let Some(setup) = self.setup_of(trial) else {
            return false;
        };
        let is_first_run = class.waiting.first().map(|run| run.run_index) == Some(trial.run_index);
        let found = self
            .processes_for(class_no, trial.run_index, setup)
            .find(|open| self.may_refill(*open, is_first_run));
        let Some(open) = found else {
            return false;
        };

        if is_first_run {
            self.serve_in_process(trial, open, entry, out);
        } else {
            // A run ahead of this one lacks a process. The class has to become overdue to get one.
            self.grant_in_process(trial, open, entry, out);
        }
        true
    }

    /// Grants a lease to the trial that is first in its class. The class is then not starving, and
    /// must not keep a reservation that another class needs.
    pub(super) fn serve_in_process(
        &mut self,
        trial: ReadyTrial,
        open: OpenProcess,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        self.placer.classes[open.class].blocked_since = entry.now;
        self.use_reservation(open.class, open.worker);
        self.grant_in_process(trial, open, entry, out);
    }

    fn grant_in_process(
        &mut self,
        trial: ReadyTrial,
        open: OpenProcess,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let kind = GrantKind::InProcess(open);
        self.grant(trial, open.class, open.worker, kind, entry, out);
        // This may be after the turns of the round, which a released producer has then missed.
        self.placer.is_unfinished |= self.review_backpressure(trial.run_index);
        self.requeue_run(trial.run_index);
        self.review_changes();
    }

    /// Whether a process may take more trials. `is_first_run` says that its run is the next that
    /// the class serves, and therefore the one for which the class keeps room.
    pub(super) fn may_refill(&self, open: OpenProcess, is_first_run: bool) -> bool {
        let class = &self.placer.classes[open.class];
        let worker = self.workers.get(open.worker);
        if !self.is_usable(worker, class) || self.leases_left(worker, &class.namespace) == 0 {
            return false;
        }

        // Let the process run empty if another step waits for its resources or for its quota.
        let is_rival = |other: ClassNo| other != open.class || !is_first_run;
        let is_reserved = worker
            .reserved_for
            .get(&class.namespace)
            .is_some_and(|room| {
                is_rival(room.class)
                    && class.placement.priority <= room.up_to
                    && self.placer.classes[room.class].competes_with(class, worker)
            });
        let gang = self.reserving_gang(open.class, open.worker);
        let is_claimed = self
            .claimants(&class.namespace, open.worker)
            .chain(gang.map(|gang| &self.placer.classes[gang]))
            .any(|claimant| claimant.competes_with(class, worker));

        let account = self.placer.account(&class.namespace);
        let is_quota_wanted = account.quota_reserved_for.is_some_and(|other| {
            let lacking = self.exhausted_quota(other);
            is_rival(other)
                && lacking.is_some_and(|quota| class.allocation().of(quota.resource) > 0)
        });
        let exceeds_quota = self.quotas_of(open.class).any(|quota| quota.is_too_small());
        !is_reserved && !is_claimed && !is_quota_wanted && !exceeds_quota
    }
}

impl OpenProcess {
    /// Sorts before every process with this class, run and setup.
    fn lowest(class: ClassNo, run_index: u32, setup: SetupId) -> OpenProcess {
        OpenProcess {
            class,
            run_index,
            setup,
            id: Fence(0),
            worker: WorkerNo(0),
        }
    }

    fn of(lease: &LeaseRow) -> Option<OpenProcess> {
        Some(OpenProcess {
            class: lease.class,
            run_index: lease.run_index,
            setup: lease.setup?,
            id: lease.process?,
            worker: lease.worker,
        })
    }
}
