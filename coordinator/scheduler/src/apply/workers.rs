//! The lifecycle of a worker: hello, ready, suspended, drained, removed.
//!
//! A worker keeps its id across restarts, but gets a new `incarnation`. Each connection begins with
//! a `WorkerHello`, which opens a session. Only a ready worker is granted leases; a suspended one
//! keeps those that it has until it reconnects or is declared lost.

use dagmar_interpreter::rules::lease_expiry::{LeaseExpiry, LeaseLoss};
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{ClusterId, Fence, Incarnation, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{HeldFence, LeaseState};

use super::worker_loss::LeaseSnapshot;
use crate::command::WorkerHello;
use crate::state::SchedulerState;
use crate::state::worker::{LeaderEpoch, Readiness, WorkerRow};

/// What a new incarnation of a worker knows of the trials of the previous one.
struct WorkerRestart<'a> {
    held: &'a [HeldFence],
    is_in_process: bool,
    has_intact_records: bool,
}

impl SchedulerState {
    /// Starts a new leader epoch. A worker counts as ready only in the epoch in which it became
    /// ready, so this suspends every worker.
    ///
    /// Also repeats the `Archive` and `Decide` effects, which the previous leader may not have
    /// performed. Lost messages to workers are made up for by their hellos.
    pub fn on_leader_up(
        &mut self,
        entry: EntryContext,
        ruleset: Ruleset,
        out: &mut ApplyOutput,
    ) -> Reply {
        self.ruleset = ruleset;
        // The new rules may keep uploads for a shorter time.
        self.staging.mark_all_changed();

        let previous = self.leader_epoch;
        for number in self.workers.all_numbers() {
            // The new epoch changes every worker, and `get_mut` tells the indexes so.
            self.workers.get_mut(number).on_epoch_ended(previous);
        }

        self.leader_epoch = LeaderEpoch {
            number: previous.number + 1,
            since: entry.now,
        };
        self.resume_waits(entry, out);

        for (_, run) in self.runs.unarchived() {
            if !run.is_live() {
                out.effects.push(Effect::Archive { run: run.number });
            }
        }
        for (_, run) in self.runs.unarchived() {
            for &node in &run.deciding {
                out.effects.push(Effect::Decide {
                    run: run.number,
                    node,
                });
            }
        }
        self.request_references(out);
        Reply::Done
    }

    /// Registers an incarnation. A newer one ends the leases that it does not list.
    pub fn on_hello(
        &mut self,
        entry: EntryContext,
        mut hello: WorkerHello,
        out: &mut ApplyOutput,
    ) -> Reply {
        if hello.enforces_pools {
            self.placer.make_pools_external();
        }
        let worker = match self.worker_no(hello.worker) {
            Some(worker) => worker,
            None => self.add_worker(entry, &hello),
        };
        if self.workers.is_removed(worker) {
            return Reply::Dropped;
        }
        let row = self.workers.get_mut(worker);
        if hello.incarnation.is_superseded_by(row.incarnation) {
            return Reply::Dropped;
        }

        let is_newer = hello.incarnation.number > row.incarnation.number;
        let has_intact_records = hello.incarnation.has_records_of(row.incarnation);
        let previous = row.cpu_millis;
        row.on_hello(&mut hello, entry.now, &self.ruleset);
        self.workers.capacity += u64::from(hello.cpu_millis);
        self.workers.capacity -= u64::from(previous);
        // No grants until the leader has reconciled the worker's trials and proposes `WorkerReady`.
        self.suspend(worker, entry);

        if is_newer {
            let restart = WorkerRestart {
                held: &hello.held,
                is_in_process: hello.local_session.is_some(),
                has_intact_records,
            };
            self.expire_after_restart(entry, worker, &restart, out);
            self.forget_failures(hello.worker);
            out.effects.push(Effect::Stale { worker });
        }

        if let Some(session) = hello.local_session {
            self.make_worker_ready(worker, session);
        }
        Reply::Done
    }

    /// Ends the leases of the previous incarnation that the new one does not continue.
    fn expire_after_restart(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        restart: &WorkerRestart<'_>,
        out: &mut ApplyOutput,
    ) {
        let held: SortedMap<Fence, LeaseState> = restart
            .held
            .iter()
            .map(|held| (held.fence, held.state))
            .collect();
        for LeaseSnapshot { fence, is_charged } in self.snapshot_leases(worker) {
            let loss = match held.get(&fence) {
                // The outcome follows on the stream.
                Some(LeaseState::Finished) if restart.is_in_process => continue,
                held if restart.is_in_process => in_process_loss(held.copied(), is_charged),
                // The new incarnation has taken the trial over.
                Some(_) => continue,
                // The worker would list the trial if it had started.
                None if restart.has_intact_records => LeaseLoss {
                    started: false,
                    is_crash: false,
                    may_run_for: None,
                },
                // The worker has lost its records, so assume the worst: the process may still run.
                None => {
                    let lost_after = self.lost_after(worker, fence);
                    LeaseLoss {
                        started: is_charged,
                        is_crash: true,
                        may_run_for: Some(lost_after),
                    }
                }
            };
            self.expire_lease(entry, fence, LeaseExpiry::Lost(loss), out);
        }
    }

    fn add_worker(&mut self, entry: EntryContext, hello: &WorkerHello) -> WorkerNo {
        self.workers.add(WorkerRow {
            id: hello.worker,
            incarnation: hello.incarnation,
            name: hello.name.as_str().into(),
            lost_after: self.ruleset.lost_after,
            readiness: Readiness::Suspended { since: entry.now },
            ..WorkerRow::default()
        })
    }

    /// Marks the worker as ready. Expired leases that it still holds are reacquired or killed.
    pub fn on_worker_ready(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        incarnation: Incarnation,
        session: Session,
        reacquire: &[Fence],
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.workers.present_number(worker) else {
            return Reply::Dropped;
        };
        let row = self.workers.get(worker);
        let is_obsolete = session < row.session;
        if is_obsolete || row.incarnation != incarnation {
            return Reply::Dropped;
        }

        for fence in reacquire.iter().copied() {
            if !self.reacquire_lease(entry, worker, fence, out) {
                out.effects.push(Effect::Kill { worker, fence });
            }
        }
        self.make_worker_ready(worker, session);
        Reply::Done
    }

    fn make_worker_ready(&mut self, worker: WorkerNo, session: Session) {
        let row = self.workers.get_mut(worker);
        row.make_ready(session, self.leader_epoch);
        row.charge_prefetched(&mut self.leases, &self.placer.classes);
        self.placer.candidates.insert(worker);
    }

    pub fn on_worker_suspended(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        session: Session,
    ) -> Reply {
        let Some(worker) = self.workers.present_number(worker) else {
            return Reply::Dropped;
        };
        let row = self.workers.get(worker);
        // The worker may have reconnected since this was proposed.
        if row.session != session || !row.is_ready(self.leader_epoch) {
            return Reply::Dropped;
        }
        self.suspend(worker, entry);
        Reply::Done
    }

    /// The worker keeps its leases and gets no new ones.
    pub(super) fn suspend(&mut self, worker: WorkerNo, entry: EntryContext) {
        self.workers
            .get_mut(worker)
            .suspend(entry.now, self.leader_epoch);
        self.unreserve_worker(worker);
    }

    /// Recalls the worker's leases that have not started; running trials finish.
    pub fn on_drain(&mut self, worker: WorkerId, enabled: bool, out: &mut ApplyOutput) -> Reply {
        let Some(worker) = self.worker_no(worker) else {
            return Reply::Dropped;
        };
        if self.workers.is_removed(worker) {
            return Reply::Done;
        }
        self.workers.get_mut(worker).is_draining = enabled;
        self.placer.candidates.insert(worker);
        if enabled {
            self.unreserve_worker(worker);
            for LeaseSnapshot { fence, .. } in self.snapshot_leases(worker) {
                self.recall_lease(fence, out);
            }
        }
        Reply::Done
    }

    pub(crate) fn recall_lease(&mut self, fence: Fence, out: &mut ApplyOutput) {
        let Some(lease) = self.leases.get(fence) else {
            return;
        };
        let worker = lease.worker;
        if !lease.is_recalled {
            self.workers.get_mut(worker).recalled += 1;
        }
        self.leases.recall(fence);
        out.effects.push(Effect::Recall { worker, fence });
    }

    /// Ends the worker's leases at once. Nothing is known of their processes, so exclusive trials
    /// wait for `lost_after` before they run again.
    pub fn on_remove_worker(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let Some(worker) = self.worker_no(worker) else {
            return Reply::Dropped;
        };
        if !self.workers.is_removed(worker) {
            self.remove_worker(entry, worker, units, out);
        }
        Reply::Done
    }

    fn remove_worker(
        &mut self,
        entry: EntryContext,
        worker: WorkerNo,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) {
        *units += self.workers.get(worker).leases;
        self.unreserve_worker(worker);
        for LeaseSnapshot { fence, is_charged } in self.snapshot_leases(worker) {
            let may_run_for = Some(self.lost_after(worker, fence));
            let loss = LeaseLoss {
                started: is_charged,
                is_crash: false,
                may_run_for,
            };
            self.expire_lease(entry, fence, LeaseExpiry::Lost(loss), out);
        }

        self.workers.remove(worker);
        out.effects.push(Effect::Stale { worker });
    }

    /// Removes every worker of the old cluster. That cluster may still be running, so its workers
    /// must join this one under a new id.
    pub fn on_restored(
        &mut self,
        entry: EntryContext,
        cluster: ClusterId,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        if self.cluster == cluster {
            return Reply::Done;
        }
        self.cluster = cluster;
        for worker in self.workers.all_numbers() {
            self.remove_worker(entry, worker, units, out);
        }
        // The old cluster may have started exclusive processes and granted fences after the backup.
        // Wait for those processes to stop, and continue above those fences.
        self.lost_processes
            .on_restored(entry.now + self.ruleset.lost_after_min);
        self.leases.advance_epoch();
        Reply::Done
    }
}

/// The loss of a lease of the in-process worker. The previous process died and its trials were
/// killed before this one started, so there is nothing to wait for.
fn in_process_loss(held: Option<LeaseState>, was_charged: bool) -> LeaseLoss {
    let (started, is_crash) = match held {
        Some(LeaseState::Running) => (true, true),
        // The trial may have been running at the crash, but only if it had CPUs.
        Some(LeaseState::Queued) => (true, was_charged),
        // A user ended that process, or the host restarted: no trial's fault.
        Some(LeaseState::Gone) => (true, false),
        Some(LeaseState::Finished) | None => (false, false),
    };
    LeaseLoss {
        started,
        is_crash,
        may_run_for: None,
    }
}
