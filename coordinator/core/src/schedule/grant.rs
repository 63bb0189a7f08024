//! Granting leases: the waiting trial with the smallest key goes to the next worker with capacity.

use std::cmp::Reverse;

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::record::NodeStatus;
use dagmar_common::time::LogTime;

use super::avoidance::ReadyTrial;
use super::{Class, Head};
use crate::effect::{Applied, Effect};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::node::NONE;
use crate::state::worker::WorkerRow;

/// A class that may still place trials in this entry.
struct OpenClass {
    class: u32,
    /// The next worker to examine: among all workers if the class is new, else among candidates.
    at: WorkerNo,
    /// Workers left to examine in this pass.
    left: u32,
    /// The second pass, which grants leases ahead of capacity.
    is_ahead: bool,
    head: Option<(Head, u64)>,
    /// Lower ones come first.
    rank: Reverse<i32>,
}

impl State {
    /// Grants leases: step 6 of apply.
    pub(crate) fn schedule(&mut self, entry: EntryContext, out: &mut Applied) {
        self.requeue_touched(entry);
        self.schedule.is_unfinished = false;
        let mut open = self.open_classes(entry);
        let (mut pairs, mut grants, mut avoided) = (0, 0, Vec::new());
        while let Some(index) = self.best(&mut open, entry) {
            if pairs >= self.ruleset.schedule_pairs || grants >= self.ruleset.grants {
                self.schedule.is_unfinished = true;
                break;
            }
            let is_alone = open.len() == 1;
            let turn = &mut open[index];
            let found = self.capacity_at(turn.class, turn.at, turn.is_ahead).and_then(|capacity| {
                let trial = self.next_trial(turn.class, turn.at);
                Some((trial.map_err(|worker| avoided.push(worker)).ok()?, capacity))
            });
            match found {
                Some((trial, (capacity, is_charged))) => {
                    let near =
                        if is_charged { self.best_by_locality(trial, turn.class) } else { None };
                    let capacity = near.map_or(capacity.min(self.ruleset.grants - grants), |_| 1);
                    let to = (near.unwrap_or(turn.at), capacity, is_charged);
                    grants += self.grant_run((turn.class, trial), to, is_alone, entry, out);
                }
                None => {
                    pairs += 1;
                    if !self.next_worker(turn) {
                        let class = open.swap_remove(index).class;
                        self.schedule.classes[class as usize].is_new = false;
                    }
                }
            }
        }
        if self.schedule.is_unfinished {
            for turn in &open {
                self.schedule.classes[turn.class as usize].cursor = turn.at;
            }
        } else {
            self.schedule.candidates.clear();
        }
        self.keep_avoided(&avoided);
        self.reserve(entry);
        self.recall(out);
    }

    /// Re-sorts runs whose queues or leases changed within their classes.
    fn requeue_touched(&mut self, entry: EntryContext) {
        for index in 0..self.touched.len() {
            let slot = self.touched[index];
            self.settle(slot, entry);
        }
        self.touched.clear();
    }

    pub(crate) fn settle(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get_mut(slot);
        run.is_touched = false;
        let (number, leases) = (run.number, run.leases);
        let may_run = run.is_live() && run.may_start();
        for queue in &mut run.queues {
            let key = (may_run && queue.length > 0).then_some(leases);
            if key == queue.key {
                continue;
            }
            let class = &mut self.schedule.classes[queue.class as usize];
            if let Some(leases) = queue.key {
                class.waiting.remove(&Head { leases, run: number, slot });
            }
            if let Some(leases) = key {
                if queue.key.is_none() && class.waiting.is_empty() {
                    class.stuck_since = entry.now;
                }
                class.is_new |= queue.key.is_none();
                class.waiting.insert(Head { leases, run: number, slot });
            }
            queue.key = key;
        }
    }

    fn open_classes(&self, entry: EntryContext) -> Vec<OpenClass> {
        let workers = self.workers.rows.len() as u32;
        let candidates = &self.schedule.candidates;
        let classes = (0..).zip(&self.schedule.classes);
        let waiting = classes.filter(|(number, class)| {
            !class.waiting.is_empty() && self.schedule.is_free(*number, entry.now)
        });
        let open = waiting.filter_map(|(number, class)| {
            let rank = Reverse(class.placement.priority);
            let (at, left) = if class.is_new {
                (WorkerNo(class.cursor.0 % workers.max(1)), workers)
            } else {
                (*candidates.first()?, candidates.len() as u32)
            };
            let (class, is_ahead, head) = (number, false, None);
            (left > 0).then_some(OpenClass { class, at, left, is_ahead, head, rank })
        });
        open.collect()
    }

    /// Picks the open class whose head has the smallest key, and closes classes without waiting
    /// runs and those whose mutex is held.
    fn best(&mut self, open: &mut Vec<OpenClass>, entry: EntryContext) -> Option<usize> {
        open.retain_mut(|turn| {
            if !self.schedule.is_free(turn.class, entry.now) {
                return false;
            }
            let class = &mut self.schedule.classes[turn.class as usize];
            let Some(head) = class.waiting.first() else {
                class.is_new = false;
                return false;
            };
            let run = self.runs.get(head.slot);
            let queue = run.queues.iter().find(|queue| queue.class == turn.class);
            let first = queue.map_or(NONE, |queue| queue.head);
            turn.head = Some((*head, run.nodes.get(first).at));
            true
        });
        let keys = open.iter().enumerate();
        keys.min_by_key(|(_, turn)| {
            turn.head.map(|(head, sequence)| (turn.rank, head.leases, head.run, sequence))
        })
        .map(|(index, _)| index)
    }

    /// The number of trials of the class that a worker can take, and whether they get CPUs.
    pub(super) fn capacity_at(
        &self,
        number: u32,
        worker: WorkerNo,
        is_ahead: bool,
    ) -> Option<(u32, bool)> {
        let worker = self.workers.get(worker);
        let class = &self.schedule.classes[number as usize];
        if !worker.is_schedulable(self.leader_epoch)
            || !class.fits(worker)
            || !class.has_time(worker, self.log_time())
            || !self.is_compatible(worker, class)
            || worker.reserved_for.is_some_and(|reserved| reserved != number)
        {
            return None;
        }
        let leases_left = self.ruleset.worker_leases.saturating_sub(worker.leases);
        let capacity = if is_ahead {
            let ahead = worker.leases - worker.charged;
            class.ahead(worker.cpu_millis, &self.ruleset).saturating_sub(ahead)
        } else if worker.ahead == 0 {
            u32::try_from(class.free_slots(worker)).unwrap_or(u32::MAX)
        } else {
            // Leases granted ahead earlier get free CPUs first.
            0
        };
        let capacity = capacity.min(leases_left).min(if class.is_alone { 1 } else { u32::MAX });
        (capacity > 0).then_some((capacity, !is_ahead))
    }

    /// A trial that runs alone shares its worker with no other lease.
    pub(crate) fn is_compatible(&self, worker: &WorkerRow, class: &Class) -> bool {
        worker.leases == 0 || !class.is_alone && !self.has_isolated(worker)
    }

    pub(super) fn has_isolated(&self, worker: &WorkerRow) -> bool {
        let held = self.leases.live(Fence(worker.first));
        held.is_some_and(|lease| self.schedule.classes[lease.class as usize].is_alone)
    }

    /// Moves to the next worker; after the last one, to the second pass. False when both are done.
    fn next_worker(&self, turn: &mut OpenClass) -> bool {
        turn.left -= 1;
        if turn.left == 0 {
            if turn.is_ahead {
                return false;
            }
            turn.is_ahead = true;
            turn.left = if self.schedule.classes[turn.class as usize].is_new {
                self.workers.rows.len() as u32
            } else {
                self.schedule.candidates.len() as u32
            };
        }
        turn.at = if self.schedule.classes[turn.class as usize].is_new {
            WorkerNo((turn.at.0 + 1) % self.workers.rows.len() as u32)
        } else {
            let candidates = &self.schedule.candidates;
            let next = candidates.range(WorkerNo(turn.at.0 + 1)..).next().or(candidates.first());
            next.copied().unwrap_or(turn.at)
        };
        true
    }

    /// Grants leases to the run of `first`: one, or many if no other run or class waits. Returns
    /// how many.
    fn grant_run(
        &mut self,
        (number, first): (u32, ReadyTrial),
        (worker, capacity, is_charged): (WorkerNo, u32, bool),
        is_alone: bool,
        entry: EntryContext,
        out: &mut Applied,
    ) -> u32 {
        let class = &mut self.schedule.classes[number as usize];
        let takes_all = is_alone && class.waiting.len() == 1 && class.mutex == 0;
        class.stuck_since = entry.now;
        self.unreserve(number);
        let count = if takes_all { capacity } else { 1 };
        self.grant(first, number, worker, is_charged, entry, out);
        let mut granted = 1;
        while granted < count
            && let Ok(trial) = self.next_trial(number, worker)
        {
            self.grant(trial, number, worker, is_charged, entry, out);
            granted += 1;
        }
        self.settle(first.slot, entry);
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
        out: &mut Applied,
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
        let before = Fence(std::mem::replace(&mut node.fence, fence.0));
        node.status = NodeStatus::Leased;
        if before.0 != 0 {
            // From now on, an outcome under the older fence is refused.
            self.leases.remove(before);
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
                granted: entry.index.0,
                previous: 0,
                next: 0,
            },
        );
        self.schedule.hold_mutex(class, LogTime(u64::MAX));
        let class = &self.schedule.classes[class as usize];
        self.workers.get_mut(worker).link(&mut self.leases, fence, class, is_charged);
        self.workers.leases += 1;
        out.effects.push(Effect::Start { worker, fence });
        let mut turn = self.turn(slot, entry, out);
        turn.report(row, NodeStatus::Ready, NodeStatus::Leased);
    }

    /// Reserves the worker that fits best for a class that has waited too long.
    fn reserve(&mut self, entry: EntryContext) {
        for number in 0..self.schedule.classes.len() as u32 {
            let is_free = self.schedule.is_free(number, entry.now);
            let class = &mut self.schedule.classes[number as usize];
            if !is_free {
                // A class that waits for its mutex needs no worker yet.
                class.stuck_since = entry.now;
            }
            if class.waiting.is_empty() || !is_free {
                self.unreserve(number);
                continue;
            }
            if class.reserved.is_some()
                || entry.now < class.stuck_since + self.ruleset.reserve_after
            {
                continue;
            }
            let class = &self.schedule.classes[number as usize];
            let leader_epoch = self.leader_epoch;
            let fits = (0..).map(WorkerNo).zip(&self.workers.rows).filter(|(no, worker)| {
                // A worker with a limited lifetime might leave before it has capacity.
                let stays = worker.leaves_at().is_none() || class.placement.stay().is_none();
                let is_free = worker.is_schedulable(leader_epoch) && worker.reserved_for.is_none();
                is_free && stays && class.fits(worker) && self.next_trial(number, *no).is_ok()
            });
            let best = fits.max_by_key(|(no, worker)| (worker.free(), Reverse(*no)));
            if let Some((worker, _)) = best {
                self.schedule.classes[number as usize].reserved = Some(worker);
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
        let Some(worker) = self.schedule.classes[class as usize].reserved.take() else { return };
        self.workers.get_mut(worker).reserved_for = None;
        self.schedule.candidates.insert(worker);
        self.schedule.is_unfinished = true;
    }
}
