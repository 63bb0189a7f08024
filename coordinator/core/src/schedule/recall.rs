//! Recalling unstarted leases from the fullest worker when another one could run them now.

use dagmar_common::ids::{Fence, WorkerNo};

use crate::effect::{Applied, Effect};
use crate::state::State;

impl State {
    /// Recalls the latest leases that the most loaded worker was granted ahead, as many as the
    /// least loaded one could run. Nothing is reserved, and only one batch per worker is in flight.
    /// Reserved workers are no targets: the trials could not go there and would be granted ahead
    /// again.
    pub(crate) fn recall(&mut self, out: &mut Applied) {
        let leader_epoch = self.leader_epoch;
        let numbered = || (0..).map(WorkerNo).zip(&self.workers.rows);
        if self.workers.rows.len() < 2 {
            return;
        }
        let full = numbered().filter(|(_, worker)| {
            worker.ahead != 0 && worker.recalled == 0 && worker.is_ready(leader_epoch)
        });
        let Some((from, _)) =
            full.max_by_key(|(no, row)| (row.leases - row.charged, std::cmp::Reverse(*no)))
        else {
            return;
        };
        let idle = numbered().filter(|(no, row)| {
            let is_free = row.reserved_for.is_none();
            *no != from
                && is_free
                && row.ahead == 0
                && row.is_schedulable(leader_epoch)
                && row.free() > 0
                && !self.has_isolated(row)
        });
        let Some((to, row)) = idle.max_by_key(|(no, row)| (row.free(), std::cmp::Reverse(*no)))
        else {
            return;
        };
        let (mut capacity, now) = (row.free(), self.log_time());
        let mut fence = Fence(self.workers.get(from).last);
        while let Some(lease) = self.leases.get(fence).filter(|lease| !lease.is_charged) {
            let need = self.schedule.need(lease.class);
            let (class, idle) =
                (&self.schedule.classes[lease.class as usize], self.workers.get(to));
            let fits = class.fits(idle) && class.has_time(idle, now);
            if u64::from(need) > capacity || !fits {
                break;
            }
            let avoids = self.avoids(self.runs.get(lease.slot), lease.node, lease.class, to);
            if let Some(until) = avoids.filter(|until| now < *until) {
                // The trial would only be granted ahead again.
                self.schedule.recheck(until);
                break;
            }
            let Some(lease) = self.leases.get_mut(fence) else { break };
            capacity -= u64::from(need);
            lease.is_recalled = true;
            let previous = lease.previous;
            self.workers.get_mut(from).recalled += 1;
            out.effects.push(Effect::Recall { worker: from, fence });
            fence = Fence(previous);
        }
    }
}
