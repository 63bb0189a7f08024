//! Recalling unstarted leases from the fullest worker when another one could run them now.

use dagmar_common::ids::{Fence, WorkerNo};

use crate::effect::{ApplyOutput, Effect};
use crate::state::State;

impl State {
    /// Recalls the latest leases that the most loaded worker has prefetched, as many as the
    /// least loaded one could run. Nothing is reserved, and only one batch per worker is in flight.
    /// Reserved workers are no targets: the trials could not go there and would be prefetched
    /// again.
    pub(crate) fn rebalance(&mut self, out: &mut ApplyOutput) {
        let leader_epoch = self.leader_epoch;
        let numbered = || (0..).map(WorkerNo).zip(&self.workers.rows);
        if self.workers.rows.len() < 2 {
            return;
        }
        let overloaded = numbered().filter(|(_, worker)| {
            worker.first_prefetched != 0 && worker.recalled == 0 && worker.is_ready(leader_epoch)
        });
        let Some((from, _)) =
            overloaded.max_by_key(|(no, row)| (row.leases - row.charged, std::cmp::Reverse(*no)))
        else {
            return;
        };
        let idle = numbered().filter(|(no, row)| {
            let is_free = row.reserved_for.is_none();
            *no != from
                && is_free
                && row.first_prefetched == 0
                && row.is_schedulable(leader_epoch)
                && row.free_cpu_millis() > 0
                && !self.has_isolated(row)
        });
        let Some((to, row)) =
            idle.max_by_key(|(no, row)| (row.free_cpu_millis(), std::cmp::Reverse(*no)))
        else {
            return;
        };
        let (mut capacity, now) = (row.free_cpu_millis(), self.log_time());
        let mut fence = Fence(self.workers.get(from).last_lease);
        while let Some(lease) = self.leases.get(fence).filter(|lease| !lease.is_charged) {
            let cpu_millis = self.scheduler.cpu_millis(lease.class);
            let (class, idle) =
                (&self.scheduler.classes[lease.class as usize], self.workers.get(to));
            let fits = class.fits(idle) && class.fits_lifetime(idle, now);
            if u64::from(cpu_millis) > capacity || !fits {
                break;
            }
            let avoided_until =
                self.avoided_until(self.runs.get(lease.slot), lease.node, lease.class, to);
            if let Some(until) = avoided_until.filter(|until| now < *until) {
                // The trial would only be prefetched again.
                self.scheduler.recheck(until);
                break;
            }
            let Some(lease) = self.leases.get_mut(fence) else { break };
            capacity -= u64::from(cpu_millis);
            lease.is_recalled = true;
            let previous = lease.previous;
            self.workers.get_mut(from).recalled += 1;
            out.effects.push(Effect::Recall { worker: from, fence });
            fence = Fence(previous);
        }
    }
}
