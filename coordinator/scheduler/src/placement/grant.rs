//! Granting leases: namespaces take turns, and in each turn the namespace's waiting trial that is
//! first in `serving_order` goes to the next worker with capacity.
//!
//! One round runs in each log entry. Its work is limited, so that an entry stays short;
//! `is_unfinished` asks for another entry in which to continue.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_run_log::NodeStatus;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::LogTime;

use super::anti_affinity::AvoidedWorker;
use super::claims::Claim;
use super::class::{ReadyTrial, WaitStatus};
use super::fair_share::{ClusterCapacity, Standing};
use super::quota::Allocation;
use super::shared_processes::OpenProcess;
use super::worker_index::LoadTree;
use super::worker_selection::{GrantTarget, SearchPass};
use crate::state::SchedulerState;

/// A namespace that may still place trials in this entry.
struct Contender<'a> {
    namespace: &'a Namespace,
    /// The (class, worker) pairs that were examined in vain. The limit on them applies to each
    /// namespace separately, so that no namespace can use up the search time of another.
    examined_pairs: usize,
    standing: Standing,
    /// The namespace's oldest reservation, until its first turn. That class goes first, and claims
    /// the reserved workers if its trial does not fit.
    overdue: Vec<Claim>,
    /// The CPUs that the overdue class has claimed. They count towards the namespace's share, so it
    /// gets fewer leases elsewhere and still has its turn when the worker has drained.
    claimed: Allocation,
}

/// The scheduling of one entry.
struct Round {
    entry: EntryContext,
    /// None while only one namespace is active, which then needs no shares and no claims.
    shared: Option<ClusterCapacity>,
    /// The sum of `grant_weight` over the leases of this round, plus one for each reservation.
    grants: u32,
    avoided: Vec<AvoidedWorker>,
    /// The classes that have searched all workers in vain in this round.
    newly_blocked: Vec<ClassNo>,
    /// Whether the round has reached a limit on its work.
    is_cut_short: bool,
}

/// How a new lease gets the resources of its worker.
#[derive(Clone, Copy)]
pub(super) enum GrantKind {
    /// It occupies resources that are free.
    Free,
    /// It queues on the worker until CPUs are free.
    Prefetched,
    /// It runs in a shared process, which has them already.
    InProcess(OpenProcess),
}

/// What a namespace has done with its turn.
enum TurnResult {
    Granted,
    /// It has claimed or reserved a worker.
    KeptRoom,
    Finished,
}

impl SchedulerState {
    /// Runs the round of an entry, after its commands have been applied.
    pub(crate) fn schedule(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        self.open_due_turns(out);
        self.catch_up();
        self.watch_for_deadlocks(entry, out);

        self.placer.is_unfinished = false;
        self.placer.update_accounts(entry.now);
        self.admit_overcommitted();
        let waiting: Vec<Namespace> = self.placer.waiting.by_namespace.keys().cloned().collect();
        self.enforce_reservation_limits(&waiting);
        self.review_gang_reservations();
        for namespace in &waiting {
            self.offer_excluded_workers(namespace);
        }
        self.index_candidates();

        let mut round = Round {
            entry,
            shared: (self.placer.accounts.len() > 1).then(|| self.cluster_capacity()),
            grants: 0,
            avoided: Vec::new(),
            newly_blocked: Vec::new(),
            is_cut_short: false,
        };
        self.take_turns(&waiting, &mut round, out);

        // A trial that joins a process can end a reservation. No class has been offered that room.
        let mut offered = std::mem::take(&mut self.placer.candidates);
        let grants_left = self.ruleset.grants.saturating_sub(round.grants);
        round.is_cut_short |= !self.fill_processes(&offered, grants_left, entry, out);

        self.prevent_starvation(&waiting, &offered);
        // A new candidate is a worker whose reservation has ended after the classes had their turn.
        let has_new_candidates = !self.placer.candidates.is_empty();
        self.placer.is_unfinished |=
            round.is_cut_short || has_new_candidates || self.has_futile_claim();
        self.requeue_avoided(&round.avoided);
        self.recheck_gang_turns();
        for namespace in &waiting {
            self.recheck_exclusions(namespace);
        }

        if let Some(capacity) = round.shared {
            self.set_lead_rates(&waiting, capacity);
            self.recheck_windows(entry.now);
            self.recall_contested(&round.newly_blocked, &offered, out);
        }
        self.placer.workers.candidates = LoadTree::default();
        self.rebalance(out);
        self.recall_from_processes(&round.newly_blocked, out);
        self.review_changed_workers();

        // A round that was cut short has not offered the candidates to every class yet.
        if round.is_cut_short {
            self.placer.candidates.append(&mut offered);
        }
    }

    fn index_candidates(&mut self) {
        let placer = &mut self.placer;
        // Claims are made anew in each round, so the room of the previous ones is on offer again.
        placer
            .candidates
            .extend(placer.claims.drain(..).map(|claim| claim.worker));
        // Which steps must leave room for a step with `nodes` changes with the time.
        for reservation in placer.gang_reservations.values() {
            placer.candidates.extend(&reservation.workers);
        }
        for worker in &placer.candidates {
            placer.workers.add_candidate(*worker);
        }
    }

    /// Updates the reservations of workers and quota for the classes that are still waiting.
    fn prevent_starvation(&mut self, waiting: &[Namespace], offered: &SortedSet<WorkerNo>) {
        for worker in offered {
            self.end_futile_reservations(*worker);
        }
        self.review_changed_workers();
        for namespace in waiting {
            self.protect_overdue(namespace, offered);
            self.reserve_quota(namespace);
        }
        self.review_gang_reservations();
        // A namespace gives up reservations for others only now, so that the next round offers it
        // the room that they kept. During this round, its turn might have been over already.
        self.enforce_reservation_limits(waiting);
    }

    fn take_turns(&mut self, waiting: &[Namespace], round: &mut Round, out: &mut ApplyOutput) {
        let mut contenders: Vec<Contender<'_>> = waiting
            .iter()
            .map(|namespace| self.contender(namespace, round))
            .collect();
        while let Some(index) = self.next_contender(&contenders) {
            if round.grants >= self.ruleset.grants {
                round.is_cut_short = true;
                return;
            }

            let is_alone = contenders.len() == 1;
            match self.take_turn(&mut contenders[index], is_alone, round, out) {
                TurnResult::Granted => {
                    self.placer
                        .rebase_leads(contenders.iter().map(|contender| contender.namespace));
                    self.restart_windows(&contenders[index], round);
                }
                TurnResult::KeptRoom => {}
                TurnResult::Finished => {
                    let finished = contenders.remove(index);
                    // Keep the remaining namespaces from taking the room that this one waits for.
                    if !is_alone && let Some(capacity) = round.shared {
                        self.claim_worker(finished.namespace, capacity);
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
        self.placer.next_turn(standings)
    }

    /// Once the leases of a namespace exceed its fair share, its claims have served their purpose,
    /// and their windows (see `claims`) start again with the shortest. The windows keep growing,
    /// however, while a class of the namespace still waits for a reserved worker.
    fn restart_windows(&mut self, contender: &Contender<'_>, round: &Round) {
        if let Some(capacity) = round.shared
            && self.exceeds_fair_share(contender.namespace, Allocation::default(), capacity)
            && self.oldest_reservation(contender.namespace).is_empty()
        {
            self.placer
                .account_mut(contender.namespace)
                .over_share_since = None;
        }
    }

    fn contender<'a>(&self, namespace: &'a Namespace, round: &Round) -> Contender<'a> {
        let mut contender = Contender {
            namespace,
            examined_pairs: 0,
            standing: Standing::default(),
            overdue: match round.shared {
                Some(_) => self.oldest_reservation(namespace),
                None => Vec::new(),
            },
            claimed: Allocation::default(),
        };
        self.update_standing(&mut contender, round);
        contender
    }

    fn update_standing(&self, contender: &mut Contender<'_>, round: &Round) {
        let Some(capacity) = round.shared else { return };
        let next = self
            .best_startable(contender.namespace, |class| Some(class.order), |_| true)
            .map(|class| self.placer.classes[class].attempt_allocation());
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
        round: &mut Round,
        out: &mut ApplyOutput,
    ) -> TurnResult {
        if let Some(result) = self.serve_overdue(contender, round, out) {
            return result;
        }

        while contender.examined_pairs < self.ruleset.schedule_pairs as usize {
            let class = match self.next_class(contender.namespace) {
                Ok(class) => class,
                Err(avoided) => {
                    round.avoided.extend(avoided);
                    return TurnResult::Finished;
                }
            };
            if !self.may_lease(class) {
                // It lacks quota, and so lets a free worker pass. It must find that worker later.
                self.set_wait_status(class, WaitStatus::Unsearched);
                continue;
            }

            match self.find_target(class) {
                Ok(mut target) => {
                    // Each grant can change whose turn it is, so a batch is only fair without rivals.
                    if !is_alone || self.placer.waiting.competing[contender.namespace].len() > 1 {
                        target.capacity = 1;
                    }
                    return self.serve(class, target, round, out);
                }
                Err(avoided) => {
                    round.avoided.extend(avoided);
                    contender.examined_pairs += self.set_aside(class, round);
                }
            }
        }
        round.is_cut_short = true;
        TurnResult::Finished
    }

    /// Records that a class has searched all workers in vain. Returns the pairs of class and worker
    /// that this took, which is at least one.
    fn set_aside(&mut self, class: ClassNo, round: &mut Round) -> usize {
        if !self.has_usable_worker(class) {
            return self.park(class);
        }
        self.set_wait_status(class, WaitStatus::Blocked);
        round.newly_blocked.push(class);

        let mut false_matches = 0;
        self.any_free_worker(class, |_| {
            false_matches += 1;
            false
        });
        1 + false_matches
    }

    /// Grants leases to a class that has found room, unless a step ahead of it reserves a worker
    /// first. A worker that has the trial's resident process or its inputs replaces the target's.
    fn serve(
        &mut self,
        class: ClassNo,
        mut target: GrantTarget,
        round: &mut Round,
        out: &mut ApplyOutput,
    ) -> TurnResult {
        if self.placer.classes[class].is_gang() {
            return self.serve_gang(class, target.first, round, out);
        }
        // A process is filled before another one starts.
        if self.join_process(target.first, class, round.entry, out) {
            round.grants += self.grant_weight(target.first);
            return TurnResult::Granted;
        }

        let mut with_inputs = None;
        if target.pass == SearchPass::FreeCpus {
            let with_resident = self.best_by_resident(target.first, class);
            if with_resident.is_none() {
                with_inputs = self.best_by_locality(target.first, class);
            }
            let preferred = with_resident
                .or(with_inputs)
                .or_else(|| self.best_for_waiting(target.first, class));
            if let Some(worker) = preferred {
                target.worker = worker;
                // The preference holds for this trial only.
                target.capacity = 1;
            }
        }

        // A protected class has waited long enough, and yields to nobody.
        let is_protected = self.placer.classes[class].protected_worker().is_some();
        if !is_protected && self.reserve_for_overtaken(class, target.worker) {
            round.grants += 1;
            return TurnResult::KeptRoom;
        }

        if let Some(worker) = with_inputs {
            self.record_inputs(target.first, worker);
        }
        round.grants += self.grant_batch(class, target, round, out);
        TurnResult::Granted
    }

    /// Like `serve`, for a step with `nodes`.
    fn serve_gang(
        &mut self,
        class: ClassNo,
        trial: ReadyTrial,
        round: &mut Round,
        out: &mut ApplyOutput,
    ) -> TurnResult {
        let workers = self.choose_gang_workers(class, trial);
        for &worker in &workers {
            if self.reserve_for_overtaken(class, worker) {
                round.grants += 1;
                return TurnResult::KeptRoom;
            }
        }
        round.grants += self.grant_gang(class, trial, &workers, round.entry, out);
        TurnResult::Granted
    }

    /// Grants one attempt to the class that has reserved workers, or else claims them. None if
    /// neither is possible, in which case the namespace still has its turn.
    fn serve_overdue(
        &mut self,
        contender: &mut Contender<'_>,
        round: &mut Round,
        out: &mut ApplyOutput,
    ) -> Option<TurnResult> {
        let claims = std::mem::take(&mut contender.overdue);
        let class = claims.first()?.class;
        if let Ok(mut target) = self.find_target(class) {
            target.capacity = 1;
            return Some(self.serve(class, target, round, out));
        }

        let capacity = round.shared?;
        if !self.is_justified(&claims, capacity) {
            return None;
        }
        self.add_claims(&claims, capacity);
        let attempt = self.placer.classes[class].attempt_allocation();
        contender.claimed.cpu_millis = attempt.cpu_millis;
        Some(TurnResult::KeptRoom)
    }

    /// Whether its pool or a restore keeps the class from starting, however idle the workers are.
    pub(super) fn is_withheld(&self, class: ClassNo) -> bool {
        self.awaits_other_processes(class) || self.placer.next_turn_in_pool(class).is_some()
    }

    /// Whether processes must end before a trial of the class may run.
    pub(crate) fn awaits_other_processes(&self, class: ClassNo) -> bool {
        !self.placer.has_slot(class)
            || self.held_after_restore(class).is_some()
            || self.kept_by_other_runs(class).is_some()
    }

    /// The time until which the class waits for the exclusive processes of the old cluster.
    pub(crate) fn held_after_restore(&self, class: ClassNo) -> Option<LogTime> {
        let is_exclusive = self.placer.classes[class].guarantees.exclusive;
        if !is_exclusive {
            return None;
        }
        self.lost_processes.unknown_until
    }

    /// Whether the class has a ready trial that lacks nothing but a worker.
    pub(super) fn is_startable(&self, class: ClassNo) -> bool {
        !self.placer.classes[class].waiting.is_empty() && self.may_lease(class)
    }

    /// Grants a lease for the target's trial and, up to the target's capacity, for further trials
    /// of the same run. Returns the sum of their `grant_weight`.
    fn grant_batch(
        &mut self,
        class_no: ClassNo,
        target: GrantTarget,
        round: &Round,
        out: &mut ApplyOutput,
    ) -> u32 {
        let GrantTarget {
            first,
            worker,
            capacity,
            pass,
        } = target;
        let entry = round.entry;
        let kind = match pass {
            SearchPass::FreeCpus => GrantKind::Free,
            SearchPass::Prefetch => GrantKind::Prefetched,
        };
        let allowed = self
            .quota_capacity(class_no, Allocation::default())
            .min(capacity.into());
        self.use_reservation(class_no, worker);

        let class = &mut self.placer.classes[class_no];
        // Runs take turns after each lease, and `capacity` ignores the slots of a pool. So several
        // leases are granted only if no other run waits and the class has no pool.
        let is_uncontended = class.waiting.len() == 1 && class.pool.is_none();
        class.blocked_since = entry.now;
        class.turns_lost = 0;
        // Further trials join the process of the first, if they can share one.
        let count = if is_uncontended && !class.shares_processes() {
            allowed
        } else {
            1
        };

        self.grant(first, class_no, worker, kind, entry, out);
        let mut granted = 1;
        let mut weight = self.grant_weight(first);
        while granted < count
            && round.grants + weight < self.ruleset.grants
            && let Ok(trial) = self.next_trial(class_no, worker)
        {
            self.grant(trial, class_no, worker, kind, entry, out);
            granted += 1;
            weight += self.grant_weight(trial);
        }
        self.requeue_run(first.run_index);
        self.review_changes();
        weight
    }

    /// How much a trial counts towards the limit on grants in one entry. A task whose
    /// placeholders are costly to fill in counts as several.
    pub(super) fn grant_weight(&self, trial: ReadyTrial) -> u32 {
        let run = self.runs.get(trial.run_index);
        1 + run.binding_units(trial.row, &self.ruleset)
    }

    /// Grants one lease.
    pub(super) fn grant(
        &mut self,
        ReadyTrial { run_index, row }: ReadyTrial,
        class: ClassNo,
        worker: WorkerNo,
        kind: GrantKind,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) -> Fence {
        let queue = self.placer.classes[class].queue_in(run_index);
        let fence = self
            .runs
            .get_mut(run_index)
            .lease(queue, row, &mut self.leases);

        let (process, setup) = match kind {
            GrantKind::InProcess(open) => (Some(open.id), Some(open.setup)),
            _ if self.placer.classes[class].has_open_processes() => {
                (Some(fence), self.setup_of(ReadyTrial { run_index, row }))
            }
            _ => (None, None),
        };
        let is_charged = match kind {
            GrantKind::Free => true,
            GrantKind::Prefetched => false,
            // The charged leases must stay at the front of the worker's list.
            GrantKind::InProcess(_) => !self.workers.get(worker).has_prefetched(),
        };
        let lease = LeaseRow {
            run_index,
            node: row,
            class,
            worker,
            is_live: true,
            process,
            setup,
            granted_at: entry.index.0,
            ..LeaseRow::default()
        };
        self.leases.insert(fence, lease);

        self.occupy(fence, is_charged);
        self.placer.take_rate_turn(class, entry.now);
        self.note_grant(class, worker);
        out.effects.push(Effect::Start { worker, fence });
        let mut turn = self.turn(run_index, entry, out);
        turn.report_status(row, NodeStatus::Ready, NodeStatus::Leased);
        fence
    }
}
