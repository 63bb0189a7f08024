//! The invariants of deployed pipelines.
//!
//! A live run of a deployed pipeline is either queued or active. These checks compare each
//! pipeline's lists with the run table, the records of its partitions and its backfills.

use dagmar_scheduler::SchedulerState;
use dagmar_scheduler::query::NamespaceRunsView;
use dagmar_state_types::holds;
use dagmar_types::collections::SortedSet;
use dagmar_types::namespace::Namespace;

use crate::deployment::{AdmittedRun, DeployedPipeline, Deployments};
use crate::state::Automation;

impl Automation {
    /// Checks every invariant; returns the first violation.
    pub fn check(&self, scheduler: &SchedulerState) -> Result<(), String> {
        for namespace in scheduler.namespaces().names() {
            check_deployments(scheduler, namespace, &self.deployments[namespace])?;
        }
        Ok(())
    }
}

fn check_deployments(
    scheduler: &SchedulerState,
    namespace: &Namespace,
    pipelines: &Deployments,
) -> Result<(), String> {
    holds!(
        scheduler.external_footprint(namespace) == pipelines.footprint(),
        "the scheduler has another footprint of the deployed pipelines"
    );
    holds!(
        pipelines.is_index_consistent(),
        "the index of deployed pipelines differs from the rows"
    );
    let mut tickets = SortedSet::new();
    for (name, pipeline) in pipelines.iter() {
        let checked = check_admission(scheduler, name, pipeline);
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
    check_runs_awaiting_admission(scheduler.runs_in(namespace), pipelines)
}

/// A run that awaits admission is queued for its pipeline or for the run quota.
fn check_runs_awaiting_admission(
    runs: NamespaceRunsView<'_>,
    pipelines: &Deployments,
) -> Result<(), String> {
    for run in runs.runs() {
        if !run.awaits_admission() {
            continue;
        }
        let deployment = run.context().deployment.as_ref();
        let pipeline = deployment.and_then(|deployment| pipelines.get(&deployment.pipeline));
        let waits_for_pipeline =
            pipeline.is_some_and(|pipeline| pipeline.queued.contains_key(&run.number()));
        let is_queued = waits_for_pipeline || run.waits_for_quota();
        holds!(
            is_queued,
            "run {} awaits admission in no queue",
            run.number()
        );
    }
    Ok(())
}

fn check_admission(
    scheduler: &SchedulerState,
    name: &str,
    pipeline: &DeployedPipeline,
) -> Result<(), String> {
    for (number, admitted) in pipeline.active.iter().chain(&pipeline.queued) {
        let Some(run) = scheduler.run(*number) else {
            return Err(format!("run {number} does not exist"));
        };
        holds!(run.is_live(), "run {number} has ended");
        let deployment = run.context().deployment.as_ref();
        let is_own = *run.run_id() == admitted.id
            && deployment.is_some_and(|deployment| deployment.pipeline == name);
        holds!(is_own, "run {number} is not its own");
        let is_queued = pipeline.queued.contains_key(number);
        let is_both = is_queued && pipeline.active.contains_key(number);
        holds!(!is_both, "run {number} is both queued and active");

        // A cancelled run stays in the pipeline's queue, but no longer awaits admission: it has
        // to process its agenda in order to end.
        let waits = (is_queued && !run.is_stopping()) || run.waits_for_quota();
        holds!(
            run.awaits_admission() == waits,
            "run {number} and the queue disagree"
        );
    }

    let mut partitions = SortedSet::new();
    for partition in pipeline
        .active
        .values()
        .flat_map(AdmittedRun::partition_ids)
    {
        holds!(
            partitions.insert(partition.clone()),
            "{partition:?} has two active runs"
        );
    }
    check_builds(scheduler, pipeline)
}

/// An active run that counts is the running build of its partition.
fn check_builds(scheduler: &SchedulerState, pipeline: &DeployedPipeline) -> Result<(), String> {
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
        let Some(run) = scheduler.run(*number) else {
            continue;
        };
        let counts = run.context().build().is_some_and(|build| build.counts);
        for partition in admitted.partition_ids() {
            let latest = pipeline.partitions.build(&partition);
            let running = latest.filter(|build| build.ended.is_none());
            holds!(
                running.map(|build| &build.run) == counts.then_some(run.run_id()),
                "run {number} and the record of {partition:?} disagree"
            );
        }
    }
    Ok(())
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
