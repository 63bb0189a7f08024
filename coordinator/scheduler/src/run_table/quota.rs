//! The runs that count towards the quota of each namespace, and those that wait for it.
//!
//! This is only an index of `RunRow::quota_status`. `apply::admission` decides when a queued run
//! starts.

use dagmar_interpreter::state::run::RunQuotaStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;

use super::RunTable;

/// The runs of one namespace by their [`RunQuotaStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaRuns {
    pub(crate) counted: SortedSet<RunNo>,
    pub(crate) queued: SortedSet<RunNo>,
}

/// A namespace without counted or queued runs has no entry.
pub(crate) type RunQuotas = SortedMap<Namespace, QuotaRuns>;

impl RunTable {
    pub fn set_quota_status(&mut self, run_index: u32, status: RunQuotaStatus) {
        let run = self.get_mut(run_index);
        run.set_quota_status(status);
        let namespace = run.namespace.clone();
        let number = run.number;
        update_index(&mut self.quotas, &namespace, number, status);
        self.changed_quotas.insert(namespace);
    }

    /// Derives the index from the rows.
    pub fn count_quotas(&self) -> RunQuotas {
        let mut quotas = RunQuotas::new();
        for (_, run) in self.unarchived() {
            update_index(&mut quotas, &run.namespace, run.number, run.quota_status);
        }
        quotas
    }
}

fn update_index(quotas: &mut RunQuotas, namespace: &Namespace, run: RunNo, status: RunQuotaStatus) {
    let QuotaRuns { counted, queued } = quotas.entry(namespace.clone()).or_default();
    counted.remove(&run);
    queued.remove(&run);
    if status == RunQuotaStatus::Counted {
        counted.insert(run);
    } else if status == RunQuotaStatus::Queued {
        queued.insert(run);
    }
    if counted.is_empty() && queued.is_empty() {
        quotas.remove(namespace);
    }
}
