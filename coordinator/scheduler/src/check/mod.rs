//! The invariants of the whole state, for tests, the fuzzer and the simulator. Release builds omit
//! them.
//!
//! `apply` maintains counters, indexes and linked lists incrementally. Most checks recompute one of
//! them from the rows, the slow and obvious way, and compare. They hold only between log entries.

mod census;
mod placement;
mod quotas;

use dagmar_interpreter::state::lease::{LeaseRow, NO_FENCE};
use dagmar_interpreter::state::node::NodeFlags;
use dagmar_interpreter::state::timer::TimerEvent;
use dagmar_run_log::NodeStatus;
use dagmar_state_types::holds;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, WorkerNo};

use super::SchedulerState;
use crate::state::worker::WorkerRow;

impl SchedulerState {
    /// Checks every invariant; returns the first violation.
    pub fn check(&self) -> Result<(), String> {
        holds!(
            self.touched.is_empty(),
            "runs are marked as touched between entries"
        );
        holds!(
            self.timers.is_order_consistent(),
            "the timer index differs from the rows"
        );
        holds!(self.events.is_empty(), "events are left between entries");
        holds!(
            self.runs.are_lists_consistent(),
            "the lists of runs differ from the rows"
        );
        holds!(
            self.leases.is_index_consistent(),
            "the index of leases by run differs from the rows"
        );
        self.check_runs()?;

        self.check_leases()?;
        self.check_pending_work()?;
        for number in self.workers.all_numbers() {
            self.check_worker(number)
                .map_err(|violation| format!("worker {number}: {violation}"))?;
        }

        let leases = self
            .workers
            .values()
            .map(|worker| u64::from(worker.leases))
            .sum::<u64>();
        holds!(
            self.workers.leases == leases,
            "workers have {leases} leases, not as counted"
        );
        self.check_pools()?;
        self.check_accounts()?;
        self.check_run_quotas()?;
        self.check_budgets()?;
        self.check_census()?;
        self.check_schedule()
    }

    fn check_budgets(&self) -> Result<(), String> {
        let counted = self.runs.count_usage();
        for namespace in self.namespaces.names() {
            let expected = counted[namespace];
            holds!(
                self.runs.usage[namespace] == expected,
                "{namespace} holds {expected:?}"
            );
        }

        for (_, run) in self.runs.unarchived() {
            run.check_budgets()
                .map_err(|violation| format!("run {}: {violation}", run.number))?;
        }
        Ok(())
    }

    /// Checks the indexes through which an entry finds its work without a scan.
    fn check_pending_work(&self) -> Result<(), String> {
        let loss_times = self
            .workers
            .iter()
            .filter_map(|(worker, _)| Some((worker, self.compute_loss_time(worker)?)));
        holds!(
            *self.workers.loss_times.by_key() == loss_times.collect(),
            "the times at which workers are lost differ from the rows"
        );
        holds!(
            self.leases.is_expired_index_consistent(),
            "the index of expired leases differs from the rows"
        );
        let validating = self
            .staging
            .iter()
            .filter(|(_, staging)| staging.has_pending_validation());
        holds!(
            validating.map(|(name, _)| name).eq(&self.validating),
            "the namespaces with unchecked graphs are not {:?}",
            self.validating
        );
        Ok(())
    }

    fn check_pools(&self) -> Result<(), String> {
        let mut holders: SortedMap<_, SortedSet<Fence>> = SortedMap::new();
        for (fence, lease) in self.leases.iter().filter(|(_, lease)| lease.is_live) {
            let class = &self.placer.classes[lease.class];
            // The ranks of an attempt share one slot.
            let first_rank = self
                .gang_of(lease)
                .and_then(|gang| gang.unfinished().next());
            if let Some(pool) = &class.pool
                && first_rank.is_none_or(|rank| rank.fence == fence)
            {
                holders
                    .entry((&class.namespace, pool))
                    .or_default()
                    .insert(fence);
            }
        }

        for (namespace, pools) in self.placer.pools.usage.iter() {
            for (pool, usage) in pools {
                let leases = holders.remove(&(namespace, pool)).unwrap_or_default();
                holds!(
                    usage.leases == leases,
                    "the {pool} is held by {leases:?}, not as recorded"
                );
                let used = usage.used();
                let limit = self.placer.pools.limit(namespace, pool);
                holds!(
                    // Running trials keep their slots when a pool shrinks.
                    used <= limit || usage.was_resized,
                    "{used} of {limit} slots of the {pool}"
                );
            }
        }
        holds!(holders.is_empty(), "leases hold no slot: {holders:?}");
        Ok(())
    }

    fn check_runs(&self) -> Result<(), String> {
        let mut queued = SortedSet::new();
        for (run_index, run) in (0..).zip(self.runs.rows.iter()) {
            let Some(run) = run else {
                holds!(
                    self.runs.free.contains(&run_index),
                    "run index {run_index} is empty but not on the free list"
                );
                continue;
            };

            let listed_index = self.runs.by_number.get(&run.number);
            holds!(
                listed_index == Some(&run_index),
                "run {} is not found by its number",
                run.number
            );
            run.check()
                .map_err(|violation| format!("run {}: {violation}", run.number))?;
            holds!(
                run.is_queued == (!run.agenda.is_empty() && !run.awaits_admission)
                    || run.awaits_references(),
                "run {}: its agenda and the run queue disagree",
                run.number
            );
            holds!(
                !run.awaits_admission || run.leases == 0,
                "run {} has leases before its admission",
                run.number
            );
            run.check_waits(&self.timers)?;
            run.check_gangs(&self.leases, self.is_local())?;

            if run.is_queued {
                queued.insert(run_index);
            }
        }

        let run_queue: SortedSet<u32> = self.run_queue.iter().copied().collect();
        holds!(
            run_queue == queued && run_queue.len() == self.run_queue.len(),
            "the run queue is inconsistent"
        );
        self.check_timers_have_runs()
    }

    fn check_timers_have_runs(&self) -> Result<(), String> {
        for row in self.timers.rows.iter() {
            let Some(run) = row.event.map(TimerEvent::run) else {
                continue;
            };
            holds!(
                self.runs.index_of(run).is_some(),
                "a timer of run {run}, which does not exist"
            );
        }
        Ok(())
    }

    fn check_leases(&self) -> Result<(), String> {
        let mut live_by_run: SortedMap<u32, u32> = SortedMap::new();
        for (fence, lease) in self.leases.iter() {
            let Some(run) = self.runs.rows.get(lease.run_index) else {
                return Err(format!("fence {fence} belongs to no run"));
            };

            // `check_gangs` covers the leases of ranks.
            if let Some(gang) = run.gangs.get(&lease.node) {
                holds!(
                    gang.ranks.iter().any(|rank| rank.fence == fence),
                    "fence {fence} is no rank"
                );
                continue;
            }

            let node = run.nodes.get(lease.node);
            holds!(
                node.fence == fence.0,
                "fence {fence} is not its trial's latest"
            );
            // An expired lease stays in the table until its trial is granted again, so that a late
            // outcome can still be accepted. Meanwhile the node is queued or backs off.
            let is_consistent = match node.status {
                NodeStatus::Leased => lease.is_live,
                NodeStatus::Ready => !lease.is_live,
                NodeStatus::Waiting => !lease.is_live && node.flags.has(NodeFlags::BACKOFF),
                _ => false,
            };

            holds!(
                is_consistent,
                "fence {fence}: its node is {:?}",
                node.status
            );
            *live_by_run.entry(lease.run_index).or_default() += u32::from(lease.is_live);
        }

        self.leases.check_fences()?;

        for (run_index, run) in self.runs.unarchived() {
            let leases = live_by_run.get(&run_index).copied().unwrap_or(0) + run.gangs.len() as u32;
            holds!(
                run.leases == leases,
                "run {} has {leases} leases",
                run.number
            );
            let leased_tasks = run.leased_tasks();
            holds!(
                leased_tasks == leases,
                "run {}: {leased_tasks} nodes, {leases} leases",
                run.number
            );
        }
        Ok(())
    }

    fn check_worker(&self, number: WorkerNo) -> Result<(), String> {
        let worker = self.workers.get(number);
        self.check_lease_list(number)?;
        self.check_used_resources(worker)?;

        // Walking the list cannot reveal a lease that was never linked into it.
        let listed = worker.leases;
        let total = self
            .leases
            .iter()
            .filter(|(_, row)| row.is_live && row.worker == number)
            .count();
        holds!(
            total == listed as usize,
            "{total} leases, {listed} of them in its list"
        );
        Ok(())
    }

    /// Follows a worker's doubly linked list of leases, checks its links, and returns the leases in
    /// list order. The links are fences, and `NO_FENCE` marks both ends of the list.
    fn walk_lease_list(&self, number: WorkerNo) -> Result<Vec<(u64, &LeaseRow)>, String> {
        let worker = self.workers.get(number);
        let mut list = Vec::new();
        let mut previous = NO_FENCE;
        let mut fence = worker.first_lease;
        while fence != NO_FENCE {
            let Some(lease) = self.leases.live(Fence(fence)) else {
                return Err(format!("fence {fence} in its list is no live lease"));
            };
            holds!(lease.worker == number, "fence {fence} is another worker's");
            holds!(
                lease.previous == previous,
                "fence {fence} is linked wrongly"
            );
            // Ascending fences also rule out a cycle, so this loop ends.
            holds!(previous < fence, "fence {fence} is linked after {previous}");
            list.push((fence, lease));
            previous = fence;
            fence = lease.next;
        }

        holds!(
            worker.last_lease == previous,
            "the tail of its list is wrong"
        );
        Ok(list)
    }

    /// Recomputes the counters in a worker's row from its list of leases, and compares them.
    fn check_lease_list(&self, number: WorkerNo) -> Result<(), String> {
        let worker = self.workers.get(number);
        let list = self.walk_lease_list(number)?;

        // Free CPUs go to the oldest lease first. So the list starts with the charged leases, which
        // occupy CPUs, and ends with the prefetched ones, which are queued on the worker.
        let charged_count = list.iter().take_while(|(_, row)| row.is_charged).count();
        let (charged, prefetched) = list.split_at(charged_count);
        for (fence, lease) in prefetched {
            holds!(
                !lease.is_charged,
                "fence {fence} is charged after a prefetched lease"
            );
        }

        // An isolated trial is suspected of crashing its workers, so it must have one to itself.
        // Steps that can wait for other steps are exempt, since they resume without asking.
        let mut never_waiting = list.clone();
        never_waiting.retain(|(_, row)| self.placer.classes[row.class].waiting_depth.is_none());
        for (fence, lease) in &never_waiting {
            let is_isolated = self.placer.classes[lease.class].is_isolated;
            holds!(
                !is_isolated
                    || never_waiting
                        .iter()
                        .all(|(_, other)| (other.run_index, other.node)
                            == (lease.run_index, lease.node)),
                "fence {fence} is isolated but shares its worker"
            );
        }

        let recalled = list.iter().filter(|(_, row)| row.is_recalled).count();
        let first_prefetched = prefetched.first().map_or(NO_FENCE, |(fence, _)| *fence);
        let cpu_millis: u64 = charged
            .iter()
            .filter(|(_, lease)| lease.needs_cpus())
            .map(|(_, lease)| lease.class)
            .chain(worker.processes.values().map(|process| process.class))
            .map(|class| u64::from(self.placer.cpu_millis(class)))
            .sum();
        check_field("leases", worker.leases.into(), list.len() as u64)?;
        check_field("charged", worker.charged.into(), charged.len() as u64)?;
        check_field("recalled", worker.recalled.into(), recalled as u64)?;
        check_field("used_cpu_millis", worker.used_cpu_millis, cpu_millis)?;
        check_field(
            "first_prefetched",
            worker.first_prefetched,
            first_prefetched,
        )
    }

    fn check_used_resources(&self, worker: &WorkerRow) -> Result<(), String> {
        let mut counted = worker.clone();
        counted.recount(&self.leases, &self.placer.classes);
        holds!(
            counted.processes == worker.processes
                && counted.overcommitted_millis == worker.overcommitted_millis
                && counted.leases_by_namespace == worker.leases_by_namespace
                && counted.waiting == worker.waiting
                && counted.isolated == worker.isolated,
            "its leases should be indexed as in {counted:?}"
        );
        for process in worker.processes.values() {
            let limit = self.placer.classes[process.class].leases_per_process();
            holds!(process.leases <= limit, "{process:?} is overfull");
        }

        // A released resource stays in the stored map with the amount 0.
        counted.used_resources.retain(|_, amount| *amount > 0);
        let stored = worker
            .used_resources
            .iter()
            .filter(|(_, amount)| **amount > 0);
        holds!(
            stored.eq(&counted.used_resources),
            "used resources should be {:?}",
            counted.used_resources
        );

        for device in worker.gpu_shares.devices.values() {
            for (fence, share) in &device.shares {
                let holder = match worker.processes.get(fence) {
                    Some(process) => Some(process.class),
                    None => self.leases.live(*fence).map(|lease| lease.class),
                };
                let class = holder.map(|class| &self.placer.classes[class]);
                let is_leased = class.is_some_and(|class| {
                    class.namespace == device.namespace
                        && class.placement.gpu_share() == Some(*share)
                });
                holds!(is_leased, "lease {fence} has no such share of a GPU");
            }
        }
        Ok(())
    }
}

fn check_field(name: &str, stored: u64, expected: u64) -> Result<(), String> {
    holds!(stored == expected, "`{name}` is {stored}, not {expected}");
    Ok(())
}
