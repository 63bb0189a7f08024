//! Which class goes next, and which worker gets its trial.
//!
//! The first class in serving order that fits somewhere goes next. It gets the worker with the
//! lowest number that has free CPUs for it or, failing that, room to prefetch.
//!
//! A class that has found no room examines from then on only the workers that may have gained
//! capacity since the last round.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::Namespace;

use super::SchedulingClass;
use super::anti_affinity::AvoidedWorker;
use super::class::{ReadyTrial, WaitStatus, prefetch_limit};
use super::class_index::ClassSummary;
use super::exclusion::FailureSeries;
use super::stream_stages::stream_prefetch_limit;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;
use crate::state::worker::WorkerRow;

/// The number of workers besides the candidates on which a class tries to prefetch. The index does
/// not know for which workers other namespaces wait. Changing this needs a new rule level.
const PREFETCH_WORKERS_TRIED_MAX: usize = 8;

/// What a search looks for, in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchPass {
    /// Room for trials that start at once.
    FreeCpus,
    /// Room for leases that queue on a busy worker.
    Prefetch,
}

/// A ready trial, and a worker that can take it.
#[derive(Clone, Copy)]
pub(super) struct GrantTarget {
    pub(crate) first: ReadyTrial,
    pub(crate) worker: WorkerNo,
    /// The most trials that the worker may get, including `first`.
    pub(crate) capacity: u32,
    pub(crate) pass: SearchPass,
}

/// The result of a search. If it fails, it has the workers with room that the trials avoid.
type SearchResult<T> = Result<T, Vec<AvoidedWorker>>;

impl SchedulerState {
    /// The first class of a namespace, in serving order, that fits on a candidate or has yet to
    /// search all workers.
    pub(super) fn next_class(&self, namespace: &Namespace) -> SearchResult<ClassNo> {
        let mut avoided = Vec::new();
        let Some(classes) = self.placer.waiting.competing.get(namespace) else {
            return Err(avoided);
        };

        let quota = self.free_quota(namespace);
        let rank = |summary: &ClassSummary| {
            let may_search = summary.is_unsearched && summary.may_fit_quota(quota);
            let may_go =
                may_search || (summary.is_blocked && self.may_fit_candidate(namespace, summary));
            may_go.then_some(summary.order)
        };
        let found = classes.best(rank, |class| {
            if self.placer.classes[class].status == WaitStatus::Unsearched {
                return self.may_lease(class);
            }
            match self.find_target(class) {
                Ok(_) => true,
                Err(workers) => {
                    avoided.extend(workers);
                    false
                }
            }
        });
        found.ok_or(avoided)
    }

    /// False if none of the summarised classes fits on any candidate.
    fn may_fit_candidate(&self, namespace: &Namespace, classes: &ClassSummary) -> bool {
        let candidates = &self.placer.workers.candidates;
        let fits_beside_others = |worker| {
            let mut room = candidates
                .get(worker)
                .map(|load| load.free)
                .unwrap_or_default();
            let free_cpu_millis = self.workers.get(worker).free_cpu_millis_for(namespace);
            room.cpu_millis = room.cpu_millis.min(free_cpu_millis);
            if !self.may_fit_beside_reservation(namespace, classes, worker, room) {
                return false;
            }
            for claimant in self.claimants(namespace, worker) {
                room = room.beside(claimant);
            }
            room.covers(&classes.need)
        };
        let may_start = |load: &WorkerLoad| self.may_start_on(load, namespace, classes);
        if candidates.any(may_start, fits_beside_others) {
            return true;
        }

        let may_queue = |load: &WorkerLoad| self.may_queue_on(load, namespace, classes);
        candidates.any(may_queue, |worker| self.may_prefetch(namespace, worker))
    }

    /// False if none of the summarised workers has free room for any of the summarised classes.
    fn may_start_on(
        &self,
        load: &WorkerLoad,
        namespace: &Namespace,
        classes: &ClassSummary,
    ) -> bool {
        let room = load.room_for(namespace, classes.order.priority());
        room.covers(&classes.need.starting_at(self.log_time()))
    }

    /// Like `may_start_on`, for prefetched leases. These would take the next free CPUs, so they
    /// stay off reserved workers.
    fn may_queue_on(
        &self,
        load: &WorkerLoad,
        namespace: &Namespace,
        classes: &ClassSummary,
    ) -> bool {
        let trials = load.total.cpu_millis / classes.need.cpu_millis;
        load.prefetched < prefetch_limit(classes.prefetch_duration, trials, &self.ruleset)
            && load
                .total
                .covers(&classes.need.starting_at(self.log_time()))
            && !load.is_reserved_against(namespace, classes.order.priority())
    }

    /// The first worker that has capacity for the class, and that one of its trials accepts.
    pub(super) fn find_target(&self, class: ClassNo) -> SearchResult<GrantTarget> {
        if self.placer.classes[class].is_gang() {
            return self.gang_target(class).ok_or_else(Vec::new);
        }
        let mut avoided = Vec::new();
        let found = self
            .search(class, SearchPass::FreeCpus, &mut avoided)
            .or_else(|| self.search(class, SearchPass::Prefetch, &mut avoided));
        found.ok_or(avoided)
    }

    fn search(
        &self,
        class: ClassNo,
        pass: SearchPass,
        avoided: &mut Vec<AvoidedWorker>,
    ) -> Option<GrantTarget> {
        let namespace = &self.placer.classes[class].namespace;
        let summary = self.placer.waiting.competing.get(namespace)?.get(class)?;
        let rank = |load: &WorkerLoad| match pass {
            SearchPass::FreeCpus => self.may_start_on(load, namespace, summary).then_some(()),
            SearchPass::Prefetch => self.may_queue_on(load, namespace, summary).then_some(()),
        };
        let mut accept = |worker| self.target_at(class, worker, pass, avoided).is_some();

        let workers = &self.placer.workers;
        let worker = match pass {
            _ if summary.is_blocked => workers.candidates.best(rank, accept),
            SearchPass::FreeCpus => workers.by_load.best(rank, accept),
            SearchPass::Prefetch => {
                let mut tried = workers
                    .by_load
                    .ranked(rank, |_| true)
                    .take(PREFETCH_WORKERS_TRIED_MAX);
                let found = tried.find(|worker| accept(*worker));
                found.or_else(|| workers.candidates.best(rank, accept))
            }
        }?;
        self.target_at(class, worker, pass, avoided)
    }

    fn target_at(
        &self,
        class: ClassNo,
        worker: WorkerNo,
        pass: SearchPass,
        avoided: &mut Vec<AvoidedWorker>,
    ) -> Option<GrantTarget> {
        let mut capacity = self.capacity_at(class, worker, pass)?;
        let namespace = &self.placer.classes[class].namespace;
        if pass == SearchPass::Prefetch && !self.may_prefetch(namespace, worker) {
            return None;
        }
        let first = match self.next_trial(class, worker) {
            Ok(first) => first,
            Err(worker) => {
                avoided.push(worker);
                return None;
            }
        };

        if pass == SearchPass::Prefetch
            && let Some(limit) = stream_prefetch_limit(self.runs.get(first.run_index), first.row)
        {
            let row = self.workers.get(worker);
            capacity = capacity.min(limit.saturating_sub(row.leases - row.charged));
        }
        (capacity > 0).then_some(GrantTarget {
            first,
            worker,
            capacity,
            pass,
        })
    }

    /// Returns whether `accept` holds for any worker that, according to the index, has room for the
    /// class.
    pub(super) fn any_free_worker(
        &self,
        class: ClassNo,
        accept: impl FnMut(WorkerNo) -> bool,
    ) -> bool {
        let need = self.need_of(class);
        let class = &self.placer.classes[class];
        let has_room = |load: &WorkerLoad| {
            load.room_for(&class.namespace, class.placement.priority)
                .covers(&need)
        };
        self.placer.workers.by_load.any(has_room, accept)
    }

    /// Whether the worker takes trials of the class once it has capacity.
    pub(crate) fn is_usable(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        self.is_suitable(worker, class) && !self.is_excluded(worker, class)
    }

    /// Like `is_usable`, whatever has failed on the worker.
    pub(super) fn is_suitable(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        worker.is_schedulable(self.leader_epoch)
            && class.fits(worker)
            && class.fits_lifetime(worker, self.log_time())
    }

    /// Whether a trial of the class could start on the worker without queueing there.
    pub(super) fn can_start_now(&self, class: ClassNo, worker: WorkerNo) -> bool {
        self.capacity_at(class, worker, SearchPass::FreeCpus)
            .is_some()
    }

    /// The number of trials of the class that a worker can take; None instead of 0.
    pub(super) fn capacity_at(
        &self,
        class_no: ClassNo,
        worker_no: WorkerNo,
        pass: SearchPass,
    ) -> Option<u32> {
        let class = &self.placer.classes[class_no];
        // A worker that is remembered for its files or processes may have been removed.
        let worker = self.workers.find(worker_no)?;
        if !self.is_usable(worker, class) || !self.is_compatible(worker, class) {
            return None;
        }

        // A prefetched lease would take the CPUs that are being freed for a step with `nodes`.
        if pass == SearchPass::Prefetch && self.reserving_gang(class_no, worker_no).is_some() {
            return None;
        }

        // A worker that fails steps would fail all prefetched ones before anybody could react.
        let series = self.failure_series(&class.namespace, worker);
        if pass == SearchPass::Prefetch && series.is_some() {
            return None;
        }

        let leases_left = self.leases_left(worker, &class.namespace);
        let capacity = if pass == SearchPass::Prefetch {
            let prefetched = worker.leases - worker.charged;
            let trials = u64::from(worker.cpu_millis / class.cpu_millis());
            prefetch_limit(class.prefetch_duration(), trials, &self.ruleset)
                .saturating_sub(prefetched)
        } else if !worker.has_prefetched() {
            let trials = class
                .free_capacity(worker)
                .min(self.unclaimed_capacity(class, worker_no))
                .min(self.unreserved_capacity(class_no, worker_no));
            u32::try_from(trials).unwrap_or(u32::MAX)
        } else {
            // Leases prefetched earlier get free CPUs first.
            0
        };

        let takes_one = class.is_isolated || series.is_some_and(FailureSeries::excludes);
        let limit = if takes_one { 1 } else { u32::MAX };
        let allowed = capacity.min(leases_left).min(limit);
        (allowed > 0).then_some(allowed)
    }

    /// The number of further leases that a namespace can have on a worker.
    pub(crate) fn leases_left(&self, worker: &WorkerRow, namespace: &Namespace) -> u32 {
        let own = worker.leases_by_namespace.get(namespace).copied();
        let own_left = self
            .namespace_lease_limit()
            .saturating_sub(own.unwrap_or(0));
        own_left.min(self.ruleset.worker_leases.saturating_sub(worker.leases))
    }

    /// How many leases of one worker a namespace can have. Waiting steps and items that share a
    /// process take leases without CPUs, so no quota keeps it from taking all.
    pub(super) fn namespace_lease_limit(&self) -> u32 {
        let all = self.ruleset.worker_leases;
        if self.namespaces.has_only_default() {
            all
        } else {
            all - all / 4
        }
    }

    /// An isolated trial shares its worker only with steps that wait for other steps. Without that
    /// exception, a function and its call could never both run on a single worker.
    pub(crate) fn is_compatible(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        worker.is_idle() || (!class.is_isolated && !worker.runs_isolated())
    }
}
