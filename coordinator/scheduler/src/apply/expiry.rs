//! Drops abandoned uploads at the start of each log entry.
//!
//! An entry must not visit every namespace. So it looks only at those whose uploads have changed
//! since the last entry, and at those in which something is due to expire.

use crate::state::SchedulerState;

impl SchedulerState {
    pub(super) fn forget_expired(&mut self) {
        let mut namespaces = self.staging.take_changed();
        while let Some(namespace) = self.next_expiry.pop_due(self.time) {
            namespaces.insert(namespace);
        }
        for namespace in namespaces {
            let next_expiry = self
                .staging
                .get_untracked(&namespace)
                .and_then(|staging| staging.expire(self.time, self.ruleset.staged_ttl));
            match next_expiry {
                Some(time) => self.next_expiry.set(namespace, time),
                None => self.next_expiry.remove(&namespace),
            }
        }
        self.lost_processes.expire(self.time);
    }
}
