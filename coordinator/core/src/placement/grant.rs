//! Granting leases: namespaces take turns, and in each turn the namespace's waiting trial that is
//! first in `serving_order` goes to the next worker with capacity.
//!
//! One *round* runs in each log entry. It works on *classes*, which are trials with equal
//! requirements. Its work is limited, so that an entry stays short; `is_unfinished` asks for
//! another entry in which to continue.

use std::cmp::Reverse;

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::NodeStatus;
use dagmar_common::time::LogTime;

use super::anti_affinity::{AvoidedWorker, ReadyTrial};
use super::claims::Claim;
use super::fair_share::{ClusterCapacity, Standing};
use super::quota::Allocation;
use super::worker_selection::{ClassSearch, SearchPass};
use super::{ClassNo, WaitingClasses, WaitingRun};
use crate::effect::{ApplyOutput, Effect};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::lease::LeaseRow;

/// A namespace that may still place trials in this entry.
struct Contender<'a> {
    namespace: &'a Namespace,
    classes: &'a [ClassNo],
    /// The searches of those classes that may still find a worker in this round.
    open: Vec<ClassSearch>,
    /// The (class, worker) pairs that were examined in vain. The limit on them applies to each
    /// namespace separately, so that no namespace can use up the search time of another.
    examined_pairs: u32,
    standing: Standing,
    /// The namespace's oldest reservation, until its first turn. That class goes first, and claims
    /// the reserved worker if its trial does not fit.
    overdue: Option<Claim>,
    /// The CPUs that the overdue class has claimed. They count towards the namespace's share, so it
    /// gets fewer slots elsewhere and still has its turn when the worker has drained.
    claimed: Allocation,
}

/// The scheduling of one entry.
struct Round<'a> {
    entry: EntryContext,
    waiting: &'a WaitingClasses,
    /// None while only one namespace is active, which then needs no shares and no claims.
    shared: Option<ClusterCapacity>,
    /// The sum of `grant_weight` over the leases of this round.
    grants: u32,
    avoided: Vec<AvoidedWorker>,
    /// Whether classes were left for the next entry.
    has_deferred: bool,
}

/// A ready trial, and the worker that was chosen for it.
struct GrantTarget {
    first: ReadyTrial,
    worker: WorkerNo,
    /// The most trials that the worker may get, including `first`.
    capacity: u32,
    /// Whether the leases get CPUs now; otherwise they are prefetched.
    is_charged: bool,
}

/// What a namespace has done with its turn.
enum TurnResult {
    Granted,
    Claimed,
    Finished,
}

impl State {
    /// Runs the round of an entry, after its commands have been applied.
    pub(crate) fn schedule(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        // Catch up with what this entry has changed.
        self.requeue_touched(entry);
        self.scheduler.expire_slots(entry.now);
        self.scheduler.is_unfinished = false;
        let waiting = &self.scheduler.waiting_classes();
        self.scheduler.update_accounts(waiting, entry.now);
        let shared = (self.scheduler.accounts.len() > 1).then(|| self.cluster_capacity());
        let previous_claims = std::mem::take(&mut self.scheduler.claims);
        let mut round = Round {
            entry,
            waiting,
            shared,
            grants: 0,
            avoided: Vec::new(),
            has_deferred: false,
        };
        self.take_turns(&mut round, out);
        // A round that was cut short has not offered the candidate workers to every class yet.
        if !self.scheduler.is_unfinished {
            self.scheduler.candidates.clear();
        }

        self.scheduler.is_unfinished |= round.has_deferred;
        self.release_claims(&previous_claims);
        self.requeue_avoided(&round.avoided);
        // Protect the classes that are still waiting from starvation.
        self.reserve_workers(entry);
        for (namespace, classes) in waiting {
            self.reserve_quota(namespace, classes, entry.now);
        }

        if let Some(capacity) = shared {
            self.set_lead_rates(waiting, capacity);
            self.recheck_windows(entry.now);
            self.recall_contested(waiting, out);
        }
        self.rebalance(out);
    }

    fn take_turns(&mut self, round: &mut Round<'_>, out: &mut ApplyOutput) {
        let mut contenders: Vec<Contender<'_>> = round
            .waiting
            .iter()
            .map(|(namespace, classes)| self.contender(namespace, classes, round))
            .collect();
        while let Some(index) = self.next_contender(&contenders) {
            // This entry is full. Remember where each search stood, for the next one.
            if round.grants >= self.ruleset.grants {
                self.scheduler.is_unfinished = true;
                for search in contenders.iter().flat_map(|contender| &contender.open) {
                    self.scheduler.classes[search.class].cursor = search.worker;
                }
                return;
            }

            let is_alone = contenders.len() == 1;
            match self.take_turn(&mut contenders[index], is_alone, round, out) {
                TurnResult::Granted => {
                    self.scheduler
                        .rebase_leads(contenders.iter().map(|contender| contender.namespace));
                    self.restart_windows(&contenders[index], round);
                }
                TurnResult::Claimed => {}
                TurnResult::Finished => {
                    let finished = contenders.remove(index);
                    // Keep the remaining namespaces from taking the room that this one waits for.
                    if !is_alone && let Some(capacity) = round.shared {
                        self.claim_worker(finished.classes, capacity);
                    }
                    continue;
                }
            }
            self.update_standing(&mut contenders[index], round);
        }
    }

    /// The position of the contender whose turn it is; None once all have finished.
    fn next_contender(&self, contenders: &[Contender<'_>]) -> Option<usize> {
        if contenders.len() == 1 {
            return Some(0);
        }
        let standings = contenders
            .iter()
            .map(|contender| (contender.namespace, contender.standing));
        self.scheduler.next_turn(standings)
    }

    /// Once the leases of a namespace exceed its fair share, its claims have served their purpose,
    /// and their windows (see `claims`) start again with the shortest. The windows keep growing,
    /// however, while a class of the namespace still waits for a reserved worker.
    fn restart_windows(&mut self, contender: &Contender<'_>, round: &Round<'_>) {
        if let Some(capacity) = round.shared
            && self.exceeds_fair_share(contender.namespace, Allocation::default(), capacity)
            && self.oldest_reservation(contender.classes).is_none()
        {
            self.scheduler
                .account_mut(contender.namespace)
                .overclaiming_since = None;
        }
    }

    fn contender<'a>(
        &self,
        namespace: &'a Namespace,
        classes: &'a [ClassNo],
        round: &Round<'_>,
    ) -> Contender<'a> {
        let mut contender = Contender {
            namespace,
            classes,
            open: classes
                .iter()
                .filter_map(|class| self.open_search(*class))
                .collect(),
            examined_pairs: 0,
            standing: Standing::default(),
            overdue: match round.shared {
                Some(_) => self.oldest_reservation(classes),
                None => None,
            },
            claimed: Allocation::default(),
        };
        self.update_standing(&mut contender, round);
        contender
    }

    fn update_standing(&self, contender: &mut Contender<'_>, round: &Round<'_>) {
        let Some(capacity) = round.shared else { return };
        let next = self
            .startable(contender.classes)
            .min_by_key(|class| self.serving_order(*class))
            .map(|class| self.scheduler.classes[class].allocation());
        contender.standing = self.standing(
            contender.namespace,
            contender.claimed,
            next.unwrap_or_default(),
            capacity,
        );
    }

    /// Searches the classes of a namespace in order, until one gets a lease.
    fn take_turn(
        &mut self,
        contender: &mut Contender<'_>,
        is_alone: bool,
        round: &mut Round<'_>,
        out: &mut ApplyOutput,
    ) -> TurnResult {
        self.close_searches(&mut contender.open);
        if let Some(claim) = contender.overdue.take()
            && let Some(result) = self.serve_overdue(claim, contender, round, out)
        {
            return result;
        }

        let Contender {
            open,
            examined_pairs,
            ..
        } = contender;
        // Reversed, because `pop` takes from the end.
        open.sort_by_cached_key(|search| Reverse(self.serving_order(search.class)));
        while let Some(mut search) = open.pop() {
            if let Some(mut target) = self.find_target(&mut search, examined_pairs, round) {
                // Each grant can change whose turn it is, so a batch is only fair without rivals.
                let has_rivals = !is_alone || !open.is_empty();
                if has_rivals {
                    target.capacity = 1;
                }
                round.grants += self.grant_batch(search.class, target, round, out);
                open.push(search);
                return TurnResult::Granted;
            }

            self.scheduler.classes[search.class].needs_full_scan = false;
            if *examined_pairs >= self.ruleset.schedule_pairs {
                // The next entry searches only the remaining classes, so all get their turn.
                for search in open.drain(..) {
                    self.scheduler.classes[search.class].needs_full_scan = true;
                    round.has_deferred = true;
                }
            }
        }
        TurnResult::Finished
    }

    /// Grants one lease to the class that has reserved a worker, or else claims the worker. None if
    /// neither is possible, in which case the namespace still has its turn.
    fn serve_overdue(
        &mut self,
        claim: Claim,
        contender: &mut Contender<'_>,
        round: &mut Round<'_>,
        out: &mut ApplyOutput,
    ) -> Option<TurnResult> {
        // Advance a copy, so that the regular search of the class still visits all its workers.
        let search = contender
            .open
            .iter()
            .find(|search| search.class == claim.class)
            .cloned();
        if let Some(mut search) = search
            && let Some(mut target) =
                self.find_target(&mut search, &mut contender.examined_pairs, round)
        {
            target.capacity = 1;
            round.grants += self.grant_batch(claim.class, target, round, out);
            return Some(TurnResult::Granted);
        }

        let capacity = round.shared?;
        if !self.is_justified(claim, capacity) {
            return None;
        }
        self.add_claim(claim, capacity);
        contender.claimed.cpu_millis = self.scheduler.cpu_millis(claim.class).into();
        Some(TurnResult::Claimed)
    }

    /// Advances a search to the next worker that has capacity and that a waiting trial accepts.
    /// The caller must grant the target, because `preferred_worker` counts on that.
    fn find_target(
        &mut self,
        search: &mut ClassSearch,
        examined_pairs: &mut u32,
        round: &mut Round<'_>,
    ) -> Option<GrantTarget> {
        let class = search.class;
        let (trial, capacity) = loop {
            if let Some(capacity) = self.capacity_at(class, search.worker, search.pass)
                && (search.pass == SearchPass::FreeCpus
                    || self.may_prefetch(class, search.worker, round.waiting))
            {
                match self.next_trial(class, search.worker) {
                    Ok(trial) => break (trial, capacity),
                    Err(avoided) => round.avoided.push(avoided),
                }
            }
            *examined_pairs += 1;
            if !self.next_worker(search) {
                return None;
            }
        };

        let is_charged = search.pass == SearchPass::FreeCpus;
        if is_charged && let Some(worker) = self.preferred_worker(trial, class) {
            return Some(GrantTarget {
                first: trial,
                worker,
                // The preference holds for this trial only.
                capacity: 1,
                is_charged,
            });
        }

        let quota_slots = self.quota_slots(class, Allocation::default());
        let allowed = u32::try_from(quota_slots)
            .unwrap_or(u32::MAX)
            .min(self.ruleset.grants - round.grants);
        Some(GrantTarget {
            first: trial,
            worker: search.worker,
            capacity: capacity.min(allowed),
            is_charged,
        })
    }

    /// Re-sorts runs whose queues or leases changed within their classes.
    fn requeue_touched(&mut self, entry: EntryContext) {
        for index in 0..self.touched.len() {
            let slot = self.touched[index];
            self.requeue_run(slot, entry);
        }
        self.touched.clear();
    }

    /// Updates the place of a run among the waiting runs of each of its classes. The `key` of a
    /// queue is the serving key under which the class lists the run, or None if it is not listed.
    pub(crate) fn requeue_run(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get_mut(slot);
        run.is_touched = false;
        let number = run.number;
        let leases = run.serving_key();
        let may_run = run.is_live() && run.may_start();
        for queue in &mut run.queues {
            let key = (may_run && queue.len > 0).then_some(leases);
            if key == queue.key {
                continue;
            }
            let class = &mut self.scheduler.classes[queue.class];
            if let Some(leases) = queue.key {
                class.waiting.remove(&WaitingRun {
                    leases,
                    run: number,
                    slot,
                });
            }

            if let Some(leases) = key {
                let starts_waiting = queue.key.is_none();
                if starts_waiting && class.waiting.is_empty() {
                    class.blocked_since = entry.now;
                }
                // Workers that have been idle all along are not among the candidates.
                class.needs_full_scan |= starts_waiting;
                class.waiting.insert(WaitingRun {
                    leases,
                    run: number,
                    slot,
                });
            }
            queue.key = key;
        }
    }

    /// Whether processes must end before a trial of the class starts, however idle the workers are.
    pub(super) fn awaits_other_processes(&self, class: ClassNo) -> bool {
        !self.scheduler.has_slot(class) || self.held_after_restore(class).is_some()
    }

    /// The time until which the class waits for the exclusive processes of the old cluster.
    pub(crate) fn held_after_restore(&self, class: ClassNo) -> Option<LogTime> {
        let is_exclusive = self.scheduler.classes[class].guarantees.exclusive;
        if !is_exclusive {
            return None;
        }
        self.lost_processes.unknown_until
    }

    /// Whether the class has a ready trial that lacks nothing but a worker.
    pub(super) fn is_startable(&self, class: ClassNo) -> bool {
        !self.scheduler.classes[class].waiting.is_empty() && self.may_lease(class)
    }

    pub(super) fn startable(&self, classes: &[ClassNo]) -> impl Iterator<Item = ClassNo> {
        classes
            .iter()
            .copied()
            .filter(|class| self.is_startable(*class))
    }

    /// The place of a class among the waiting classes of its namespace; lower ones come first.
    ///
    /// A higher priority goes first. Otherwise the first waiting run of each class decides: the run
    /// with fewer leases, then the older run, and within one run the step that became ready first.
    pub(super) fn serving_order(&self, class_no: ClassNo) -> impl Ord + use<> {
        let class = &self.scheduler.classes[class_no];
        let head = class.waiting.first().map(|head| {
            let run = self.runs.get(head.slot);
            let first_row = run.ready_rows(class_no).next();
            let ready_sequence = first_row.map(|row| run.nodes.get(row).ready_sequence());
            (head.leases, head.run, ready_sequence)
        });
        (Reverse(class.placement.priority), head)
    }

    /// Grants a lease for the target's trial and, up to the target's capacity, for further trials
    /// of the same run. Returns the sum of their `grant_weight`.
    fn grant_batch(
        &mut self,
        class_no: ClassNo,
        target: GrantTarget,
        round: &Round<'_>,
        out: &mut ApplyOutput,
    ) -> u32 {
        let GrantTarget {
            first,
            worker,
            capacity,
            is_charged,
        } = target;
        let entry = round.entry;

        let class = &mut self.scheduler.classes[class_no];
        // Runs take turns after each lease, and `capacity` ignores the slots of a pool. So several
        // leases are granted only if no other run waits and the class has no pool.
        let is_uncontended = class.waiting.len() == 1 && class.pool.is_none();
        class.blocked_since = entry.now;
        self.unreserve(class_no);
        let count = if is_uncontended { capacity } else { 1 };
        self.grant(first, class_no, worker, is_charged, entry, out);
        let mut granted = 1;
        let mut weight = self.grant_weight(first);
        while granted < count
            && round.grants + weight < self.ruleset.grants
            && let Ok(trial) = self.next_trial(class_no, worker)
        {
            self.grant(trial, class_no, worker, is_charged, entry, out);
            granted += 1;
            weight += self.grant_weight(trial);
        }
        self.requeue_run(first.slot, entry);
        weight
    }

    /// How much a trial counts towards the limit on grants in one entry. A task whose
    /// placeholders are costly to fill in counts as several.
    fn grant_weight(&self, trial: ReadyTrial) -> u32 {
        let run = self.runs.get(trial.slot);
        1 + run.binding_units(trial.row, &self.ruleset)
    }

    /// Grants one lease.
    fn grant(
        &mut self,
        ReadyTrial { slot, row }: ReadyTrial,
        class: ClassNo,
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
        let was_leased_before = old_fence.0 != 0;
        if was_leased_before {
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
                // `link` sets the neighbours below.
                previous: 0,
                next: 0,
            },
        );
        self.scheduler.add_lease(class, fence);
        let class = &self.scheduler.classes[class];
        self.workers
            .get_mut(worker)
            .link(&mut self.leases, fence, class, is_charged);
        self.workers.leases += 1;
        out.effects.push(Effect::Start { worker, fence });
        let mut turn = self.turn(slot, entry, out);
        turn.report_status(row, NodeStatus::Ready, NodeStatus::Leased);
    }
}
