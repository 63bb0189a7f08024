//! Backfills: requests to build certain partitions, of one or more pipelines.
//!
//! A backfill lists its partitions (`targets`) when it is created, so it builds what its plan has
//! shown. The state records only how each target has ended. Which one may start next depends on
//! calendars, so the leader decides that, in `status/backfill_work.rs`.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::RunStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::partition::{PartitionId, PartitionNo, PartitionRange};
use dagmar_types::time::WallTime;

use super::build::{InputPartitions, Stamp};

/// What a user has asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackfillRequest {
    /// None for the stale partitions of all pipelines.
    pub pipeline: Option<String>,
    /// `FROM..TO`, or one period. None for all stale partitions, or all of `version`.
    pub periods: Option<String>,
    /// Empty for all keys.
    pub keys: Vec<String>,
    pub filter: BackfillFilter,
    /// Selects only the partitions whose latest build has this version.
    pub version: Option<u32>,
    pub scope: BackfillScope,
    /// Whether it also builds the partitions whose results it needs, but that have none.
    pub rebuilds_inputs: bool,
    /// Dot paths to retry in the latest build of each selected partition; empty for whole runs.
    pub steps: Vec<String>,
    pub max_runs: u32,
    pub author: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum BackfillFilter {
    #[default]
    All,
    Missing,
    Failed,
    Stale,
}

/// Whether a backfill builds the selected partitions, those that depend on them, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum BackfillScope {
    #[default]
    Selected,
    WithDownstream,
    /// For a user who retries the selected partition separately.
    OnlyDownstream,
}

/// A request, and the partitions that the leader has found for it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackfillPlan {
    pub request: BackfillRequest,
    /// The latest change that the leader had seen.
    pub seen: Stamp,
    /// Upstream pipelines come first.
    pub pipelines: Vec<PipelineTargets>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PipelineTargets {
    pub name: Arc<str>,
    /// Sorted by partition.
    pub targets: Arc<[BackfillTarget]>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackfillTarget {
    pub partition: PartitionId,
    /// False if it is in the plan only because it is upstream or downstream of a selected one.
    pub is_selected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TargetOutcome {
    Succeeded,
    Failed,
    /// It was not built, because an input has failed or is missing.
    Blocked,
    /// It needed no build, or no longer exists.
    Skipped,
}

/// The end of a target for which the backfill starts no run of its own.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ClosedTarget {
    pub pipeline: Arc<str>,
    pub partition: PartitionId,
    pub outcome: TargetOutcome,
    /// For a blocked target, a sentence that names the input.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackfillState {
    Running,
    Paused,
    Cancelled,
    Finished,
}

impl BackfillState {
    pub fn has_ended(self) -> bool {
        matches!(self, BackfillState::Cancelled | BackfillState::Finished)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackfillCounts {
    pub total: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub blocked: u32,
    pub skipped: u32,
}

impl BackfillCounts {
    /// The targets that have no outcome.
    pub fn open(self) -> u32 {
        self.total
            .saturating_sub(self.succeeded + self.failed + self.blocked + self.skipped)
    }

    fn add(&mut self, outcome: TargetOutcome) {
        match outcome {
            TargetOutcome::Succeeded => self.succeeded += 1,
            TargetOutcome::Failed => self.failed += 1,
            TargetOutcome::Blocked => self.blocked += 1,
            TargetOutcome::Skipped => self.skipped += 1,
        }
    }
}

/// How far a backfill has come in one pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PipelineProgress {
    pub name: Arc<str>,
    /// Empty once the backfill has ended. It is shared, so a copy of the state stays cheap.
    targets: Arc<[BackfillTarget]>,
    /// The outcome of the target with the same index, or None while that target is open.
    outcomes: Vec<Option<TargetOutcome>>,
    /// From the first period with a failed build to the last.
    pub failed_periods: Option<RangeInclusive<PartitionNo>>,
}

impl PipelineProgress {
    /// The targets that have no outcome, oldest first.
    pub fn open_targets(&self) -> impl Iterator<Item = &BackfillTarget> {
        let all = self.targets.iter().zip(&self.outcomes);
        all.filter(|(_, outcome)| outcome.is_none())
            .map(|(target, _)| target)
    }

    pub fn open_target(&self, partition: &PartitionId) -> Option<&BackfillTarget> {
        Some(&self.targets[self.open_index(partition)?])
    }

    pub fn is_open(&self, partition: &PartitionId) -> bool {
        self.open_index(partition).is_some()
    }

    /// The targets that are among these partitions, with their outcomes.
    pub fn among(
        &self,
        partitions: &InputPartitions,
    ) -> impl Iterator<Item = (&PartitionId, Option<TargetOutcome>)> {
        let start = self
            .targets
            .partition_point(|target| target.partition.number < partitions.first);
        (start..self.targets.len())
            .map(|index| (&self.targets[index].partition, self.outcomes[index]))
            .take_while(|(id, _)| id.number <= partitions.last)
            .filter(|(id, _)| partitions.contains(id))
    }

    fn open_index(&self, partition: &PartitionId) -> Option<usize> {
        let found = self
            .targets
            .binary_search_by(|target| target.partition.cmp(partition));
        found.ok().filter(|index| self.outcomes[*index].is_none())
    }

    /// Returns false unless the partition was an open target.
    pub fn close(&mut self, partition: &PartitionId, outcome: TargetOutcome) -> bool {
        let Some(index) = self.open_index(partition) else {
            return false;
        };
        self.outcomes[index] = Some(outcome);
        if outcome == TargetOutcome::Failed {
            let number = partition.number;
            let known = self.failed_periods.take().unwrap_or(number..=number);
            self.failed_periods = Some(number.min(*known.start())..=number.max(*known.end()));
        }
        true
    }

    fn drop_targets(&mut self) {
        self.targets = Arc::default();
        self.outcomes = Vec::new();
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Backfill {
    pub id: u64,
    pub request: Arc<BackfillRequest>,
    pub created: WallTime,
    /// A build that has started after this stamp can fulfil a target.
    pub(crate) since: Stamp,
    pub state: BackfillState,
    /// Upstream pipelines come first.
    pub pipelines: Vec<PipelineProgress>,
    pub counts: BackfillCounts,
    /// Why the first blocked target was not built.
    pub blocked_reason: Option<String>,
    /// How many of its runs have failed since one succeeded, or since a user set its state.
    failures_in_a_row: u32,
    /// Present while it is paused because of those failures.
    pub pause_reason: Option<String>,
}

impl BackfillPlan {
    pub fn target_count(&self) -> usize {
        self.pipelines
            .iter()
            .map(|planned| planned.targets.len())
            .sum()
    }
}

impl Backfill {
    pub fn progress_in(&self, pipeline: &str) -> Option<&PipelineProgress> {
        self.pipelines
            .iter()
            .find(|progress| *progress.name == *pipeline)
    }

    /// Records the outcome of a target. Returns false unless that target was open.
    pub(crate) fn close(
        &mut self,
        pipeline: &str,
        partition: &PartitionId,
        outcome: TargetOutcome,
    ) -> bool {
        let was_open = self
            .progress_mut(pipeline)
            .is_some_and(|progress| progress.close(partition, outcome));
        if was_open {
            self.counts.add(outcome);
        }
        was_open
    }

    /// Sets the state that a user has asked for.
    pub(crate) fn set_state(&mut self, state: BackfillState) {
        if state != self.state {
            self.state = state;
            self.failures_in_a_row = 0;
            self.pause_reason = None;
        }
    }

    /// Counts one of its runs that has ended. Returns whether it should pause for its failures.
    pub(crate) fn count_run(&mut self, status: RunStatus, failures_max: u32) -> bool {
        match status {
            RunStatus::Succeeded => self.failures_in_a_row = 0,
            RunStatus::Failed => self.failures_in_a_row += 1,
            RunStatus::Cancelled | RunStatus::Running => {}
        }
        self.state == BackfillState::Running && self.failures_in_a_row >= failures_max
    }

    pub(crate) fn pause_for_failures(&mut self, reason: String) {
        self.state = BackfillState::Paused;
        self.pause_reason = Some(reason);
    }

    fn progress_mut(&mut self, pipeline: &str) -> Option<&mut PipelineProgress> {
        self.pipelines
            .iter_mut()
            .find(|progress| *progress.name == *pipeline)
    }

    fn forget_pipeline(&mut self, name: &str) {
        let Some(progress) = self.progress_mut(name) else {
            return;
        };
        let open = progress.open_targets().count() as u32;
        progress.drop_targets();
        progress.failed_periods = None;

        // Whoever waits for the backfill must not take these partitions for built.
        if open > 0 {
            self.counts.blocked += open;
            self.blocked_reason
                .get_or_insert_with(|| format!("{name} was removed or reset"));
        }
    }
}

/// The backfills of a namespace. A clone shares its memory with the original.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Backfills {
    last_id: u64,
    unfinished: Arc<SortedMap<u64, Arc<Backfill>>>,
    /// In the order in which they have ended.
    ended: Arc<VecDeque<Arc<Backfill>>>,
}

impl Backfills {
    pub fn get(&self, id: u64) -> Option<&Backfill> {
        let ended = || self.ended.iter().rfind(|backfill| backfill.id == id);
        self.unfinished.get(&id).or_else(ended).map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Backfill> {
        self.ended.iter().map(Arc::as_ref).chain(self.unfinished())
    }

    /// Those that are running or paused, oldest first.
    pub fn unfinished(&self) -> impl Iterator<Item = &Backfill> {
        self.unfinished.values().map(Arc::as_ref)
    }

    pub fn running(&self) -> impl Iterator<Item = &Backfill> {
        self.unfinished()
            .filter(|backfill| backfill.state == BackfillState::Running)
    }

    /// Whether a running backfill has yet to build this partition.
    pub fn will_build(&self, pipeline: &str, partition: &PartitionId) -> bool {
        self.running()
            .filter_map(|backfill| backfill.progress_in(pipeline))
            .any(|progress| progress.is_open(partition))
    }

    /// Adds a backfill, and returns its id.
    pub(crate) fn create(&mut self, plan: BackfillPlan, now: WallTime) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        let counts = BackfillCounts {
            total: plan.target_count() as u32,
            ..BackfillCounts::default()
        };
        let pipelines = plan.pipelines.into_iter().map(|planned| PipelineProgress {
            name: planned.name,
            outcomes: vec![None; planned.targets.len()],
            targets: planned.targets,
            failed_periods: None,
        });
        let backfill = Backfill {
            id,
            request: Arc::new(plan.request),
            created: now,
            since: plan.seen,
            state: BackfillState::Running,
            pipelines: pipelines.collect(),
            counts,
            blocked_reason: None,
            failures_in_a_row: 0,
            pause_reason: None,
        };
        self.store(backfill);
        id
    }

    /// Lets `change` modify a backfill. None if there is no such backfill.
    pub(crate) fn change<T>(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Backfill) -> T,
    ) -> Option<T> {
        let Some(backfill) = Arc::make_mut(&mut self.unfinished).remove(&id) else {
            let mut ended = Arc::make_mut(&mut self.ended).iter_mut();
            let backfill = ended.rfind(|backfill| backfill.id == id)?;
            return Some(change(Arc::make_mut(backfill)));
        };
        let mut backfill = Arc::unwrap_or_clone(backfill);
        let result = change(&mut backfill);
        self.store(backfill);
        Some(result)
    }

    fn store(&mut self, mut backfill: Backfill) {
        if backfill.counts.open() == 0 {
            backfill.set_state(BackfillState::Finished);
        }
        if !backfill.state.has_ended() {
            Arc::make_mut(&mut self.unfinished).insert(backfill.id, Arc::new(backfill));
            return;
        }
        for progress in &mut backfill.pipelines {
            progress.drop_targets();
        }
        Arc::make_mut(&mut self.ended).push_back(Arc::new(backfill));
    }

    /// Records the end of a run that the backfill `id` has started.
    pub(crate) fn on_run_ended(
        &mut self,
        id: u64,
        pipeline: &str,
        partitions: &PartitionRange,
        has_built: bool,
    ) {
        let outcome = if has_built {
            TargetOutcome::Succeeded
        } else {
            TargetOutcome::Failed
        };
        self.change(id, |backfill| {
            // A cancelled backfill has dropped its targets, but its last runs were still stopping.
            for partition in partitions.ids() {
                if backfill.state == BackfillState::Cancelled {
                    backfill.counts.add(outcome);
                } else {
                    backfill.close(pipeline, &partition, outcome);
                }
            }
        });
    }

    /// Gives up the targets in a pipeline whose partition numbers have lost their meaning.
    pub(crate) fn forget_pipeline(&mut self, name: &str) {
        let affected: Vec<u64> = self
            .iter()
            .filter(|backfill| backfill.progress_in(name).is_some())
            .map(|backfill| backfill.id)
            .collect();
        for id in affected {
            self.change(id, |backfill| backfill.forget_pipeline(name));
        }
    }

    /// Keeps the `kept` backfills that have ended last. Each counts once for every pipeline in it.
    pub(crate) fn forget_old(&mut self, kept: usize) {
        let size = |backfill: &Arc<Backfill>| backfill.pipelines.len().max(1);
        let mut total: usize = self.ended.iter().map(size).sum();
        while total > kept
            && let Some(oldest) = Arc::make_mut(&mut self.ended).pop_front()
        {
            total -= size(&oldest);
        }
    }
}
