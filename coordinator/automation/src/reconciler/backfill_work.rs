//! Decides which runs the leader starts next for the running backfills.
//!
//! Each partition of a backfill (`targets`) waits until nothing more is about to happen to its
//! inputs, which gives the dependency order. Then it gets a run, or is closed without one. Nothing
//! is remembered between rounds, so any leader can continue.

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::context::TriggerKind;
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::partition_status::{Obstacle, PartitionState, StaleReason, UpstreamState};
use super::rules::Rules;
use super::state::Reconciler;
use crate::deployment::{
    Backfill, BackfillChange, BackfillFilter, BackfillStart, BackfillTarget, Build, ClosedTarget,
    DeployedPipeline, Input, InputPartitions, Launch, PipelineProgress, StepRetry, TargetOutcome,
};

/// How many open targets of a pipeline a round looks at, besides those that have runs. A target
/// never depends on a later one of its pipeline, so the limit cannot make a backfill stop.
const LOOK_AHEAD: usize = 256;
/// The most targets that one command closes. The next round continues with the others.
const CLOSED_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct BackfillWork {
    /// By pipeline. These include the launches that were passed to [`Reconciler::backfill_work`].
    pub(crate) launches: SortedMap<Arc<str>, Vec<Launch>>,
    pub(crate) changes: Vec<BackfillChange>,
}

enum Decision {
    Wait,
    Start,
    Close(TargetOutcome),
    /// Close it as blocked, for this reason.
    Block(String),
}

/// One pass over the running backfills.
struct Round<'a> {
    reconciler: &'a Reconciler,
    /// By pipeline and backfill. These are copies, in which the round closes targets as it goes. So
    /// one failure blocks a whole chain of partitions without a round for each link.
    progress: SortedMap<&'a str, SortedMap<u64, PipelineProgress>>,
    work: BackfillWork,
}

impl Reconciler {
    /// Advances all running backfills. They get the part of `max_runs` that the `automatic`
    /// launches leave free in each pipeline.
    pub(super) fn backfill_work(&self, automatic: Vec<Launch>) -> BackfillWork {
        let mut round = Round {
            reconciler: self,
            progress: SortedMap::new(),
            work: BackfillWork::default(),
        };
        for launch in automatic {
            round.add_launch(launch);
        }
        for backfill in self.backfills().running() {
            for progress in &backfill.pipelines {
                let of_pipeline = round.progress.entry(&progress.name).or_default();
                of_pipeline.insert(backfill.id, progress.clone());
            }
        }

        for backfill in self.backfills().running() {
            let targets = round.advance(backfill);
            if !targets.is_empty() {
                round.work.changes.push(BackfillChange::Close {
                    id: backfill.id,
                    targets,
                });
            }
        }
        round.work
    }

    /// How many of the runs that a backfill has started have not ended.
    pub fn backfill_runs(&self, backfill: &Backfill) -> usize {
        let pipelines = backfill
            .pipelines
            .iter()
            .filter_map(|progress| self.facts.get(&progress.name));
        pipelines
            .map(|pipeline| pipeline.active_runs_of_backfill(backfill.id).count())
            .sum()
    }

    /// Whether one of these partitions has a live run, or is about to get an automatic one.
    pub(super) fn is_being_built(&self, name: &str, partitions: &InputPartitions) -> bool {
        let (Some(pipeline), Some(summary)) = (self.facts.get(name), self.summaries.get(name))
        else {
            return false;
        };
        if pipeline
            .busy_partitions()
            .any(|id| partitions.contains(&id))
        {
            return true;
        }

        // A deferred period may turn out to be ready.
        let mut deferred = summary.deferred.range(partitions.numbers());
        if deferred.next().is_some() {
            return true;
        }

        // A withdrawn pipeline is paused for good, so what is ready there will not start.
        let mut periods = summary.to_start.range(partitions.numbers()).peekable();
        if periods.peek().is_none() || pipeline.rollout.is_withdrawn() {
            return false;
        }
        let Ok(Some(rules)) = self.rules(name) else {
            return false;
        };
        let keys = pipeline.keys_of(&partitions.keys);
        periods
            .flat_map(|&number| {
                keys.iter()
                    .cloned()
                    .map(move |key| PartitionId { number, key })
            })
            // A backfill that waited for one of its own later targets would never end.
            .filter(|id| pipeline.can_build(id) && !rules.is_left_to_backfill(id))
            .any(|id| rules.status(&id).start.is_some())
    }

    /// Whether the obstacle is a pipeline without partitions whose next result is on its way.
    pub(super) fn awaits_run(&self, obstacle: &Obstacle) -> bool {
        let Obstacle::Upstream {
            pipeline,
            partition: None,
            ..
        } = obstacle
        else {
            return false;
        };
        self.facts
            .get(pipeline)
            .is_some_and(|upstream| upstream.live_runs().next().is_some())
    }
}

impl Round<'_> {
    /// Adds the launches of one backfill, and returns the targets that it can close.
    fn advance(&mut self, backfill: &Backfill) -> Vec<ClosedTarget> {
        let reconciler = self.reconciler;
        let running = reconciler.backfill_runs(backfill);
        let mut free = (backfill.request.max_runs as usize).saturating_sub(running);
        let mut closed = Vec::new();

        for progress in &backfill.pipelines {
            // The launcher reports a pipeline whose calendar cannot be evaluated.
            let Ok(Some(rules)) = reconciler.rules(&progress.name) else {
                continue;
            };
            let window = running * rules.pipeline.settings.periods_per_run() + LOOK_AHEAD;
            // For each key, the last period of a range that this round has looked at.
            let mut examined = SortedMap::new();
            for target in progress.open_targets().take(window) {
                if free == 0 || closed.len() == CLOSED_MAX {
                    return closed;
                }
                if rules.is_budget_spent() {
                    break;
                }
                let id = &target.partition;
                if examined.get(&id.key) >= Some(&id.number) {
                    continue;
                }
                match self.decide(backfill, &rules, target) {
                    Decision::Wait => {}
                    Decision::Start if !self.has_room(rules.name) => break,
                    Decision::Start => {
                        let mut range = PartitionRange::from(id.clone());
                        let is_complete = self.extend(&mut range, backfill, progress, &rules);
                        examined.insert(id.key.clone(), range.last);
                        if !is_complete {
                            continue;
                        }
                        // A launch needs only calendars that the rules have loaded already.
                        let start = start_of(backfill, &rules, target);
                        if let Ok(launch) = rules.launch(range, TriggerKind::Backfill, Some(start))
                        {
                            self.add_launch(launch);
                            free -= 1;
                        }
                    }
                    Decision::Close(outcome) => {
                        closed.push(self.close(backfill, &rules, id, outcome))
                    }
                    Decision::Block(reason) => {
                        let name = rules.name_input(rules.name, Some(id));
                        let mut blocked = self.close(backfill, &rules, id, TargetOutcome::Blocked);
                        blocked.reason = Some(format!("{name} {reason}"));
                        closed.push(blocked);
                    }
                }
            }
        }
        closed
    }

    /// Adds the following targets that the same run may build. Returns false if the next one waits
    /// for its inputs: starting now would follow a daily upstream with a run for each day.
    fn extend(
        &self,
        range: &mut PartitionRange,
        backfill: &Backfill,
        progress: &PipelineProgress,
        rules: &Rules<'_>,
    ) -> bool {
        while range.count() < rules.pipeline.settings.periods_per_run() && !rules.is_budget_spent()
        {
            let next = PartitionId {
                number: range.last.next(),
                key: range.key.clone(),
            };
            let Some(target) = progress.open_target(&next) else {
                break;
            };
            match self.decide(backfill, rules, target) {
                Decision::Start => range.last = next.number,
                Decision::Wait if !self.has_run(rules, &next) => return false,
                Decision::Wait | Decision::Close(_) | Decision::Block(_) => break,
            }
        }
        true
    }

    fn has_run(&self, rules: &Rules<'_>, id: &PartitionId) -> bool {
        let launches = self.launches_of(rules.name).iter();
        let mut launched = launches.filter_map(Launch::partitions);
        launched.any(|range| range.contains(id)) || rules.pipeline.has_live_run(id)
    }

    fn decide(&self, backfill: &Backfill, rules: &Rules<'_>, target: &BackfillTarget) -> Decision {
        let id = &target.partition;
        if self.has_run(rules, id) {
            return Decision::Wait;
        }
        // A later deploy has removed its key, or has moved `from` past it.
        if !rules.pipeline.can_build(id) {
            return Decision::Close(TargetOutcome::Skipped);
        }
        // The clock was set back. A run that started now would not count.
        if rules.now < rules.end(id.number) {
            return Decision::Wait;
        }
        let Ok(inputs) = rules.inputs(id) else {
            return Decision::Wait;
        };
        if inputs.iter().any(|input| self.will_change(input)) {
            return Decision::Wait;
        }
        let mut indirect = rules.indirect_inputs(id).into_iter();
        if indirect.any(|input| self.awaits_indirect(backfill, rules.name, &input)) {
            return Decision::Wait;
        }
        let whole = rules
            .upstreams
            .iter()
            .filter(|upstream| upstream.calendar.is_none());
        let upstream = whole.map(|upstream| &*upstream.name);
        let referenced = rules
            .references(id)
            .into_iter()
            .filter_map(|used| used.pipeline());
        if upstream
            .chain(referenced)
            .any(|name| self.awaits_result(backfill, rules, name))
        {
            return Decision::Wait;
        }

        if let Some(outcome) = outcome_without_run(backfill, rules, target) {
            return Decision::Close(outcome);
        }
        let obstacles = rules.unmet(id);
        if let Some(obstacle) = obstacles
            .iter()
            .find(|obstacle| !self.reconciler.awaits_run(obstacle))
        {
            return Decision::Block(describe_need(rules, obstacle));
        }
        // Its run would fail at once, and turn a partition that was built into a failed one.
        if obstacles.is_empty()
            && let Some(missing) = rules.missing_results(id).first()
        {
            return Decision::Block(rules.describe_missing_result(missing));
        }
        for input in &inputs {
            if let Some(unbuilt) = self.left_stale(backfill, input) {
                let need = describe_blocked_input(rules, &input.pipeline, unbuilt);
                return Decision::Block(format!(
                    "{need}; `dagmar pipeline adopt --replace` accepts its stale data"
                ));
            }
        }
        if obstacles.is_empty() {
            Decision::Start
        } else {
            Decision::Wait
        }
    }

    /// Whether a build from this input would soon be stale, because the input gets a new build.
    fn will_change(&self, input: &Input) -> bool {
        let Some(partitions) = &input.partitions else {
            return false;
        };
        let backfills = self.progress.get(&*input.pipeline).into_iter().flatten();
        let is_open = backfills
            .flat_map(|(_, progress)| progress.among(partitions))
            .any(|(_, outcome)| outcome.is_none());
        is_open || self.reconciler.is_being_built(&input.pipeline, partitions)
    }

    /// Whether an indirect input gets a new build before the pipeline `reader` does.
    fn awaits_indirect(&self, backfill: &Backfill, reader: &str, input: &Input) -> bool {
        let Some(partitions) = &input.partitions else {
            return false;
        };
        let is_earlier_target = progress_before(backfill, reader, &input.pipeline)
            .into_iter()
            .flat_map(|progress| progress.among(partitions))
            .any(|(_, outcome)| outcome.is_none());
        is_earlier_target || self.reconciler.is_being_built(&input.pipeline, partitions)
    }

    /// Whether the latest result of a pipeline is about to be replaced.
    fn awaits_result(&self, backfill: &Backfill, rules: &Rules<'_>, name: &str) -> bool {
        let Some(pipeline) = self.reconciler.facts.get(name) else {
            return false;
        };
        if pipeline.settings.partition.is_some() {
            let progress = progress_before(backfill, rules.name, name);
            return progress.is_some_and(|progress| progress.open_targets().next().is_some());
        }
        // Only one result is awaited, since the next ones may be stale too.
        let last = pipeline.last_build.as_ref();
        has_next_run(pipeline)
            && last.is_some_and(|build| build.started.stamp <= backfill.since)
            && self.reconciler.why_result_is_stale(name).is_some()
    }

    /// A partition of the input that this backfill could not rebuild, and that is still stale. Its
    /// old build has succeeded, but building on it would only repeat the old data.
    fn left_stale(&self, backfill: &Backfill, input: &Input) -> Option<&PartitionId> {
        let progress = self.progress.get(&*input.pipeline)?.get(&backfill.id)?;
        progress
            .among(input.partitions.as_ref()?)
            .filter(|(_, outcome)| {
                matches!(
                    outcome,
                    Some(TargetOutcome::Blocked | TargetOutcome::Failed)
                )
            })
            .map(|(id, _)| id)
            .find(|id| self.reconciler.is_stale(&input.pipeline, id))
    }

    fn close(
        &mut self,
        backfill: &Backfill,
        rules: &Rules<'_>,
        id: &PartitionId,
        outcome: TargetOutcome,
    ) -> ClosedTarget {
        if let Some(of_pipeline) = self.progress.get_mut(&**rules.name)
            && let Some(progress) = of_pipeline.get_mut(&backfill.id)
        {
            progress.close(id, outcome);
        }
        ClosedTarget {
            pipeline: rules.name.clone(),
            partition: id.clone(),
            outcome,
            reason: None,
        }
    }

    fn launches_of(&self, name: &str) -> &[Launch] {
        self.work.launches.get(name).map_or(&[], Vec::as_slice)
    }

    fn has_room(&self, name: &str) -> bool {
        self.launches_of(name).len() < self.reconciler.room(name)
    }

    fn add_launch(&mut self, launch: Launch) {
        self.work
            .launches
            .entry(launch.name.clone())
            .or_default()
            .push(launch);
    }
}

/// Whether a pipeline without partitions has a run that is live, or about to start.
pub(super) fn has_next_run(pipeline: &DeployedPipeline) -> bool {
    let is_due = !pipeline.due.is_empty() && pipeline.paused_by.is_none();
    is_due || pipeline.live_runs().next().is_some()
}

/// The progress of the pipeline `name`, unless that comes after `reader`, and so may wait for it.
fn progress_before<'a>(
    backfill: &'a Backfill,
    reader: &str,
    name: &str,
) -> Option<&'a PipelineProgress> {
    let mut earlier = backfill
        .pipelines
        .iter()
        .take_while(|progress| *progress.name != *reader);
    earlier.find(|progress| *progress.name == *name)
}

/// The outcome of a target that is current, or that somebody else has just built from the same inputs.
fn outcome_without_run(
    backfill: &Backfill,
    rules: &Rules<'_>,
    target: &BackfillTarget,
) -> Option<TargetOutcome> {
    let id = &target.partition;
    let build = rules.pipeline.partitions.build(id);
    if backfill.request.rebuilds_inputs && build.is_none_or(|build| build.is_removed) {
        return None;
    }
    let is_forced = target.is_selected && backfill.request.filter == BackfillFilter::All;
    let Some(build) = build else {
        // Only an adopted partition is done without a build.
        let is_done = rules.status(id).state == PartitionState::Done;
        return (is_done && !is_forced).then_some(TargetOutcome::Skipped);
    };
    let is_new = build.started.stamp > backfill.since;

    // Without a filter, the user wants the work to be done again. A retry may have kept the very
    // steps that they mean, and an older version may lack their fix. A child that has only repeated
    // older data would leave the other parents of the partition done.
    let is_equivalent = is_new && build.generation == 0 && build.version == rules.pipeline.current;
    let is_repair = is_equivalent && build.revision > backfill.since;
    match rules.status(&target.partition).state {
        _ if is_forced && !is_repair => None,
        PartitionState::Done if is_new => Some(TargetOutcome::Succeeded),
        PartitionState::Done => Some(TargetOutcome::Skipped),
        _ if !is_equivalent || has_newer_input(rules, build) => None,
        PartitionState::Stale(StaleReason::InputStale { .. }) => Some(TargetOutcome::Succeeded),
        PartitionState::Failed => Some(TargetOutcome::Failed),
        _ => None,
    }
}

fn has_newer_input(rules: &Rules<'_>, build: &Build) -> bool {
    build.inputs.iter().any(|input| {
        let (Some(upstream), Some(partitions)) =
            (rules.facts.get(&input.pipeline), &input.partitions)
        else {
            return false;
        };
        let rows = upstream.partitions.of_input(partitions);
        rows.filter_map(|(_, row)| row.build.as_ref())
            .any(|other| other.last_change() > build.started.stamp)
    })
}

fn start_of(backfill: &Backfill, rules: &Rules<'_>, target: &BackfillTarget) -> BackfillStart {
    let steps = &backfill.request.steps;
    let id = &target.partition;
    // A build that a reproduction has overwritten cannot be retried.
    let latest = rules.pipeline.partitions.build(id);
    let intact = latest.filter(|build| rules.pipeline.replacing_run(id, &build.run).is_none());
    let retry = match intact {
        Some(build) if target.is_selected && !steps.is_empty() => Some(StepRetry {
            run: build.run.clone(),
            steps: steps.clone(),
        }),
        _ => None,
    };
    BackfillStart {
        id: backfill.id,
        author: backfill.request.author.clone(),
        retry,
    }
}

/// Why an obstacle blocks a partition, in words that can follow the name of that partition.
pub(super) fn describe_need(rules: &Rules<'_>, obstacle: &Obstacle) -> String {
    let Obstacle::Upstream {
        pipeline,
        partition: Some(partition),
        state,
    } = obstacle
    else {
        return format!("needs {}", rules.describe_obstacle(obstacle));
    };
    let problem = match state {
        UpstreamState::NotDeployed => "is not deployed",
        UpstreamState::Failed => {
            "has failed; rebuild it, or accept its data with `dagmar pipeline adopt --replace`"
        }
        UpstreamState::History | UpstreamState::NotBuilt | UpstreamState::Running => {
            "has not been built"
        }
    };
    format!(
        "needs {}, which {problem}",
        rules.name_input(pipeline, Some(partition))
    )
}

pub(super) fn describe_blocked_input(
    rules: &Rules<'_>,
    pipeline: &str,
    partition: &PartitionId,
) -> String {
    format!(
        "needs {}, which cannot be built",
        rules.name_input(pipeline, Some(partition))
    )
}
