//! Drops expired deduplication records of requests, and abandoned uploads. `apply` does this at the
//! start of each log entry.
//!
//! An entry must not visit every namespace. So it looks only at those whose requests or uploads
//! have changed since the last entry, and at those in which something is due to expire.

use dagmar_common::namespace::Namespace;

use crate::state::State;

impl State {
    pub(super) fn forget_expired(&mut self) {
        let mut namespaces = self.requests.take_changed();
        namespaces.extend(self.staging.take_changed());
        while let Some(namespace) = self.next_expiry.pop_due(self.time) {
            namespaces.insert(namespace);
        }
        for namespace in namespaces {
            self.forget_expired_in(namespace);
        }
        self.lost_processes.expire(self.time);
    }

    /// Drops what has expired in one namespace, and schedules the next visit.
    fn forget_expired_in(&mut self, namespace: Namespace) {
        let rules = &self.ruleset;
        let next_request = self
            .requests
            .get_untracked(&namespace)
            .and_then(|requests| {
                requests.expire(
                    self.time,
                    rules.request_dedup_ttl,
                    rules.request_dedup_count,
                )
            });
        let next_payload = self
            .staging
            .get_untracked(&namespace)
            .and_then(|staging| staging.expire(self.time, rules.staged_ttl));

        match next_request.into_iter().chain(next_payload).min() {
            Some(time) => self.next_expiry.set(namespace, time),
            None => self.next_expiry.remove(&namespace),
        }
    }
}
