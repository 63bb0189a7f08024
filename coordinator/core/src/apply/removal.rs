//! Draining and removing workers, including those left over after a restore.

use dagmar_common::ids::{ClusterId, Fence, WorkerId, WorkerNo};
use dagmar_common::time::WallTime;

use crate::effect::{Applied, Effect, Reply};
use crate::rules::EntryContext;
use crate::rules::end::{Lapse, Loss};
use crate::state::State;
use crate::state::worker::Readiness;

impl State {
    /// Recalls the worker's leases that have not started; running trials finish.
    pub(super) fn drain(&mut self, worker: WorkerId, is_on: bool, out: &mut Applied) -> Reply {
        let Some(worker) = self.worker_no(worker) else { return Reply::Dropped };
        self.workers.get_mut(worker).drains = is_on;
        self.schedule.fresh.insert(worker);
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
