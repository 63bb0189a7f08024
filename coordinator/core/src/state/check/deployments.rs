//! The invariants of deployed pipelines.

use std::collections::BTreeSet;

use dagmar_common::namespace::Namespace;

use super::holds;
use crate::deployment::{BackfillState, DeployedPipeline};
use crate::state::State;
use crate::state::run_quota::RunQuotaStatus;

impl State {
    pub(super) fn check_deployments(&self, namespace: &Namespace) -> Result<(), String> {
        let pipelines = &self.deployments[namespace];
        holds!(
            pipelines.is_index_consistent(),
            "the index of deployed pipelines differs from the rows"
        );
        let mut tickets = BTreeSet::new();
        for (name, pipeline) in pipelines.iter() {
            let checked = self
                .check_admission(name, pipeline)
                .and(check_backfills(pipeline));
            checked.map_err(|violation| format!("pipeline {name}: {violation}"))?;
            let has_version = pipeline.versions.contains_key(&pipeline.current);
            holds!(has_version, "pipeline {name} lacks its current version");
            let due = pipeline.due.iter().map(|due| due.ticket);
            for ticket in due.chain(pipeline.unassigned.iter().map(|success| success.id)) {
                holds!(
                    ticket <= pipelines.rows.last_ticket,
                    "ticket {ticket} was never issued"
                );
                holds!(tickets.insert(ticket), "ticket {ticket} was issued twice");
            }
        }
        self.check_runs_awaiting_admission(namespace)
    }

    /// A run that awaits admission is queued for its pipeline or for the run quota, and runs nothing.
    fn check_runs_awaiting_admission(&self, namespace: &Namespace) -> Result<(), String> {
        let pipelines = &self.deployments[namespace];
        for (_, run) in self.runs.unarchived() {
            if !run.awaits_admission || run.namespace != *namespace {
                continue;
            }
            let deployment = run.context.fields.deployment.as_ref();
            let pipeline = deployment.and_then(|deployment| pipelines.get(&deployment.pipeline));
            let waits_for_pipeline =
                pipeline.is_some_and(|pipeline| pipeline.queued.contains_key(&run.number));
            let is_queued = waits_for_pipeline || run.quota_status == RunQuotaStatus::Queued;
            holds!(is_queued, "run {} awaits admission in no queue", run.number);
            holds!(
                run.leases == 0,
                "run {} has leases before its admission",
                run.number
            );
        }
        Ok(())
    }

    fn check_admission(&self, name: &str, pipeline: &DeployedPipeline) -> Result<(), String> {
        for (number, admitted) in pipeline.active.iter().chain(&pipeline.queued) {
            let Some(run) = self.runs.slot(*number).map(|slot| self.runs.get(slot)) else {
                return Err(format!("run {number} does not exist"));
            };
            holds!(run.is_live(), "run {number} has ended");
            let deployment = run.context.fields.deployment.as_ref();
            let is_own = run.id == admitted.id
                && deployment.is_some_and(|deployment| deployment.pipeline == name);
            holds!(is_own, "run {number} is not its own");
            let is_queued = pipeline.queued.contains_key(number);
            let is_both = is_queued && pipeline.active.contains_key(number);
            holds!(!is_both, "run {number} is both queued and active");

            // A cancelled run stays in the pipeline's queue, but no longer awaits admission: it has
            // to process its agenda in order to end.
            let waits =
                (is_queued && run.stop.is_none()) || run.quota_status == RunQuotaStatus::Queued;
            holds!(
                run.awaits_admission == waits,
                "run {number} and the queue disagree"
            );
        }

        let mut partitions = BTreeSet::new();
        for partition in pipeline.active.values().filter_map(|run| run.partition) {
            holds!(
                partitions.insert(partition),
                "{partition:?} has two active runs"
            );
        }
        Ok(())
    }
}

fn check_backfills(pipeline: &DeployedPipeline) -> Result<(), String> {
    // A partition is open while its run is due or active. `open` has the backfill id of each.
    let due = pipeline.due.iter().filter_map(|due| due.backfill);
    let open: Vec<u64> = due
        .chain(
            pipeline
                .active
                .values()
                .filter_map(|admitted| admitted.backfill),
        )
        .collect();
    holds!(
        open.iter().all(|id| pipeline.backfills.contains_key(id)),
        "a run's backfill is gone"
    );
    for (id, backfill) in &pipeline.backfills {
        let count = open.iter().filter(|other| *other == id).count() as u32;
        holds!(
            backfill.open == count,
            "backfill {id} has {count} open partitions, not as counted"
        );
        holds!(
            count <= backfill.plan.max_runs,
            "backfill {id} exceeds its limit"
        );
        let considered = backfill.next.0.abs_diff(backfill.plan.first.0);
        let counted = count + backfill.succeeded + backfill.failed + backfill.skipped;
        holds!(
            counted == considered,
            "backfill {id} counts {counted} of {considered} partitions"
        );
        let is_early = backfill.state == BackfillState::Finished
            && (count > 0 || considered < backfill.total());
        holds!(!is_early, "backfill {id} has finished with partitions left");
    }
    Ok(())
}
