//! The invariants of deployed pipelines.
//!
//! A live run of a deployed pipeline is either *queued*, or has been *admitted* and is *active*.
//! These checks compare each pipeline's lists with the run table, the records of its partitions and
//! its backfills. A *ticket* is the number of a triggered run that the leader has yet to submit.

use dagmar_common::collections::SortedSet;
use dagmar_common::namespace::Namespace;

use super::holds;
use crate::deployment::{DeployedPipeline, Deployments};
use crate::state::State;
use crate::state::run_quota::RunQuotaStatus;

impl State {
    pub(super) fn check_deployments(&self, namespace: &Namespace) -> Result<(), String> {
        let pipelines = &self.deployments[namespace];
        holds!(
            pipelines.is_index_consistent(),
            "the index of deployed pipelines differs from the rows"
        );
        let mut tickets = SortedSet::new();
        for (name, pipeline) in pipelines.iter() {
            let checked = self.check_admission(name, pipeline);
            checked.map_err(|violation| format!("pipeline {name}: {violation}"))?;
            let has_version = pipeline.versions.contains_key(&pipeline.current);
            holds!(has_version, "pipeline {name} lacks its current version");
            holds!(
                pipeline.changed <= pipelines.stamp(),
                "the stamp of pipeline {name} was never issued"
            );
            for ticket in pipeline.due.iter().map(|due| due.ticket) {
                holds!(
                    ticket <= pipelines.rows.last_ticket,
                    "ticket {ticket} was never issued"
                );
                holds!(tickets.insert(ticket), "ticket {ticket} was issued twice");
            }
        }
        check_backfills(pipelines)?;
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

        let mut partitions = SortedSet::new();
        for partition in pipeline
            .active
            .values()
            .filter_map(|run| run.partition.as_ref())
        {
            holds!(
                partitions.insert(partition),
                "{partition:?} has two active runs"
            );
        }
        self.check_builds(pipeline)
    }

    /// An active run that counts is the running build of its partition.
    fn check_builds(&self, pipeline: &DeployedPipeline) -> Result<(), String> {
        if pipeline.settings.partition.is_none() {
            holds!(
                pipeline.partitions.is_empty(),
                "it has rows but no partitions"
            );
            return Ok(());
        }
        holds!(
            pipeline.due.is_empty(),
            "it has both partitions and due runs"
        );

        for (number, admitted) in &pipeline.active {
            let (Some(slot), Some(partition)) = (self.runs.slot(*number), &admitted.partition)
            else {
                continue;
            };
            let run = self.runs.get(slot);
            let counts = run.context.fields.build().is_some_and(|build| build.counts);
            let latest = pipeline.partitions.build(partition);
            let running = latest.filter(|build| build.ended.is_none());
            holds!(
                running.map(|build| &build.run) == counts.then_some(&run.id),
                "run {number} and the record of {partition:?} disagree"
            );
        }
        Ok(())
    }
}

fn check_backfills(pipelines: &Deployments) -> Result<(), String> {
    for backfill in pipelines.backfills().unfinished() {
        let id = backfill.id;
        let mut open = 0;
        for progress in &backfill.pipelines {
            let count = progress.open_targets().count();
            let is_deployed = pipelines.get(&progress.name).is_some();
            holds!(
                count == 0 || is_deployed,
                "backfill {id} waits for a removed pipeline"
            );
            open += count;
        }
        holds!(open > 0, "backfill {id} should have finished");
        holds!(
            open == backfill.counts.open() as usize,
            "backfill {id} has {open} open partitions, not as counted"
        );

        let runs = pipelines.runs_of_backfill(backfill).len();
        holds!(
            runs <= backfill.request.max_runs as usize,
            "backfill {id} exceeds its limit"
        );
    }
    Ok(())
}
