//! Adjusts a restored state, before its log starts, for what the old cluster may have done since
//! the backup.
//!
//! The evidence comes from the history of archived runs, and from a `later` backup if there is one.
//! The goal is that no finished work runs again, no revoked access returns, and no counter repeats
//! a number. These methods change the state outside of `apply`, which is safe only before it is
//! replicated.

use std::sync::Arc;

use dagmar_automation::LostRun;
use dagmar_automation::deployment::HandledEvent;
use dagmar_results::ResultRegistry;
use dagmar_run_log::RunStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use crate::members::MemberTable;
use crate::state::State;

impl State {
    /// Takes away the access that a later table of members no longer gives.
    pub fn restrict_members(&mut self, later: &MemberTable) {
        let earlier = self.members.clone();
        Arc::make_mut(&mut self.members).restrict_to(later);
        self.mark_runs_that_lost_submitter(&earlier);
    }

    /// Drops the members and runs that a later state of the same cluster no longer has. The history
    /// cannot tell, because it forgets a removed run in the end. `Restored` must have just ended all
    /// leases.
    pub fn drop_removed(&mut self, later: &State) {
        let earlier = self.members.clone();
        Arc::make_mut(&mut self.members).drop_removed(&later.members);
        self.mark_runs_that_lost_submitter(&earlier);

        let mut removed = Vec::new();
        for run in self.runs() {
            if later.run(run.number()).is_none() {
                removed.push((run.number(), run.namespace().clone(), run.run_id().clone()));
            }
        }
        for (number, namespace, id) in removed {
            self.dismiss_deliveries(&namespace, &id);
            self.abandon(number, RunStatus::Cancelled);
        }
    }

    /// Records that the old cluster archived this generation of a run, which then does not run
    /// again. `Restored` must have just ended all leases.
    pub fn mark_archived_after_backup(
        &mut self,
        namespace: &Namespace,
        run: &RunId,
        generation: u32,
        status: RunStatus,
    ) {
        if let Some(run) = self.within(namespace).find_run(run)
            && run.generation() <= generation
        {
            self.abandon(run.number(), status);
        }
    }

    fn abandon(&mut self, run: RunNo, status: RunStatus) {
        self.scheduler.set_final_status(run, status);
        self.automation_turn().release_from_pipeline(run);
        self.scheduler.abandon(run);
    }

    /// Continues the fences above all that an earlier restore of the backup can have granted.
    pub fn skip_fences_until(&mut self, now: WallTime) {
        self.scheduler.skip_fences_until(now);
    }

    /// Makes every earlier index of the history stale.
    pub fn skip_history_until(&mut self, now: WallTime) {
        self.scheduler.skip_history_until(now);
    }

    /// Continues the stamps of pipelines above all that the old cluster can have given to its builds.
    pub fn skip_stamps_until(&mut self, now: WallTime) {
        self.automation_turn().skip_stamps_until(now);
    }

    /// Keeps the event of a finished run from starting another.
    pub fn mark_handled(&mut self, namespace: &Namespace, event: &HandledEvent) {
        self.automation_turn().mark_handled(namespace, event);
    }

    /// Adopts the events that a later state has handled, and returns the runs that only it has.
    pub fn adopt_handled(
        &mut self,
        later: &State,
        is_finished: impl Fn(&Namespace, &RunId) -> bool,
    ) -> Vec<LostRun> {
        self.automation_turn()
            .adopt_handled(&later.automation, &later.scheduler, is_finished)
    }

    /// Tells the parents and dependants of a run that was live at the backup what it has built since.
    /// Call this just before [`Self::mark_archived_after_backup`].
    pub fn report_archived_build(&mut self, namespace: &Namespace, event: &HandledEvent) {
        self.automation_turn()
            .report_archived_build(namespace, event);
    }

    /// Takes over the registries that are newer in the store.
    pub fn restore_results(&mut self, copies: &SortedMap<Namespace, ResultRegistry>) {
        self.automation_turn().restore_results(copies);
    }

    /// Records that a run has ended after the backup, so nobody knows whether it was delivered.
    pub fn doubt_deliveries(&mut self, namespace: &Namespace, ended_at: WallTime) {
        self.automation_turn().doubt_deliveries(namespace, ended_at);
    }

    /// Records which builds have lost their runs. Call this after the builds have been restored.
    pub fn mark_removed_runs(
        &mut self,
        namespace: &Namespace,
        removed_at: &SortedMap<RunId, WallTime>,
    ) {
        self.automation_turn()
            .mark_removed_runs(namespace, removed_at);
    }

    /// Records that a run was removed after the backup.
    pub fn dismiss_deliveries(&mut self, namespace: &Namespace, run: &RunId) {
        self.automation_turn().dismiss_deliveries(namespace, run);
    }
}
