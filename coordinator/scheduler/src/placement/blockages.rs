//! Determines whether a set of waiting steps keeps a trial from starting, and explains it to the
//! user.
//!
//! A step that waits for other steps keeps all of its resources except CPUs. The functions here
//! pretend that every other lease has ended. `deadlocks` decides what follows from the answer.
//!
//! A `class` stands for all trials with the same requirements, and `holders` are the fences of the
//! waiting steps' leases.

use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::run::RunRow;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::GPUS;
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::step_path::{format_step_path, format_step_reference};
use dagmar_types::time::LogTime;

use super::SchedulingClass;
use super::quota::QuotaResource;
use crate::state::SchedulerState;

pub(super) const HOLDERS_NAMED_MAX: usize = 5;

/// Something that a trial needs, and the waiting steps that hold it.
pub(super) struct Blockage {
    /// Completes the sentence "the call needs ...".
    needed: String,
    pub(crate) holders: Vec<Fence>,
}

impl SchedulerState {
    /// Finds a pool, quota or worker resource that the class lacks because the `holders` have it.
    pub(super) fn blockage(&self, class: ClassNo, holders: &SortedSet<Fence>) -> Option<Blockage> {
        self.pool_blockage(class, holders)
            .or_else(|| self.quota_blockage(class, holders))
            .or_else(|| self.worker_blockage(class, holders))
    }

    /// Whether the class could not start even if only the `holders` were left. Unlike a `blockage`,
    /// that need not be their fault, and may pass when a worker joins or an operator acts.
    pub(super) fn cannot_start_beside(&self, class: ClassNo, holders: &SortedSet<Fence>) -> bool {
        let pools = &self.placer.pools;
        let pool = self.placer.pool_of(class);
        pool.is_some_and(|(namespace, pool)| pools.limit(&namespace, &pool) == 0)
            || self.quotas_of(class).any(|quota| quota.is_too_small())
            || self.lacks_workers_beside(class, holders)
            || self.blockage(class, holders).is_some()
    }

    /// Whether the class has workers, but cannot start there before some waiting step has ended.
    pub(super) fn is_behind_waiting_steps(&self, class: ClassNo) -> bool {
        let waiting = &self.placer.waiting_leases;
        !waiting.is_empty()
            && self.has_usable_worker(class)
            && self.lacks_workers_beside(class, waiting)
    }

    /// Whether the `holders` leave room on too few of the workers that take trials at the moment.
    pub(super) fn lacks_workers_beside(&self, class: ClassNo, holders: &SortedSet<Fence>) -> bool {
        self.usable_workers(class, &self.placer.classes[class].namespace)
            .filter(|worker| self.blockage_on(*worker, class, holders).is_none())
            .nth(self.workers_needed(class) - 1)
            .is_none()
    }

    /// The workers that are large enough for the class. One that is drained or has just disconnected
    /// may take trials again, so no call fails because of it.
    fn possible_workers(&self, class: ClassNo) -> impl Iterator<Item = WorkerNo> {
        self.fitting_workers(class).filter(|worker| {
            self.workers.get(*worker).is_ready(self.leader_epoch)
                || self.expected_until(*worker).is_some()
        })
    }

    /// The future time until which calls count on the return of a disconnected worker. They cannot
    /// wait for it to be declared lost, because that never happens to a worker without leases.
    fn expected_until(&self, worker: WorkerNo) -> Option<LogTime> {
        let worker = self.workers.get(worker);
        let until = worker.suspended_since(self.leader_epoch)? + worker.lost_after;
        (self.log_time() < until).then_some(until)
    }

    /// The next time at which the class may become blocked, because a worker has not returned.
    pub(super) fn may_be_blocked_at(&self, class: ClassNo) -> Option<LogTime> {
        if !self.lacks_workers_beside(class, &self.placer.waiting_leases) {
            return None;
        }
        self.fitting_workers(class)
            .filter_map(|worker| self.expected_until(worker))
            .min()
    }

    fn pool_blockage(&self, class: ClassNo, holders: &SortedSet<Fence>) -> Option<Blockage> {
        let (namespace, pool) = self.placer.pool_of(class)?;
        let pools = &self.placer.pools;
        let leases = &pools.usage[&namespace].get(&pool)?.leases;
        let holders: Vec<Fence> = leases.intersection(holders).copied().collect();
        // A pool without slots is closed for a while, which is not the fault of its holders.
        let size = pools.limit(&namespace, &pool) as usize;
        (size > 0 && holders.len() >= size).then(|| Blockage {
            needed: format!("the {pool}"),
            holders,
        })
    }

    fn quota_blockage(&self, class: ClassNo, holders: &SortedSet<Fence>) -> Option<Blockage> {
        for quota in self.quotas_of(class).filter(|quota| !quota.is_too_small()) {
            let resource = match quota.resource {
                QuotaResource::Cpus => continue,
                QuotaResource::Gpus => "GPU",
                QuotaResource::Memory => "memory",
            };
            let mut left = quota.limit;
            let mut users = Vec::new();
            for (fence, held) in self.classes_of(holders.iter()) {
                let amount = held.allocation().of(quota.resource);
                if held.namespace == quota.namespace && amount > 0 {
                    left = left.saturating_sub(amount);
                    users.push(fence);
                }
            }
            if left < quota.needed {
                return Some(Blockage {
                    needed: format!("the {resource} quota of namespace {}", quota.namespace),
                    holders: users,
                });
            }
        }
        None
    }

    /// Finds a resource that the `holders` occupy on so many workers that too few are left.
    fn worker_blockage(&self, class: ClassNo, holders: &SortedSet<Fence>) -> Option<Blockage> {
        let mut found: Option<Blockage> = None;
        let mut missing = self.workers_needed(class);
        // With too few workers for its `nodes`, the step would also wait without the holders.
        self.possible_workers(class).nth(missing - 1)?;
        for worker in self.possible_workers(class) {
            let Some(blockage) = self.blockage_on(worker, class, holders) else {
                missing -= 1;
                if missing == 0 {
                    return None;
                }
                continue;
            };
            match &mut found {
                Some(first) => first.holders.extend(blockage.holders),
                None => found = Some(blockage),
            }
        }
        found
    }

    fn blockage_on(
        &self,
        worker: WorkerNo,
        class: ClassNo,
        holders: &SortedSet<Fence>,
    ) -> Option<Blockage> {
        let on_worker = self.workers.get(worker).waiting.intersection(holders);
        if on_worker.clone().count() >= self.namespace_lease_limit() as usize {
            return Some(Blockage {
                needed: "one of the leases that a worker can have".to_owned(),
                holders: on_worker.copied().collect(),
            });
        }

        let class = &self.placer.classes[class];
        let resource = self.resource_kept_by(class, worker, |fence| holders.contains(&fence))?;
        let users = self
            .classes_of(on_worker)
            .filter(|(_, held)| held.placement.whole_amount(resource) > 0);
        Some(Blockage {
            needed: if resource == GPUS { "GPUs" } else { resource }.to_owned(),
            holders: users.map(|(fence, _)| fence).collect(),
        })
    }

    pub(super) fn classes_of<'a>(
        &'a self,
        fences: impl Iterator<Item = &'a Fence>,
    ) -> impl Iterator<Item = (Fence, &'a SchedulingClass)> {
        fences.filter_map(|fence| {
            let lease = self.leases.get(*fence)?;
            Some((*fence, &self.placer.classes[lease.class]))
        })
    }

    /// The reason with which a call of this run fails.
    pub(super) fn describe_blockage(&self, blockage: &Blockage, run: &RunRow) -> Arc<str> {
        let mut names: Vec<String> = blockage
            .holders
            .iter()
            .filter_map(|fence| self.holder_name(*fence, run))
            .take(HOLDERS_NAMED_MAX)
            .collect();
        let unnamed = blockage.holders.len() - names.len();
        if unnamed > 0 {
            names.push(format!("{unnamed} not listed"));
        }
        deadlock_reason(&blockage.needed, &names)
    }

    /// Names a holder in a message for the run `reader`. Returns `None` for a step of another
    /// namespace, whose name must not be disclosed.
    fn holder_name(&self, fence: Fence, reader: &RunRow) -> Option<String> {
        let lease = self.leases.get(fence)?;
        let run = self.runs.get(lease.run_index);
        let path = run.path(lease.node);
        if run.number == reader.number {
            return Some(format_step_path(&path));
        }
        (run.namespace == reader.namespace).then(|| format_step_reference(&run.id, &path))
    }
}

pub(super) fn deadlock_reason(needed: &str, holders: &[String]) -> Arc<str> {
    format!(
        "deadlock: it needs {needed}, held by functions that wait for their calls ({}); request \
         that only in the tasks that they call",
        holders.join(", ")
    )
    .into()
}
