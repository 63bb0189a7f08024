//! Limits the number of live runs in a namespace. Further runs are queued, and are *admitted*, that
//! is, allowed to start, in the order of their submission.
//!
//! A run of a deployed pipeline must first pass that pipeline's `max_runs` (see `admission`). A
//! `slot` is the index of a run in the run table.

use dagmar_common::ids::RunNo;
use dagmar_common::namespace::Namespace;

use super::children;
use crate::deployment::DeployedPipeline;
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::run::RunRow;
use crate::state::run_quota::RunQuotaStatus;

/// Whether a step has started this run. Children are exempt from the quota: a parent counts towards
/// it while it waits, so a child that also had to fit might never start.
fn is_child(run: &RunRow) -> bool {
    children::parent_of(&run.context.fields, run.generation).is_some()
}

impl State {
    /// Lets a run start, or queues it behind the other runs of its namespace.
    pub(super) fn admit_within_quota(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get_mut(slot);
        if is_child(run) || run.stop.is_some() || !run.is_live() {
            return self.admit(slot, entry);
        }
        run.awaits_admission = true;
        self.runs.set_quota_status(slot, RunQuotaStatus::Queued);
        self.admit_up_to_quotas(entry);
    }

    /// Starts the queued runs for which their namespaces have room.
    pub(super) fn admit_up_to_quotas(&mut self, entry: EntryContext) {
        let mut admitted = Vec::new();
        for namespace in &std::mem::take(&mut self.runs.changed_quotas) {
            let Some(runs) = self.runs.quotas.get(namespace) else {
                continue;
            };
            let queued = runs.queued.len() as u64;
            let count = match self.namespaces.quota(namespace).live_runs {
                Some(limit) => queued.min(limit.saturating_sub(runs.counted.len() as u64)),
                None => queued,
            };
            admitted.extend(runs.queued.iter().take(count as usize));
        }
        self.admit_counted(admitted, entry);
    }

    /// The runs that must start in spite of the quota, to avoid a deadlock. Each counts towards the
    /// pipeline's `max_runs` and waits for the quota, while `max_runs` holds back a child.
    /// The child's parent may be the very run that fills the quota.
    pub(super) fn runs_blocking_children(
        &self,
        namespace: &Namespace,
        pipeline: &DeployedPipeline,
    ) -> Vec<RunNo> {
        let row = |run: &RunNo| self.runs.slot(*run).map(|slot| self.runs.get(slot));
        if self.runs.queued_for_quota(namespace) == 0 || !self.has_queued_child(pipeline) {
            return Vec::new();
        }
        let active = pipeline.active.keys().filter_map(row);
        active
            .filter(|run| run.quota_status == RunQuotaStatus::Queued)
            .map(|run| run.number)
            .collect()
    }

    pub(super) fn has_queued_child(&self, pipeline: &DeployedPipeline) -> bool {
        let mut slots = pipeline
            .queued
            .keys()
            .filter_map(|run| self.runs.slot(*run));
        slots.any(|slot| is_child(self.runs.get(slot)))
    }

    /// Whether one more run would be queued.
    pub(super) fn is_run_quota_exhausted(&self, namespace: &Namespace) -> bool {
        let counted = self
            .runs
            .quotas
            .get(namespace)
            .map_or(0, |runs| runs.counted.len());
        self.namespaces
            .quota(namespace)
            .live_runs
            .is_some_and(|limit| counted as u64 >= limit)
    }

    /// Starts the runs and counts them towards the quota, without checking that they fit.
    pub(super) fn admit_counted(&mut self, runs: Vec<RunNo>, entry: EntryContext) {
        for run in runs {
            if let Some(slot) = self.runs.slot(run) {
                self.runs.set_quota_status(slot, RunQuotaStatus::Counted);
                self.admit(slot, entry);
            }
        }
    }
}
