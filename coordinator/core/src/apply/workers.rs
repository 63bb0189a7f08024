//! The lifecycle of a worker: hello, ready, suspended, lost, drained, removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::LIFETIME;
use dagmar_common::ids::{ClusterId, Fence, Incarnation, Session, WorkerId, WorkerNo};
use dagmar_common::lease::HeldAs;
use dagmar_common::time::{Span, WallTime};

use crate::command::WorkerHello;
use crate::effect::{Applied, Effect, Reply};
use crate::rules::EntryContext;
use crate::rules::end::{Lapse, Loss};
use crate::ruleset::Ruleset;
use crate::state::State;
use crate::state::worker::{LeaderEpoch, Readiness, WorkerRow};

impl State {
    /// Suspends every worker until it is ready under this leader, and re-emits the effects that
    /// hellos do not restore.
    pub(super) fn on_leader_up(
        &mut self,
        entry: EntryContext,
        ruleset: Ruleset,
        out: &mut Applied,
    ) -> Reply {
        self.ruleset = ruleset;
        let before = self.leader_epoch;
        for worker in &mut self.workers.rows {
            // The worker was already suspended by the previous `LeaderUp`: its absence began then.
            if worker.readiness == Readiness::Ready && worker.leader_epoch != before.number {
                worker.readiness = Readiness::Suspended { since: before.since };
            }
        }
        self.leader_epoch = LeaderEpoch { number: before.number + 1, since: entry.now };
        let ended = self.runs.live().filter(|(_, run)| !run.is_live());
        out.effects.extend(ended.map(|(_, run)| Effect::Archive { run: run.number }));
        let open = self.runs.live().flat_map(|(_, run)| {
            run.deciding.iter().map(|node| Effect::Decide { run: run.number, node: *node })
        });
        out.effects.extend(open);
        Reply::Done
    }

    /// Registers an incarnation. A newer one ends the leases that it does not list.
    pub(super) fn hello(
        &mut self,
        entry: EntryContext,
        hello: WorkerHello,
        out: &mut Applied,
    ) -> Reply {
        let worker = match self.worker_no(hello.worker) {
            Some(worker) => worker,
            None => self.new_worker(entry, &hello),
        };
        let row = self.workers.get_mut(worker);
        if row.readiness == Readiness::Removed {
            return Reply::Dropped;
        }
        if hello.incarnation.number < row.incarnation.number
            || (hello.incarnation.number == row.incarnation.number
                && hello.incarnation.nonce != row.incarnation.nonce)
        {
            return Reply::Dropped;
        }
        let is_newer = hello.incarnation.number > row.incarnation.number;
        let remembers = hello.incarnation.remembers(row.incarnation);
        row.incarnation = hello.incarnation;
        row.name = hello.name.into();
        row.labels = hello.labels.into();
        row.program = hello.program.into();
        row.protocol = hello.protocol;
        let before = row.leaves_at().filter(|_| !is_newer);
        let mut resources = hello.resources;
        for (_, time) in resources.iter_mut().filter(|(name, _)| name == LIFETIME) {
            // A reconnecting worker repeats the lifetime that it had left at its start.
            *time = before.map_or(entry.now + Span(*time), |before| before).0;
        }
        row.resources = resources.into();
        row.lost_after = self.ruleset.lost_after_for(hello.lost_after);
        row.unhealthy = hello.unhealthy.map(Arc::from);
        let before = std::mem::replace(&mut row.cpu_millis, hello.cpu_millis);
        self.workers.capacity += u64::from(hello.cpu_millis);
        self.workers.capacity -= u64::from(before);
        self.suspend(worker, entry);
        if is_newer {
            let held: BTreeMap<Fence, HeldAs> =
                hello.held.iter().map(|held| (held.fence, held.state)).collect();
            for (fence, is_charged) in self.held_by(worker) {
                let loss = match (hello.born_ready, held.get(&fence)) {
                    // The outcome follows on the stream.
                    (Some(_), Some(HeldAs::Finished)) => continue,
                    (Some(_), held) => in_process_loss(held.copied(), is_charged),
                    (None, Some(_)) => continue,
                    // The worker would list the trial if it had started.
                    (None, None) if remembers => {
                        Loss { started: false, counts: false, may_run_for: None }
                    }
                    (None, None) => {
                        let lost_after = self.lost_after(worker, fence);
                        Loss { started: is_charged, counts: true, may_run_for: Some(lost_after) }
                    }
                };
                self.lapse(entry, fence, Lapse::Lost(loss), out);
            }
            out.effects.push(Effect::Stale { worker });
        }
        if let Some(session) = hello.born_ready {
            self.make_worker_ready(worker, session);
        }
        Reply::Done
    }

    fn new_worker(&mut self, entry: EntryContext, hello: &WorkerHello) -> WorkerNo {
        let worker = WorkerNo(self.workers.rows.len() as u32);
        self.workers.numbers.insert(hello.worker, worker);
        self.workers.rows.push(WorkerRow {
            id: hello.worker,
            incarnation: hello.incarnation,
            name: hello.name.as_str().into(),
            cpu_millis: 0,
            labels: [].into(),
            lost_after: self.ruleset.lost_after,
            session: Session::default(),
            readiness: Readiness::Suspended { since: entry.now },
            leader_epoch: 0,
            used: 0,
            leases: 0,
            charged: 0,
            recalled: 0,
            first: 0,
            last: 0,
            ahead: 0,
            reserved_for: None,
            drains: false,
            unhealthy: None,
            program: Arc::default(),
            protocol: 0,
            resources: Arc::default(),
            taken: BTreeMap::new(),
        });
        worker
    }

    /// Marks the worker as ready. Lapsed leases that it still holds are regained or killed.
    pub(super) fn worker_ready(
        &mut self,
        entry: EntryContext,
        (worker, incarnation): (WorkerId, Incarnation),
        session: Session,
        regains: &[Fence],
        out: &mut Applied,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        let row = self.workers.get(worker);
        let is_over = row.readiness == Readiness::Removed || session < row.session;
        if is_over || row.incarnation != incarnation {
            return Reply::Dropped;
        }
        for fence in regains.iter().copied() {
            if !self.regain(entry, worker, fence, out) {
                out.effects.push(Effect::Kill { worker, fence });
            }
        }
        self.make_worker_ready(worker, session);
        Reply::Done
    }

    /// Gives a lapsed lease back to its worker, with CPUs if any are free. A worker's leases are
    /// linked in the order of their fences, so the fence must be above all that it has.
    fn regain(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        fence: Fence,
        out: &mut Applied,
    ) -> bool {
        if self.leases.live(fence).is_some_and(|lease| lease.worker == worker) {
            return true;
        }
        let row = self.workers.get(worker);
        let has_capacity = row.leases < self.ruleset.worker_leases && row.last < fence.0;
        let class =
            self.leases.get(fence).map(|lease| &self.schedule.classes[lease.class as usize]);
        // A trial with a mutex is not given back: another one may hold the mutex by now.
        let may_share =
            class.is_some_and(|class| class.mutex == 0 && self.is_compatible(row, class));
        let has_cpus = row.ahead == 0 && class.is_some_and(|class| class.free_slots(row) > 0);
        // A queued lease can wait only for CPUs, not for other resources.
        let may_wait = class.is_some_and(|class| class.placement.amounts.is_empty());
        if !has_capacity
            || !may_share
            || !(has_cpus || may_wait)
            || !self.waits_under(worker, fence)
        {
            return false;
        }
        let Some(lease) = self.leases.get_mut(fence) else { return false };
        (lease.is_live, lease.is_recalled) = (true, false);
        let (slot, node, class) = (lease.slot, lease.node, lease.class);
        let class = &self.schedule.classes[class as usize];
        self.workers.get_mut(worker).link(&mut self.leases, fence, class, has_cpus);
        self.workers.leases += 1;
        self.turn(slot, entry, out).regained(node);
        true
    }

    fn make_worker_ready(&mut self, worker: WorkerNo, session: Session) {
        let row = self.workers.get_mut(worker);
        row.session = session;
        row.readiness = Readiness::Ready;
        row.leader_epoch = self.leader_epoch.number;
        row.charge_queued(&mut self.leases, &self.schedule.classes);
        self.schedule.candidates.insert(worker);
    }

    pub(super) fn worker_suspended(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        session: Session,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        let row = self.workers.get(worker);
        if row.session != session || !row.is_ready(self.leader_epoch) {
            return Reply::Dropped;
        }
        self.suspend(worker, entry);
        Reply::Done
    }

    /// The worker keeps its leases and gets no new ones.
    fn suspend(&mut self, worker: WorkerNo, entry: EntryContext) {
        let leader_epoch = self.leader_epoch;
        let row = self.workers.get_mut(worker);
        let since = row.away_since(leader_epoch).unwrap_or(entry.now);
        row.readiness = Readiness::Suspended { since };
        if let Some(class) = row.reserved_for.take() {
            self.schedule.classes[class as usize].reserved = None;
        }
    }

    /// Ends the leases whose worker has been disconnected for their `lost_after` of log time; with
    /// the last one the worker is lost. Dropped if it is too early or the entry lacks the units for
    /// all leases: the leader retries, and the command comes first in a later entry.
    pub(super) fn worker_lost(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        (started, unsent): (&[Fence], &[Fence]),
        units: &mut u32,
        out: &mut Applied,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        let row = self.workers.get(worker);
        let Some(since) = row.away_since(self.leader_epoch) else { return Reply::Dropped };
        let is_over = |lost_after: Span| since + lost_after <= entry.now;
        let mut due = self.held_by(worker);
        due.retain(|(fence, _)| is_over(self.lost_after(worker, *fence)));
        let (count, is_exhaustive) = (due.len() as u32, due.len() as u32 == row.leases);
        let has_capacity = *units <= 1 || *units + count <= self.ruleset.entry_units;
        let is_early = due.is_empty() && !is_over(row.lost_after);
        if is_early || !has_capacity {
            return Reply::Dropped;
        }
        *units += count;
        self.suspend(worker, entry);
        if is_exhaustive {
            self.workers.get_mut(worker).readiness = Readiness::Lost;
        }
        let (started, unsent): (BTreeSet<_>, BTreeSet<_>) =
            (started.iter().collect(), unsent.iter().collect());
        for (fence, is_charged) in due {
            // A trial not known to have started is not blamed for the loss of its worker.
            let (started, unsent) = (started.contains(&fence), unsent.contains(&fence));
            let counts = started && !unsent;
            let unknown = is_charged && !unsent;
            let started = counts || unknown;
            // After `lost_after` every exclusive process has stopped by itself.
            let loss = Loss { started, counts, may_run_for: None };
            self.lapse(entry, fence, Lapse::Lost(loss), out);
        }
        Reply::Done
    }

    /// Lists the worker's leases, and whether each occupies CPUs. Without better knowledge, a lease
    /// with CPUs counts as started and one granted ahead does not. Collected first, because ending
    /// one lease gives its CPUs to the next.
    pub(super) fn held_by(&self, worker: WorkerNo) -> Vec<(Fence, bool)> {
        let is_charged = |fence| self.leases.live(fence).is_some_and(|lease| lease.is_charged);
        self.leases_of(worker).map(|fence| (fence, is_charged(fence))).collect()
    }
}

/// The loss of a lease of the in-process worker. The previous process died and its trials were
/// killed before this one started, so there is nothing to wait for.
fn in_process_loss(held: Option<HeldAs>, had_cpus: bool) -> Loss {
    let (started, counts) = match held {
        Some(HeldAs::Running) => (true, true),
        Some(HeldAs::Queued) => (true, had_cpus),
        // A user ended that process, or the host restarted: no trial's fault.
        Some(HeldAs::Gone) => (true, false),
        Some(HeldAs::Finished) | None => (false, false),
    };
    Loss { started, counts, may_run_for: None }
}

impl State {
    /// Recalls the worker's leases that have not started; running trials finish.
    pub(super) fn drain(&mut self, worker: WorkerId, is_on: bool, out: &mut Applied) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        self.workers.get_mut(worker).drains = is_on;
        self.schedule.candidates.insert(worker);
        if is_on {
            self.unreserve_worker(worker);
            for (fence, _) in self.held_by(worker) {
                self.recall_one(fence, out);
            }
        }
        Reply::Done
    }

    fn recall_one(&mut self, fence: Fence, out: &mut Applied) {
        let Some(lease) = self.leases.get_mut(fence) else { return };
        let worker = lease.worker;
        if !std::mem::replace(&mut lease.is_recalled, true) {
            self.workers.get_mut(worker).recalled += 1;
        }
        out.effects.push(Effect::Recall { worker, fence });
    }

    /// Ends the worker's leases at once. Nothing is known of their processes, so exclusive trials
    /// wait for `lost_after` before they run again.
    pub(super) fn remove_worker(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        units: &mut u32,
        out: &mut Applied,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        if self.workers.get(worker).readiness != Readiness::Removed {
            self.remove(entry, worker, units, out);
        }
        Reply::Done
    }

    fn remove(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        units: &mut u32,
        out: &mut Applied,
    ) {
        *units += self.workers.get(worker).leases;
        self.unreserve_worker(worker);
        for (fence, started) in self.held_by(worker) {
            let may_run_for = Some(self.lost_after(worker, fence));
            let loss = Loss { started, counts: false, may_run_for };
            self.lapse(entry, fence, Lapse::Lost(loss), out);
        }
        let row = self.workers.get_mut(worker);
        row.readiness = Readiness::Removed;
        self.workers.capacity -= u64::from(std::mem::take(&mut row.cpu_millis));
        out.effects.push(Effect::Stale { worker });
    }

    /// Revocations are kept forever: there are few, and certificates can be long-lived.
    pub(super) fn expel(&mut self, member: &str, until: WallTime) -> Reply {
        let latest = self.revocations.entry(member.into()).or_default();
        *latest = until.max(*latest);
        Reply::Done
    }

    /// Removes every worker of the old cluster. That cluster may still be running, so its workers
    /// must join this one under a new id.
    pub(super) fn restored(
        &mut self,
        entry: EntryContext,
        cluster: ClusterId,
        units: &mut u32,
        out: &mut Applied,
    ) -> Reply {
        if self.cluster == cluster {
            return Reply::Done;
        }
        self.cluster = cluster;
        for worker in (0..self.workers.rows.len() as u32).map(WorkerNo) {
            if self.workers.get(worker).readiness != Readiness::Removed {
                self.remove(entry, worker, units, out);
            }
        }
        self.leases.begin_epoch();
        Reply::Done
    }
}
