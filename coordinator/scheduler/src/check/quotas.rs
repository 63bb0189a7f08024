//! The invariants of quotas and fair share.
//!
//! The scheduler keeps an `Account` of the resources that each namespace has leased. These checks
//! recompute the accounts from the leases, and the index of run quotas from the runs.

use dagmar_interpreter::state::run::RunQuotaStatus;
use dagmar_state_types::holds;
use dagmar_types::collections::{SortedMap, SortedSet};

use crate::placement::quota::Allocation;
use crate::state::SchedulerState;

impl SchedulerState {
    pub(super) fn check_accounts(&self) -> Result<(), String> {
        let mut held: SortedMap<_, (Allocation, u64)> = SortedMap::new();
        let mut processes = SortedSet::new();
        for (fence, lease) in self.leases.iter().filter(|(_, lease)| lease.is_live) {
            let class = &self.placer.classes[lease.class];
            let namespace = &self.runs.get(lease.run_index).namespace;
            holds!(
                class.namespace == *namespace,
                "fence {fence} counts for another namespace"
            );
            let (used, leases) = held.entry(namespace).or_default();
            let is_first_in_process = processes.insert(lease.process.unwrap_or(fence));
            if lease.is_waiting {
                *used = used.plus(class.allocation().without_cpus());
            } else if is_first_in_process {
                *used = used.plus(class.allocation());
            }
            *leases += 1;

            // Quotas and workers may have changed since older leases were granted.
            if lease.granted_at == self.last_applied.0 {
                let is_served = self
                    .workers
                    .get(lease.worker)
                    .namespaces
                    .contains(namespace);
                holds!(
                    is_served,
                    "fence {fence} is on a worker of other namespaces"
                );
                let exceeded = self
                    .quotas_of(lease.class)
                    .find(|quota| quota.used > quota.limit);
                holds!(
                    exceeded.is_none() || !is_first_in_process,
                    "fence {fence} exceeds {exceeded:?}"
                );
            }
        }

        for (namespace, account) in &self.placer.accounts {
            let counted = held.remove(namespace).unwrap_or_default();
            holds!(
                (account.used, account.leases) == counted,
                "{namespace} holds {counted:?}"
            );
        }

        holds!(held.is_empty(), "leases are in no account: {held:?}");
        self.check_first_claim()
    }

    /// A claim keeps capacity of a worker idle for a waiting trial. It is reconsidered only when a
    /// lease ends or the scheduler runs again, so one of these must be ahead.
    fn check_first_claim(&self) -> Result<(), String> {
        if let Some(claim) = self.placer.claims.first() {
            let is_pending = self.placer.is_unfinished || self.placer.recheck_at.is_some();
            let is_busy = self.workers.get(claim.worker).leases > 0;
            holds!(is_busy || is_pending, "{claim:?} keeps a whole worker idle");
        }
        Ok(())
    }

    pub(super) fn check_run_quotas(&self) -> Result<(), String> {
        holds!(
            self.runs.quotas == self.runs.count_quotas(),
            "the index of run quotas is wrong"
        );
        for (_, run) in self.runs.unarchived() {
            let is_consistent = match run.quota_status {
                RunQuotaStatus::Uncounted => true,
                RunQuotaStatus::Queued => run.is_live() && run.awaits_admission,
                RunQuotaStatus::Counted => run.is_live() && !run.awaits_admission,
            };
            holds!(
                is_consistent,
                "run {} is {:?}",
                run.number,
                run.quota_status
            );
        }
        Ok(())
    }
}
