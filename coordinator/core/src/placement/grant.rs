//! Granting leases: the waiting trial with the smallest key goes to the next worker with capacity.

use std::cmp::Reverse;

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::record::NodeStatus;

use super::anti_affinity::ReadyTrial;
use super::{SchedulingClass, WaitingRun};
use crate::effect::{ApplyOutput, Effect};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::node::NONE;
use crate::state::worker::WorkerRow;

/// A class that may still place trials in this entry.
struct ClassSearch {
    class: u32,
    /// The next worker to examine: among all workers if the class is new, else among candidates.
    worker: WorkerNo,
    /// Workers left to examine in this pass.
    remaining: u32,
    /// The second pass, which grants prefetched leases.
    is_prefetch: bool,
    head: Option<(WaitingRun, u64)>,
    /// Lower ones come first.
    rank: Reverse<i32>,
}

impl State {
    /// Grants leases: step 6 of apply.
    pub(crate) fn schedule(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        self.requeue_touched(entry);
        self.scheduler.expire_slots(entry.now);
        self.scheduler.is_unfinished = false;
        let mut open = self.open_classes();
        let (mut pairs, mut grants, mut avoided) = (0, 0, Vec::new());
        while let Some(index) = self.next_class(&mut open) {
            if pairs >= self.ruleset.schedule_pairs || grants >= self.ruleset.grants {
                self.scheduler.is_unfinished = true;
                break;
            }
            let is_only_class = open.len() == 1;
            let search = &mut open[index];
            let candidate = self
                .capacity_at(search.class, search.worker, search.is_prefetch)
                .and_then(|capacity| {
                    let trial = self.next_trial(search.class, search.worker);
                    Some((trial.map_err(|worker| avoided.push(worker)).ok()?, capacity))
                });
            match candidate {
                Some((trial, (capacity, is_charged))) => {
                    let local_worker = if is_charged {
                        self.best_by_resident(trial, search.class)
                            .or_else(|| self.best_by_locality(trial, search.class))
                    } else {
                        None
                    };
                    let capacity =
                        local_worker.map_or(capacity.min(self.ruleset.grants - grants), |_| 1);
                    let target = (local_worker.unwrap_or(search.worker), capacity, is_charged);
                    grants +=
                        self.grant_run((search.class, trial), target, is_only_class, entry, out);
                }
                None => {
                    pairs += 1;
                    if !self.next_worker(search) {
                        let class = open.swap_remove(index).class;
                        self.scheduler.classes[class as usize].needs_full_scan = false;
                    }
                }
            }
        }
        if self.scheduler.is_unfinished {
            for search in &open {
                self.scheduler.classes[search.class as usize].cursor = search.worker;
            }
        } else {
            self.scheduler.candidates.clear();
        }
        self.requeue_avoided(&avoided);
        self.reserve(entry);
        self.rebalance(out);
    }

    /// Re-sorts runs whose queues or leases changed within their classes.
    fn requeue_touched(&mut self, entry: EntryContext) {
        for index in 0..self.touched.len() {
            let slot = self.touched[index];
            self.requeue_run(slot, entry);
        }
        self.touched.clear();
    }

    pub(crate) fn requeue_run(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get_mut(slot);
        run.is_touched = false;
        let (number, leases) = (run.number, run.serving_key());
        let may_run = run.is_live() && run.may_start();
        for queue in &mut run.queues {
            let key = (may_run && queue.len > 0).then_some(leases);
            if key == queue.key {
                continue;
            }
            let class = &mut self.scheduler.classes[queue.class as usize];
            if let Some(leases) = queue.key {
                class.waiting.remove(&WaitingRun { leases, run: number, slot });
            }
            if let Some(leases) = key {
                if queue.key.is_none() && class.waiting.is_empty() {
                    class.blocked_since = entry.now;
                }
                class.needs_full_scan |= queue.key.is_none();
                class.waiting.insert(WaitingRun { leases, run: number, slot });
            }
            queue.key = key;
        }
    }

    fn open_classes(&self) -> Vec<ClassSearch> {
        let workers = self.workers.rows.len() as u32;
        let candidates = &self.scheduler.candidates;
        let classes = (0..).zip(&self.scheduler.classes);
        let waiting = classes.filter(|(number, class)| {
            !class.waiting.is_empty() && self.scheduler.has_slot(*number)
        });
        let open = waiting.filter_map(|(number, class)| {
            let rank = Reverse(class.placement.priority);
            let (worker, remaining) = if class.needs_full_scan {
                (WorkerNo(class.cursor.0 % workers.max(1)), workers)
            } else {
                (*candidates.first()?, candidates.len() as u32)
            };
            let (class, is_prefetch, head) = (number, false, None);
            (remaining > 0).then_some(ClassSearch {
                class,
                worker,
                remaining,
                is_prefetch,
                head,
                rank,
            })
        });
        open.collect()
    }

    /// Picks the open class whose head has the smallest key, and closes classes without waiting
    /// runs and those whose pool is full.
    fn next_class(&mut self, open: &mut Vec<ClassSearch>) -> Option<usize> {
        open.retain_mut(|search| {
            if !self.scheduler.has_slot(search.class) {
                return false;
            }
            let class = &mut self.scheduler.classes[search.class as usize];
            let Some(head) = class.waiting.first() else {
                class.needs_full_scan = false;
                return false;
            };
            let run = self.runs.get(head.slot);
            let queue = run.queues.iter().find(|queue| queue.class == search.class);
            let first = queue.map_or(NONE, |queue| queue.head);
            search.head = Some((*head, run.nodes.get(first).at));
            true
        });
        let keys = open.iter().enumerate();
        keys.min_by_key(|(_, search)| {
            search.head.map(|(head, sequence)| (search.rank, head.leases, head.run, sequence))
        })
        .map(|(index, _)| index)
    }

    /// The number of trials of the class that a worker can take, and whether they get CPUs.
    pub(super) fn capacity_at(
        &self,
        number: u32,
        worker: WorkerNo,
        is_prefetch: bool,
    ) -> Option<(u32, bool)> {
        let worker = self.workers.get(worker);
        let class = &self.scheduler.classes[number as usize];
        if !worker.is_schedulable(self.leader_epoch)
            || !class.fits(worker)
            || !class.fits_lifetime(worker, self.log_time())
            || !self.is_compatible(worker, class)
            || worker.reserved_for.is_some_and(|reserved| reserved != number)
        {
            return None;
        }
        let leases_left = self.ruleset.worker_leases.saturating_sub(worker.leases);
        let capacity = if is_prefetch {
            let prefetched = worker.leases - worker.charged;
            class.prefetch_limit(worker.cpu_millis, &self.ruleset).saturating_sub(prefetched)
        } else if worker.first_prefetched == 0 {
            u32::try_from(class.free_slots(worker)).unwrap_or(u32::MAX)
        } else {
            // Leases prefetched earlier get free CPUs first.
            0
        };
        let capacity = capacity.min(leases_left).min(if class.is_isolated { 1 } else { u32::MAX });
        (capacity > 0).then_some((capacity, !is_prefetch))
    }

    /// An isolated trial shares its worker with no other lease.
    pub(crate) fn is_compatible(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        worker.leases == 0 || !class.is_isolated && !self.has_isolated(worker)
    }

    pub(super) fn has_isolated(&self, worker: &WorkerRow) -> bool {
        let held = self.leases.live(Fence(worker.first_lease));
        held.is_some_and(|lease| self.scheduler.classes[lease.class as usize].is_isolated)
    }

    /// Moves to the next worker; after the last one, to the second pass. False when both are done.
    fn next_worker(&self, search: &mut ClassSearch) -> bool {
        search.remaining -= 1;
        if search.remaining == 0 {
            if search.is_prefetch {
                return false;
            }
            search.is_prefetch = true;
            search.remaining = if self.scheduler.classes[search.class as usize].needs_full_scan {
                self.workers.rows.len() as u32
            } else {
                self.scheduler.candidates.len() as u32
            };
        }
        search.worker = if self.scheduler.classes[search.class as usize].needs_full_scan {
            WorkerNo((search.worker.0 + 1) % self.workers.rows.len() as u32)
        } else {
            let candidates = &self.scheduler.candidates;
            let next =
                candidates.range(WorkerNo(search.worker.0 + 1)..).next().or(candidates.first());
            next.copied().unwrap_or(search.worker)
        };
        true
    }

    /// Grants leases to the run of `first`: one, or many if no other run or class waits. Returns
    /// how many.
    fn grant_run(
        &mut self,
        (number, first): (u32, ReadyTrial),
        (worker, capacity, is_charged): (WorkerNo, u32, bool),
        is_only_class: bool,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> u32 {
        let class = &mut self.scheduler.classes[number as usize];
        let is_uncontended = is_only_class && class.waiting.len() == 1 && class.pool.is_none();
        class.blocked_since = entry.now;
        self.unreserve(number);
        let count = if is_uncontended { capacity } else { 1 };
        self.grant(first, number, worker, is_charged, entry, out);
        let mut granted = 1;
        while granted < count
            && let Ok(trial) = self.next_trial(number, worker)
        {
            self.grant(trial, number, worker, is_charged, entry, out);
            granted += 1;
        }
        self.requeue_run(first.slot, entry);
        granted
    }

    /// Grants one lease.
    fn grant(
        &mut self,
        ReadyTrial { slot, row }: ReadyTrial,
        class: u32,
        worker: WorkerNo,
        is_charged: bool,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let run = self.runs.get_mut(slot);
        let Some(queue) = run.queues.iter().position(|queue| queue.class == class) else {
            unreachable!("a ready trial waits in a queue of its class")
        };
        run.dequeue(queue, row);
        run.leases += 1;
        self.leases.last_fence += 1;
        let fence = Fence(self.leases.last_fence);
        let node = run.nodes.get_mut(row);
        let old_fence = Fence(std::mem::replace(&mut node.fence, fence.0));
        node.status = NodeStatus::Leased;
        if old_fence.0 != 0 {
            // From now on, an outcome under the older fence is refused.
            self.leases.remove(old_fence);
        }
        self.leases.insert(
            fence,
            LeaseRow {
                slot,
                node: row,
                class,
                worker,
                is_live: true,
                is_charged,
                is_recalled: false,
                granted_at: entry.index.0,
                previous: 0,
                next: 0,
            },
        );
        self.scheduler.take_slot(class, fence);
        let class = &self.scheduler.classes[class as usize];
        self.workers.get_mut(worker).link(&mut self.leases, fence, class, is_charged);
        self.workers.leases += 1;
        out.effects.push(Effect::Start { worker, fence });
        let mut turn = self.turn(slot, entry, out);
        turn.report_status(row, NodeStatus::Ready, NodeStatus::Leased);
    }

    /// Reserves the worker that fits best for a class that has waited too long.
    fn reserve(&mut self, entry: EntryContext) {
        for number in 0..self.scheduler.classes.len() as u32 {
            let is_free = self.scheduler.has_slot(number);
            let class = &mut self.scheduler.classes[number as usize];
            if !is_free {
                // A class that waits for its pool needs no worker yet.
                class.blocked_since = entry.now;
            }
            if class.waiting.is_empty() || !is_free {
                self.unreserve(number);
                continue;
            }
            if class.reserved.is_some()
                || entry.now < class.blocked_since + self.ruleset.reserve_after
            {
                continue;
            }
            let class = &self.scheduler.classes[number as usize];
            let leader_epoch = self.leader_epoch;
            let fits = (0..).map(WorkerNo).zip(&self.workers.rows).filter(|(no, worker)| {
                // A worker with a limited lifetime might leave before it has capacity.
                let outlives_trial = worker.terminates_at().is_none()
                    || class.placement.required_lifetime().is_none();
                let is_free = worker.is_schedulable(leader_epoch) && worker.reserved_for.is_none();
                is_free
                    && outlives_trial
                    && class.fits(worker)
                    && self.next_trial(number, *no).is_ok()
            });
            let best = fits.max_by_key(|(no, worker)| (worker.free_cpu_millis(), Reverse(*no)));
            if let Some((worker, _)) = best {
                self.scheduler.classes[number as usize].reserved = Some(worker);
                self.workers.get_mut(worker).reserved_for = Some(number);
            }
        }
    }

    /// Ends the reservation of the worker, so that its class looks elsewhere.
    pub(crate) fn unreserve_worker(&mut self, worker: WorkerNo) {
        if let Some(class) = self.workers.get(worker).reserved_for {
            self.unreserve(class);
        }
    }

    /// Ends the reservation. Other classes skipped the reserved worker, so scheduling runs again.
    fn unreserve(&mut self, class: u32) {
        let Some(worker) = self.scheduler.classes[class as usize].reserved.take() else { return };
        self.workers.get_mut(worker).reserved_for = None;
        self.scheduler.candidates.insert(worker);
        self.scheduler.is_unfinished = true;
    }
}
