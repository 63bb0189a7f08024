//! The commands that create and control backfills, and the check of the runs that they start.
//!
//! The leader plans a backfill, and chooses the order of the builds. `apply` makes sure that each
//! of its partitions gets exactly one outcome, and that the backfill never has more runs than the
//! user has allowed.

use dagmar_run_log::alert::AlertSubject;
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::graph::AlertEvent;
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::PartitionRange;

use super::AutomationTurn;
use crate::deployment::{
    Backfill, BackfillChange, BackfillPlan, BackfillState, ClosedTarget, Deployments,
};

impl AutomationTurn<'_> {
    pub(super) fn on_backfill_change(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        change: BackfillChange,
    ) -> Result<Reply, Refusal> {
        Ok(match change {
            BackfillChange::Create { plan, .. } => self.create_backfill(entry, namespace, *plan)?,
            BackfillChange::SetState { id, state } => {
                self.set_backfill_state(namespace, id, state)?
            }
            BackfillChange::Close { id, targets } => self.close_targets(namespace, id, targets),
        })
    }

    fn create_backfill(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        plan: BackfillPlan,
    ) -> Result<Reply, PipelineRefusal> {
        let deployments = &mut self.deployments[namespace];
        // The plan holds partition numbers, which mean other times after a reset.
        for planned in &plan.pipelines {
            let pipeline = deployments.get(&planned.name);
            if pipeline.is_none_or(|pipeline| pipeline.reset > plan.seen) {
                return Err(PipelineRefusal::ConcurrentChange);
            }
        }

        let backfills = &mut deployments.rows.backfills;
        let targets: usize = backfills
            .unfinished()
            .map(|other| other.counts.total as usize)
            .sum();
        let has_room = backfills.unfinished().count() < self.runs.ruleset.backfills as usize
            && targets + plan.target_count() <= self.runs.ruleset.backfill_targets as usize;
        if !has_room {
            return Err(PipelineRefusal::TooManyBackfills);
        }

        backfills.forget_old(self.runs.ruleset.backfills as usize);
        Ok(Reply::Created(backfills.create(plan, entry.wall)))
    }

    fn set_backfill_state(
        &mut self,
        namespace: &Namespace,
        id: u64,
        state: BackfillState,
    ) -> Result<Reply, PipelineRefusal> {
        let deployments = &mut self.deployments[namespace];
        let backfill = deployments
            .backfills()
            .get(id)
            .ok_or(PipelineRefusal::NoSuchBackfill(id))?;
        if backfill.state.has_ended() && backfill.state != state {
            return Err(PipelineRefusal::BackfillEnded(id));
        }

        let runs = deployments.runs_of_backfill(backfill);
        deployments
            .rows
            .backfills
            .change(id, |backfill| backfill.set_state(state));
        if state.has_ended() {
            for run in runs {
                self.cancel_unless_stopping(run, &format!("backfill {id} cancelled"));
            }
        }
        Ok(Reply::Done)
    }

    /// Records the outcomes of targets for which the leader has decided to start no run.
    fn close_targets(
        &mut self,
        namespace: &Namespace,
        id: u64,
        mut targets: Vec<ClosedTarget>,
    ) -> Reply {
        let deployments = &mut self.deployments[namespace];
        // The command may arrive late. A run that has started meanwhile decides the outcome instead.
        targets.retain(|target| {
            let pipeline = deployments.get(&target.pipeline);
            pipeline.is_some_and(|pipeline| !pipeline.has_live_run(&target.partition))
        });

        let mut reply = Reply::Dropped;
        deployments.rows.backfills.change(id, |backfill| {
            for target in targets {
                if backfill.close(&target.pipeline, &target.partition, target.outcome) {
                    backfill.blocked_reason = backfill.blocked_reason.take().or(target.reason);
                    reply = Reply::Done;
                }
            }
        });
        reply
    }

    /// Pauses the backfill of a run that has just ended, if that is one failure too many. The next
    /// runs would probably fail too, and turn partitions that are done into failed ones.
    pub(super) fn pause_failing_backfill(&mut self, entry: EntryContext, number: RunNo) {
        let run = self.runs.get(number);
        let deployment = run.context().deployment.as_ref();
        let Some(id) = deployment.and_then(|deployment| deployment.backfill) else {
            return;
        };
        let limit = self.runs.ruleset.backfill_failures;
        let namespace = run.namespace().clone();
        let backfills = &mut self.deployments[&namespace].rows.backfills;
        if backfills.change(id, |backfill| backfill.count_run(run.status(), limit)) != Some(true) {
            return;
        }

        let mut reason = format!(
            "{limit} runs in a row have failed, most recently {}",
            run.run_id()
        );
        let error = self.step_failures(run).error;
        if !error.is_empty() {
            reason += &format!(" with: {error}");
        }
        self.deployments[&namespace]
            .rows
            .backfills
            .change(id, |backfill| backfill.pause_for_failures(reason.clone()));
        let name = run.context().pipeline().to_owned();
        let subject = AlertSubject::BackfillPaused { id, reason };
        self.raise_for_pipeline(entry, &namespace, &name, AlertEvent::Failure, subject);
    }

    /// Makes sure that the end of this run is not recorded as the outcome of a backfill's partition.
    /// The backfill will then start another run for it.
    pub(super) fn detach_from_backfill(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        self.deployments[run.namespace()].change(run.context().pipeline(), |pipeline, _| {
            pipeline.detach_from_backfill(number);
        });
    }
}

impl Deployments {
    pub(super) fn may_start_for_backfill(
        &self,
        id: u64,
        pipeline: &str,
        partitions: &PartitionRange,
    ) -> bool {
        let Some(backfill) = self.backfills().get(id) else {
            return false;
        };
        backfill.state == BackfillState::Running
            && backfill
                .progress_in(pipeline)
                .is_some_and(|progress| partitions.ids().all(|id| progress.is_open(&id)))
            && self.runs_of_backfill(backfill).len() < backfill.request.max_runs as usize
    }

    pub(crate) fn runs_of_backfill(&self, backfill: &Backfill) -> Vec<RunNo> {
        let pipelines = backfill
            .pipelines
            .iter()
            .filter_map(|progress| self.get(&progress.name));
        pipelines
            .flat_map(|pipeline| pipeline.active_runs_of_backfill(backfill.id))
            .collect()
    }
}
