//! Gives a busy resident process its next lease, so that it does not wait between trials.
//!
//! As in `shared_processes`, the process occupies the resources of the task once for both leases.
//! Its worker starts the second trial when the first has ended, and fetches its inputs meanwhile.
//!
//! A process prefetches only a trial that found no free worker, and that would get the resources of
//! the process next anyway. The lease is recalled when another worker could start it, or when a more
//! urgent step begins to wait for those resources.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Task;
use dagmar_types::ids::Fence;
use dagmar_types::time::Span;

use super::SchedulingClass;
use super::class::ReadyTrial;
use super::class_index::ClassSummary;
use super::shared_processes::OpenProcess;
use crate::state::SchedulerState;
use crate::state::worker::WorkerRow;

/// The number of processes that a trial tries. Changing this needs a new rule level.
const PROCESSES_TRIED_MAX: usize = 32;

/// See [`SchedulingClass::is_resident`].
pub(super) fn is_resident(task: &Task) -> bool {
    let environment = &task.environment;
    let runs_directly = environment.container.is_none() && environment.executor.is_none();
    runs_directly && task.resident_function().is_some() && task.concurrency().is_none()
}

impl SchedulingClass {
    /// The most leases that one process has, including a prefetched one.
    pub fn leases_per_process(&self) -> u32 {
        self.trials_per_process() + u32::from(self.is_resident && self.is_prefetchable())
    }

    /// Whether further leases may join the process of a new one.
    pub(super) fn has_open_processes(&self) -> bool {
        self.shares_processes() || self.prefetches_in_processes()
    }

    /// False also for trials that are short enough to queue for the CPUs of a worker instead.
    fn prefetches_in_processes(&self) -> bool {
        self.is_resident && self.is_prefetchable() && self.prefetch_duration().is_none()
    }
}

impl SchedulerState {
    pub(super) fn prefetched_by_process_of(&self, lease: &LeaseRow) -> Option<Fence> {
        self.process_of(lease)?.prefetched
    }

    /// Derives the index of the leases that wait for a process.
    pub(super) fn list_awaiting_process(&self) -> SortedMap<ClassNo, SortedSet<Fence>> {
        let mut by_class: SortedMap<ClassNo, SortedSet<Fence>> = SortedMap::new();
        for (fence, lease) in self.leases.iter() {
            if lease.is_live && lease.awaits_process {
                by_class.entry(lease.class).or_default().insert(fence);
            }
        }
        by_class
    }

    /// Grants the trials that are left after a round to busy processes. Returns false if it had to
    /// stop after `grants_left`.
    pub(super) fn prefetch_in_processes(
        &mut self,
        mut grants_left: u32,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> bool {
        for class in self.placer.classes_to_fill.clone() {
            while let Some((trial, open)) = self.next_prefetch(class) {
                if grants_left == 0 {
                    return false;
                }
                self.serve_in_process(trial, open, entry, out);
                grants_left = grants_left.saturating_sub(self.grant_weight(trial));
            }
        }
        true
    }

    /// The first trial of a class, and a process that may prefetch it.
    fn next_prefetch(&self, class_no: ClassNo) -> Option<(ReadyTrial, OpenProcess)> {
        let class = &self.placer.classes[class_no];
        let run_index = class.waiting.first()?.run_index;
        if !class.prefetches_in_processes()
            || !self.has_open_process(class_no, run_index)
            || self.is_withheld(class_no)
        {
            return None;
        }
        let trial = self.first_ready(class_no, run_index)?;
        let open = self
            .processes_for(class_no, run_index, self.setup_of(trial)?)
            .take(PROCESSES_TRIED_MAX)
            .find(|open| self.may_prefetch_in(*open, class_no, trial))?;
        Some((trial, open))
    }

    fn may_prefetch_in(&self, open: OpenProcess, class_no: ClassNo, trial: ReadyTrial) -> bool {
        let class = &self.placer.classes[class_no];
        let worker = self.workers.get(open.worker);
        let run = self.runs.get(trial.run_index);
        let is_first_run = true;
        // The trial before it may take its whole time limit too.
        let latest_start = self.time + class.placement.required_lifetime().unwrap_or(Span(0));
        let avoided_until = self.avoided_until(run, trial.row, class_no, open.worker);

        self.may_refill(open, is_first_run)
            && class.fits_lifetime(worker, latest_start)
            && avoided_until.is_none()
            && self.failure_series(&class.namespace, worker).is_none()
            && !self.has_rival(&class.namespace, open.worker)
            && !self.is_preceded(class_no, worker)
    }

    /// Whether a class that is served before this one waits for what its process occupies.
    fn is_preceded(&self, class: ClassNo, worker: &WorkerRow) -> bool {
        let order = self.serving_order(class);
        let rank = |other: &ClassSummary| (Some(other.order) < order).then_some(());
        let namespace = &self.placer.classes[class].namespace;
        self.best_startable(namespace, rank, |other| {
            self.wants_room_of(other, class, worker)
        })
        .is_some()
    }

    /// Whether the class `waiting` lacks something on the worker that a trial of `holder` occupies.
    fn wants_room_of(&self, waiting: ClassNo, holder: ClassNo, worker: &WorkerRow) -> bool {
        let waiting = &self.placer.classes[waiting];
        self.is_usable(worker, waiting)
            && waiting.competes_with(&self.placer.classes[holder], worker)
    }

    /// Recalls the leases that should not wait for their processes any longer.
    pub(super) fn recall_from_processes(
        &mut self,
        newly_blocked: &[ClassNo],
        out: &mut ApplyOutput,
    ) {
        let mut fences = SortedSet::new();
        for &class in self.placer.awaiting_process.keys() {
            fences.extend(self.lease_for_idle_worker(class));
            for &rival in newly_blocked {
                if self.may_displace(rival, class) {
                    let contested = self.awaiting_process(class).filter(|(_, lease)| {
                        self.wants_room_of(rival, class, self.workers.get(lease.worker))
                    });
                    fences.extend(contested.map(|(fence, _)| fence));
                }
            }
        }
        for fence in fences {
            if self
                .leases
                .live(fence)
                .is_some_and(|lease| !lease.is_recalled)
            {
                self.recall_lease(fence, out);
            }
        }
    }

    /// Recalls the leases that the processes of a run have prefetched.
    pub(crate) fn recall_from_processes_of(&mut self, run_index: u32, out: &mut ApplyOutput) {
        let leases = self.leases.of_run(run_index);
        let prefetched = leases.filter(|(_, lease)| lease.is_live && lease.awaits_process);
        let fences: Vec<Fence> = prefetched.map(|(fence, _)| fence).collect();
        for fence in fences {
            self.recall_lease(fence, out);
        }
    }

    fn may_displace(&self, rival: ClassNo, class: ClassNo) -> bool {
        let rival = &self.placer.classes[rival];
        let class = &self.placer.classes[class];
        rival.namespace != class.namespace || rival.placement.priority > class.placement.priority
    }

    /// The oldest prefetched lease of a class that a worker could start now. It stays the oldest
    /// until it has been returned, so the next one is recalled only if there is still room then.
    fn lease_for_idle_worker(&self, class: ClassNo) -> Option<Fence> {
        let has_room = |worker| self.can_start_now(class, worker);
        if !self.may_lease(class) || !self.any_free_worker(class, has_room) {
            return None;
        }
        let (fence, _) = self.awaiting_process(class).find(|(_, lease)| {
            let run = self.runs.get(lease.run_index);
            let is_accepted = |worker| self.avoided_until(run, lease.node, class, worker).is_none();
            self.workers.get(lease.worker).is_ready(self.leader_epoch)
                && self.any_free_worker(class, |worker| has_room(worker) && is_accepted(worker))
        })?;
        Some(fence)
    }

    fn awaiting_process(&self, class: ClassNo) -> impl Iterator<Item = (Fence, &LeaseRow)> {
        let fences = self
            .placer
            .awaiting_process
            .get(&class)
            .into_iter()
            .flatten();
        fences.filter_map(|fence| Some((*fence, self.leases.live(*fence)?)))
    }
}
