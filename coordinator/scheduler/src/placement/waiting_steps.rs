//! Steps whose process waits for other steps: a function that awaits its calls, and the producer of
//! a stream that is ahead of its consumers.
//!
//! Such a step releases its CPUs, and keeps everything else. It takes the CPUs back without asking.
//! If a new lease would not have got them, they are overcommitted: its own namespace starts less
//! there, and for all others they are as good as free. That lasts until they are released, or until
//! the namespace is within its quota and its fair share.
//!
//! Its process still needs memory. So a run starts no more such steps while too many of them wait.
//! That limit applies to each depth of nesting separately. A function only waits for deeper ones,
//! so the deepest can always finish. Changing the constant below needs a new rule level.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_types::graph::{GPUS, Graph, NodeKind, amount_of};
use dagmar_types::ids::{Fence, SectionNo, WorkerNo};
use dagmar_types::namespace::Namespace;

use super::SchedulingClass;
use super::class::ReadyTrial;
use super::quota::Allocation;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;

/// How many steps at the top of a pipeline may wait for each one that the cluster could run at
/// once. The number halves with each level of nesting, so that a recursion stays small.
const WAITING_PER_RUNNING: u64 = 16;

/// Whether a live lease enters or leaves the set of waiting leases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitChange {
    Began,
    Ended,
}

/// For each task of a graph that can wait for other steps, the number of composites around it.
/// `root_depth` is that number for the steps at the top of this graph.
pub(super) fn waiting_depths(graph: &Graph, root_depth: u32) -> Vec<Option<u32>> {
    let mut depths: Vec<Option<u32>> = vec![None; graph.tasks.len()];
    // Calls and consumers run in composites. This saves a scan of a large graph without any.
    if graph.composites.is_empty() {
        return depths;
    }
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        let functions = section
            .nodes()
            .filter(|node| graph.calls_section(number, *node).is_some());
        let producers = graph.streams(number).into_iter().map(|stream| stream.owner);
        for owner in functions.chain(producers) {
            let NodeKind::Task(task) = section.kind(owner) else {
                continue;
            };
            let parents = std::iter::successors(section.parent(), |(parent, _)| {
                graph.section(*parent).parent()
            });
            let depth = root_depth + parents.count() as u32;
            // Equal steps share a task. Its depth must be lower than that of all their calls.
            let known = &mut depths[task.0 as usize];
            *known = Some(known.map_or(depth, |other| other.min(depth)));
        }
    }
    depths
}

impl SchedulerState {
    /// Records that the process of a lease has begun to wait for other steps, or computes again.
    pub fn set_waiting(&mut self, fence: Fence, is_waiting: bool) {
        let Some(before) = self.leases.get(fence).cloned() else {
            return;
        };
        // The CPUs of a shared process also serve its other leases.
        if before.is_waiting == is_waiting || before.process.is_some() {
            return;
        }
        let is_overcommitted = !is_waiting && before.is_live && !self.could_get_cpus(&before);
        self.leases
            .on_waiting_changed(fence, is_waiting, is_overcommitted);
        // An expired lease occupies nothing. It needs the flag only if it is reacquired.
        if !before.is_live {
            return;
        }

        let worker = self.workers.get_mut(before.worker);
        worker.on_waiting_changed(&mut self.leases, fence, &before, &self.placer.classes);

        let class = &self.placer.classes[before.class];
        let namespace = class.namespace.clone();
        let cpus = Allocation {
            cpu_millis: class.cpu_millis().into(),
            ..Allocation::default()
        };
        let account = self.placer.account_mut(&namespace);
        if is_waiting {
            account.used = account.used.minus(cpus);
            self.placer.candidates.insert(before.worker);
            self.count_waiting(fence, &before, WaitChange::Began);
        } else {
            account.used = account.used.plus(cpus);
            self.count_waiting(fence, &before, WaitChange::Ended);
        }
    }

    /// Lets the namespaces that are entitled to all that they use keep the CPUs that they have
    /// overcommitted on the candidates. They would otherwise lose each freed CPU there to the others.
    pub(super) fn admit_overcommitted(&mut self) {
        let mut entitled = Vec::new();
        for &worker in &self.placer.candidates {
            let Some(row) = self.workers.find(worker) else {
                continue;
            };
            for namespace in row.overcommitted_millis.keys() {
                let nothing = Allocation::default();
                if self.has_cpu_quota_for(namespace, 0)
                    && !self.exceeds_fair_share(namespace, nothing, self.cluster_capacity())
                {
                    entitled.push((worker, namespace.clone()));
                }
            }
        }

        for (worker, namespace) in entitled {
            for fence in Vec::from_iter(self.leases_of(worker)) {
                if let Some(lease) = self.leases.get(fence)
                    && self.placer.classes[lease.class].namespace == namespace
                {
                    self.leases.admit_overcommitted(fence);
                }
            }
            let row = self.workers.get_mut(worker);
            row.overcommitted_millis.remove(&namespace);
        }
        self.review_changed_workers();
    }

    fn has_cpu_quota_for(&self, namespace: &Namespace, added_millis: u64) -> bool {
        let used = self.placer.account(namespace).used.cpu_millis;
        let quota = self.namespaces.quota(namespace).cpu_millis;
        quota.is_none_or(|limit| used + added_millis <= limit)
    }

    /// Whether the CPUs of a waiting lease are free, within its quota, and wanted by nobody else.
    fn could_get_cpus(&self, lease: &LeaseRow) -> bool {
        let class = &self.placer.classes[lease.class];
        let namespace = &class.namespace;
        let cpu_millis = u64::from(class.cpu_millis());
        let worker = self.workers.get(lease.worker);
        cpu_millis <= worker.free_cpu_millis_for(namespace)
            && self.has_cpu_quota_for(namespace, cpu_millis)
            && !worker.has_prefetched()
            && !self.has_rival(namespace, lease.worker)
    }

    /// Adds a lease to the waiting ones of the scheduler, its namespace and its run, or removes it.
    pub(super) fn count_waiting(&mut self, fence: Fence, lease: &LeaseRow, change: WaitChange) {
        let limit = self.waiting_limit(lease.class);
        let class = &self.placer.classes[lease.class];
        let kept = class.allocation().without_cpus();
        let index = class.queue_in(lease.run_index);

        let run = self.runs.get_mut(lease.run_index);
        let account = self.placer.account_mut(&run.namespace);
        if change == WaitChange::Began {
            run.queues.count_waiting_leases(index, 1, limit);
            account.kept_by_waiting = account.kept_by_waiting.plus(kept);
            self.placer.waiting_leases.insert(fence);
        } else {
            run.queues.count_waiting_leases(index, -1, limit);
            account.kept_by_waiting = account.kept_by_waiting.minus(kept);
            self.placer.waiting_leases.remove(&fence);
        }
        self.touch(lease.run_index);
    }

    /// The number of waiting steps of a class at which their run starts no more of them.
    fn waiting_limit(&self, class: ClassNo) -> Option<u64> {
        let class = &self.placer.classes[class];
        let factor = WAITING_PER_RUNNING.unbounded_shr(class.waiting_depth?);
        let running = self.workers.capacity / u64::from(class.cpu_millis());
        Some(factor.max(1) * running.max(1))
    }

    /// For a trial that can wait, the worker with capacity on which the fewest steps wait. Waiting
    /// steps leave the CPUs free, so the first worker would otherwise get all of their processes.
    pub(super) fn best_for_waiting(&self, trial: ReadyTrial, class: ClassNo) -> Option<WorkerNo> {
        self.placer.classes[class].waiting_depth?;
        let need = self.need_of(class);
        let run = self.runs.get(trial.run_index);
        let rank = |load: &WorkerLoad| load.free.covers(&need).then_some(load.waiting);
        self.placer.workers.by_load.best(rank, |worker| {
            self.can_start_now(class, worker)
                && self.avoided_until(run, trial.row, class, worker).is_none()
        })
    }

    /// Whether a trial of the class would fit on the worker if only waiting steps were left there.
    ///
    /// If not, no room may be kept for it, because those steps may need that room for their calls.
    pub(crate) fn fits_beside_waiting(&self, class: ClassNo, worker: WorkerNo) -> bool {
        let class = &self.placer.classes[class];
        self.resource_kept_by(class, worker, |_| true).is_none()
    }

    /// Finds a resource that the class would lack on this worker, even if only the selected waiting
    /// leases were left on it.
    pub(super) fn resource_kept_by<'a>(
        &self,
        class: &'a SchedulingClass,
        worker: WorkerNo,
        is_selected: impl Fn(Fence) -> bool,
    ) -> Option<&'a str> {
        let ranks = self.ranks_per_worker(class) as u64;
        let worker = self.workers.get(worker);
        if worker.waiting.is_empty() {
            return None;
        }

        for (name, mut needed) in class.placement.whole_amounts() {
            // The ranks of a local run can share the machine's memory, but each needs its GPUs.
            if name == GPUS && ranks > 1 {
                needed = class.placement.gpus_of_all_ranks();
            }
            let mut left = amount_of(&worker.resources, name);
            for fence in &worker.waiting {
                if is_selected(*fence)
                    && let Some(lease) = self.leases.get(*fence)
                {
                    let held = &self.placer.classes[lease.class].placement.amounts;
                    left = left.saturating_sub(amount_of(held, name));
                }
            }

            let fits = if name == GPUS {
                let shares = worker
                    .gpu_shares
                    .filtered(|fence| worker.waiting.contains(&fence) && is_selected(fence));
                let unused = left.saturating_sub(shares.device_count());
                match class.placement.gpu_share() {
                    Some(share) => shares.capacity(&class.namespace, share, unused) >= ranks,
                    None => unused >= needed,
                }
            } else {
                left >= needed
            };
            if !fits && !worker.fails_request(name, needed) {
                return Some(name);
            }
        }
        None
    }
}
