//! One deployed pipeline: its versions, its records, and its active and queued runs.
//!
//! A run is queued until `max_runs` allows it to start. What starts runs depends on the kind of
//! pipeline. Without partitions, each event makes a run due (`due_runs.rs`). With them, the leader
//! derives what to start from the records in `partition_rows.rs`.

use std::collections::VecDeque;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_interpreter::state::footprint;
use dagmar_run_log::RunStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::{Digest, RunId, RunNo};
use dagmar_types::partition::{PartitionId, PartitionRange};
use dagmar_types::reference::ReferenceSource;
use dagmar_types::time::{Span, WallTime};

use super::ScheduleTick;
use super::adoptions::Adoptions;
use super::build::{Build, Input, InputPlan, Stamp};
use super::due_runs::{DueEvent, DueRun};
use super::expectations::Expectations;
use super::object_watch::ObjectWatch;
use super::observations::Observations;
use super::partition_rows::{PartitionRow, PartitionRows};
use super::release::Rollout;
use super::rolled_back::RolledBackVersions;
use crate::alerts::OpenFailures;

/// A deployed pipeline without its definition, and its entries in indexes and releases.
pub(crate) const PIPELINE_FOOTPRINT: u64 = 8_192;
/// An object that a pipeline has seen in a bucket.
pub(crate) const OBJECT_FOOTPRINT: u64 = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeployedPipeline {
    pub(crate) created: WallTime,
    /// The latest change to anything here. During a change, it is the stamp of that change.
    pub(crate) changed: Stamp,
    /// When the first version became current. An earlier pipeline of this name had other versions.
    pub(crate) first_activated: Stamp,
    /// When the current version became current.
    pub(crate) activated: Stamp,
    /// When the records of builds were last empty: at the first deploy, or at a reset. A build that
    /// started earlier cannot have read any partition that is recorded now.
    pub(crate) reset: Stamp,
    /// By number. Never empty. They are shared, because most changes copy the pipeline.
    pub versions: SortedMap<u32, Arc<PipelineVersion>>,
    /// The number of the current version, from which the next three fields come.
    pub current: u32,
    pub description: String,
    pub settings: PipelineSettings,
    pub(crate) children: Vec<String>,
    /// The memory of what only a deploy or a rollback changes.
    pub(crate) definition_footprint: u64,
    pub rollout: Rollout,
    pub rolled_back: RolledBackVersions,
    pub paused_by: Option<String>,
    /// Times before this one were not missed, but skipped by a pause.
    pub(crate) resumed_at: WallTime,
    /// The first scheduled time that has not been handled.
    pub next_time: Option<WallTime>,
    /// The leader's clock when it last handled the schedule. If `next_time` is not after this, the
    /// leader saw that time come, but the namespace had no room for another due run. Such times are
    /// delayed rather than missed.
    pub(crate) handled_until: WallTime,
    pub partitions: PartitionRows,
    pub adoptions: Adoptions,
    pub(crate) expectations: Expectations,
    pub observations: Observations,
    /// The pipelines in which its builds have had sources, under any version.
    pub(crate) built_from: SortedSet<Arc<str>>,
    /// Without partitions: of the builds that have ended, the one that started last.
    pub last_build: Option<Build>,
    /// Without partitions: of the builds that have succeeded, the one that started last.
    pub last_success: Option<Build>,
    /// Without partitions: when a build first succeeded.
    pub(crate) first_success: Option<Stamp>,
    /// Without partitions: the upstream runs that have succeeded since the last trigger.
    pub successes: SortedMap<String, RunId>,
    /// The partitions of those runs, by pipeline.
    pub(crate) success_partitions: SortedMap<String, PartitionRange>,
    /// Present if the current version has `on.objects`.
    pub(crate) objects: Option<ObjectWatch>,
    /// Without partitions: the runs that events have called for, oldest first.
    pub due: VecDeque<DueRun>,
    pub last_run: Option<PipelineRun>,
    pub results: LatestResults,
    /// The hashes of the latest idempotency keys with their runs, oldest first.
    pub(crate) keyed_runs: VecDeque<(Digest, RunId)>,
    pub(crate) failures: OpenFailures,
    /// The runs that have been admitted and have not ended.
    pub(crate) active: SortedMap<RunNo, AdmittedRun>,
    /// Runs that exist and wait for admission. They go before all due runs.
    pub(crate) queued: SortedMap<RunNo, AdmittedRun>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PipelineVersion {
    pub number: u32,
    /// The blob with the submission from which runs start.
    pub template: Digest,
    /// The hash of its parameters, which a run must match in order to count as a build.
    pub parameters: Digest,
    /// The parameters that were deployed without a value, so that every run has to give its own.
    pub open_parameters: Vec<String>,
    /// What the deployed values refer to. Sorted, without duplicates.
    pub references: Vec<ReferenceSource>,
    pub created: WallTime,
    /// A name and a role.
    pub author: (String, String),
    pub commit: String,
    pub is_dirty: bool,
    /// Whether `project` is a repository, and so the same in every checkout.
    pub has_remote: bool,
    pub project: String,
    pub file: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PipelineRun {
    pub id: RunId,
    pub status: RunStatus,
    pub version: u32,
    pub submitted: WallTime,
}

/// When builds of a pipeline last succeeded and failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LatestResults {
    pub success: Option<LatestSuccess>,
    pub failure: Option<WallTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LatestSuccess {
    pub ended: WallTime,
    pub duration: Span,
}

impl LatestResults {
    pub(crate) fn record(&mut self, status: RunStatus, submitted: WallTime, ended: WallTime) {
        match status {
            RunStatus::Succeeded => {
                self.success = Some(LatestSuccess {
                    ended,
                    duration: ended.since(submitted),
                });
            }
            RunStatus::Failed => self.failure = Some(ended),
            RunStatus::Running | RunStatus::Cancelled => {}
        }
    }
}

/// A run that is active or queued in its pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AdmittedRun {
    pub(crate) id: RunId,
    pub(crate) partitions: Option<PartitionRange>,
    pub(crate) backfill: Option<u64>,
    /// What it will read. None until the leader has worked that out.
    pub(crate) plan: Option<InputPlan>,
}

impl AdmittedRun {
    pub fn is_for(&self, id: &PartitionId) -> bool {
        let partitions = self.partitions.as_ref();
        partitions.is_some_and(|own| own.contains(id))
    }

    fn overlaps(&self, other: &PartitionRange) -> bool {
        let partitions = self.partitions.as_ref();
        partitions.is_some_and(|own| own.overlaps(other))
    }

    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().flat_map(PartitionRange::ids)
    }
}

impl DeployedPipeline {
    pub fn current_version(&self) -> &PipelineVersion {
        &self.versions[&self.current]
    }

    /// The memory that counts against the state limit. Partitions and due runs have their own limits.
    pub(crate) fn footprint(&self) -> u64 {
        let entries = self.keyed_runs.len() + self.observations.len() + self.failures.len();
        let objects = self.objects.as_ref().map_or(0, |watch| watch.seen.len());
        self.definition_footprint
            + self.adoptions.footprint()
            + footprint::ENTRY * entries as u64
            + OBJECT_FOOTPRINT * objects as u64
    }

    /// Call this after a deploy or a rollback.
    pub(crate) fn measure_definition(&mut self) {
        let current = (&self.description, &self.settings, &self.children);
        let definition = (
            current,
            &self.versions,
            &self.rolled_back,
            &self.expectations,
        );
        self.definition_footprint =
            PIPELINE_FOOTPRINT + dagmar_types::footprint::of_stored(&definition);
    }

    /// For a pipeline without partitions: the build on which a partition that ends at `period_end`
    /// may be built. None if the latest build has failed, or started too early to have its data.
    pub fn success_since(&self, period_end: WallTime) -> Option<&Build> {
        self.last_build
            .as_ref()
            .filter(|build| build.has_succeeded() && build.started.time >= period_end)
    }

    /// The row of a partition, marked as changed. Call this only inside `Deployments::change`.
    pub(crate) fn row_mut(&mut self, partition: &PartitionId) -> &mut PartitionRow {
        self.partitions.change(partition, self.changed)
    }

    /// Whether the numbers of the recorded partitions would lose their meaning with these settings.
    pub fn needs_reset(&self, new: &PipelineSettings) -> bool {
        self.settings.partition.is_some() && !self.has_periods_of(new)
    }

    /// Whether a partition number stands for the same time here and with the `other` settings.
    pub(crate) fn has_periods_of(&self, other: &PipelineSettings) -> bool {
        match (&self.settings.partition, &other.partition) {
            (Some(own), Some(other)) => own.has_same_periods(other),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    /// Makes these settings current. `baseline` has the objects that exist below their URL.
    pub(crate) fn adopt_settings(
        &mut self,
        settings: PipelineSettings,
        baseline: Option<ObjectWatch>,
        now: WallTime,
    ) {
        let is_first_deploy = self.activated == Stamp::default();
        if is_first_deploy {
            self.first_activated = self.changed;
        }
        if is_first_deploy || !self.has_periods_of(&settings) {
            self.reset = self.changed;
            self.partitions = PartitionRows::default();
            self.adoptions = Adoptions::default();
            self.expectations = Expectations::default();
            self.observations = Observations::default();
            self.built_from.clear();
            self.last_build = None;
            self.last_success = None;
            self.first_success = None;
            self.successes.clear();
            self.due.clear();
            self.objects = None;
        }
        self.activated = self.changed;
        self.watch_objects(&settings, baseline, now);
        self.successes
            .retain(|upstream, _| is_triggered_by(&settings, upstream));
        self.settings = settings;
    }

    /// The run that a request with this idempotency key has started.
    pub fn run_with_key(&self, key: &str) -> Option<&RunId> {
        let key = Digest::of(key.as_bytes());
        self.keyed_runs
            .iter()
            .find(|(other, _)| *other == key)
            .map(|(_, run)| run)
    }

    pub(crate) fn remember_key(&mut self, key: &str, run: RunId, capacity: usize) {
        self.keyed_runs.push_back((Digest::of(key.as_bytes()), run));
        self.keyed_runs
            .drain(..self.keyed_runs.len().saturating_sub(capacity));
    }

    /// The runs that have been admitted and have not ended, oldest first.
    pub fn active_runs(&self) -> impl ExactSizeIterator<Item = &RunId> {
        self.active.values().map(|run| &run.id)
    }

    /// The runs that exist and wait for admission, oldest first.
    pub fn queued_runs(&self) -> impl ExactSizeIterator<Item = &RunId> {
        self.queued.values().map(|run| &run.id)
    }

    /// The runs that are active or queued.
    pub fn live_runs(&self) -> impl Iterator<Item = &AdmittedRun> {
        self.active.values().chain(self.queued.values())
    }

    pub fn has_live_run(&self, partition: &PartitionId) -> bool {
        self.live_runs().any(|run| run.is_for(partition))
    }

    /// The partitions with a run that is active or queued, whether or not that run counts as a build.
    pub fn busy_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.live_runs().flat_map(AdmittedRun::partition_ids)
    }

    pub fn active_runs_of_backfill(&self, id: u64) -> impl Iterator<Item = RunNo> {
        self.active
            .iter()
            .filter(move |(_, run)| run.backfill == Some(id))
            .map(|(run, _)| *run)
    }

    /// The active run that keeps a queued run waiting because both are for the same partition.
    pub(crate) fn active_run_for_partition_of(&self, queued: RunNo) -> Option<&RunId> {
        let partitions = self.queued.get(&queued)?.partitions.as_ref()?;
        self.active
            .values()
            .find(|run| run.overlaps(partitions))
            .map(|run| &run.id)
    }

    /// Whether it has runs that are due, queued or active.
    pub(crate) fn is_busy(&self) -> bool {
        self.run_count() > 0 || !self.due.is_empty()
    }

    /// Makes a run of a pipeline without partitions due.
    pub(crate) fn on_event(&mut self, event: DueEvent, last_ticket: &mut u64) {
        *last_ticket += 1;
        self.due.push_back(DueRun::new(*last_ticket, event));
    }

    /// Collects the successes of upstream pipelines, and makes a run due once each of them has one.
    pub(crate) fn on_upstream_success(
        &mut self,
        upstream: &str,
        run: RunId,
        partition: Option<PartitionRange>,
        last_ticket: &mut u64,
    ) {
        self.successes.insert(upstream.to_owned(), run);
        match partition {
            Some(partition) => self
                .success_partitions
                .insert(upstream.to_owned(), partition),
            None => self.success_partitions.remove(upstream),
        };
        let is_complete =
            triggering_pipelines(&self.settings).all(|name| self.successes.contains_key(name));
        if !is_complete {
            return;
        }

        let mut partitions = std::mem::take(&mut self.success_partitions);
        partitions.retain(|name, _| self.successes.contains_key(name));
        let inputs = partitions.into_iter().map(|(name, partition)| Input {
            pipeline: name.into(),
            partitions: Some(partition.into()),
        });
        let runs = std::mem::take(&mut self.successes).into_values().collect();
        *last_ticket += 1;
        self.due.push_back(DueRun {
            inputs: inputs.collect(),
            ..DueRun::new(*last_ticket, DueEvent::Successes(runs))
        });
    }

    /// The due runs that may start now, in order.
    pub(crate) fn startable(&self) -> impl Iterator<Item = &DueRun> {
        let free = if self.paused_by.is_some() {
            0
        } else {
            self.runs_left()
        };
        self.due.iter().take(free)
    }

    pub(crate) fn remove_due(&mut self, ticket: u64) {
        if let Some(index) = self.due.iter().position(|due| due.ticket == ticket) {
            self.due.remove(index);
        }
    }

    /// Whether a run cannot start before the leader has worked out which partitions it reads.
    pub(crate) fn needs_plan(&self, run: &AdmittedRun) -> bool {
        run.partitions.is_some()
            && run.plan.is_none()
            && upstream_pipelines(&self.settings).next().is_some()
    }

    /// Admits the queued runs that may start, and returns them.
    pub(crate) fn admit_queued(&mut self) -> Vec<RunNo> {
        if self.queued.is_empty() {
            return Vec::new();
        }
        // A pipeline without partitions may have thousands of active runs, and never needs this.
        let mut busy = None;
        let mut free = self.runs_left();
        let mut admitted = Vec::new();
        for (number, run) in &self.queued {
            if free == 0 {
                break;
            }
            if let Some(partitions) = &run.partitions {
                let busy = busy.get_or_insert_with(|| self.active_partitions());
                // Later runs do not overtake it in any of its partitions.
                let count_before = busy.len();
                busy.extend(partitions.ids());
                if busy.len() < count_before + partitions.count() {
                    continue;
                }
            }
            // A run that waits for its plan counts here, so that no later run overtakes it.
            free -= 1;
            if !self.needs_plan(run) {
                admitted.push(*number);
            }
        }
        for number in &admitted {
            self.active.extend(self.queued.remove_entry(number));
        }
        admitted
    }

    /// Whether one more run could start at once.
    pub fn can_start_at_once(&self, partitions: Option<&PartitionRange>) -> bool {
        self.runs_left() > self.queued.len()
            && partitions.is_none_or(|own| self.live_runs().all(|run| !run.overlaps(own)))
    }

    /// The runs that exist and have not ended.
    pub(super) fn run_count(&self) -> usize {
        self.active.len() + self.queued.len()
    }

    /// How many more runs `max_runs` allows to be active.
    pub fn runs_left(&self) -> usize {
        let limit = self
            .settings
            .max_runs
            .map_or(usize::MAX, |limit| limit as usize);
        limit.saturating_sub(self.active.len())
    }

    fn active_partitions(&self) -> SortedSet<PartitionId> {
        let active = self.active.values();
        active.flat_map(AdmittedRun::partition_ids).collect()
    }

    /// Makes the runs of the tick due, and moves on in the schedule.
    pub(crate) fn on_tick(&mut self, tick: ScheduleTick, last_ticket: &mut u64) {
        for time in tick.times {
            self.on_event(DueEvent::Time(time), last_ticket);
        }
        self.next_time = tick.next_time;
        self.handled_until = tick.until;
    }

    pub(crate) fn on_run_invalidated(&mut self, run: &RunId) {
        if let Some(last) = &mut self.last_run
            && last.id == *run
            && last.status == RunStatus::Succeeded
        {
            last.status = RunStatus::Failed;
        }
    }

    pub(crate) fn detach_from_backfill(&mut self, run: RunNo) {
        if let Some(admitted) = self.active.get_mut(&run) {
            admitted.backfill = None;
        }
    }

    /// Removes a run that has ended. None if the run is not of this pipeline.
    pub(crate) fn release(&mut self, number: RunNo, status: RunStatus) -> Option<AdmittedRun> {
        let run = self
            .active
            .remove(&number)
            .or_else(|| self.queued.remove(&number))?;
        if let Some(last) = &mut self.last_run
            && last.id == run.id
        {
            last.status = status;
        }
        Some(run)
    }

    /// The build that `NAME@latest` means. With partitions, the newest period wins, so that the
    /// repair of an old day does not replace today's result.
    pub fn latest_success(&self) -> Option<&Build> {
        self.latest_result().map(|(_, build)| build)
    }

    /// The [latest success](Self::latest_success), with its partition.
    pub fn latest_result(&self) -> Option<(Option<PartitionId>, &Build)> {
        if self.settings.partition.is_none() {
            return Some((None, self.last_success.as_ref()?));
        }
        self.partitions
            .newest_successes()
            .max_by_key(|(id, build)| (id.number, build.started.stamp))
            .map(|(id, build)| (Some(id), build))
    }

    /// All builds of which it has a record, each with its partition.
    pub(super) fn builds(&self) -> impl Iterator<Item = (Option<PartitionId>, &Build)> {
        let rows = self.partitions.iter();
        let whole = self.last_build.iter().chain(&self.last_success);
        rows.filter_map(|(id, row)| Some((Some(id), row.build.as_ref()?)))
            .chain(whole.map(|build| (None, build)))
    }

    /// The records that it has of the latest builds of some partitions, or of the whole pipeline.
    pub fn builds_of(
        &self,
        partitions: Option<&PartitionRange>,
    ) -> Box<dyn Iterator<Item = &Build> + '_> {
        match partitions {
            Some(range) => Box::new(range.ids().filter_map(|id| self.partitions.build(&id))),
            None => Box::new(self.last_build.iter().chain(&self.last_success)),
        }
    }

    /// Records the start or the end of a build, unless a later build is recorded already.
    pub(crate) fn record_build(&mut self, partition: Option<&PartitionId>, mut build: Build) {
        let inputs = build
            .inputs
            .iter_mut()
            .filter(|input| input.partitions.is_some());
        let names = inputs
            .map(|input| &mut input.pipeline)
            .chain(build.children.iter_mut().map(|child| &mut child.pipeline))
            .chain(
                build
                    .inherited
                    .iter_mut()
                    .map(|source| &mut source.pipeline),
            );
        for name in names {
            if let Some(known) = self.built_from.get(&*name) {
                // Thousands of records can share one copy of the name.
                *name = known.clone();
            } else {
                self.built_from.insert(name.clone());
            }
        }

        let has_succeeded = build.status == RunStatus::Succeeded;
        if let Some(partition) = partition {
            self.observations.forget_ready(partition);
            self.observations.forget_staleness(partition);
            let adopted_at = self
                .adoption(partition)
                .map(|adoption| adoption.moment.time);
            let row = self.row_mut(partition);
            row.first_success = row.first_success.or(adopted_at);
            if has_succeeded && row.first_success.is_none() {
                row.first_success = build.ended.map(|ended| ended.time);
            }
            if let Some(previous) = &row.build
                && previous.started.stamp < build.started.stamp
            {
                row.previous_run = Some(previous.run.clone());
            }
            build.replace_earlier(&mut row.build);
        } else if let Some(ended) = build.ended {
            if has_succeeded {
                self.first_success = self.first_success.into_iter().chain([ended.stamp]).min();
                build.clone().replace_earlier(&mut self.last_success);
            }
            build.replace_earlier(&mut self.last_build);
        }
    }

    /// Changes the records of one generation of a run, where that is still a latest build.
    pub(crate) fn amend_build(
        &mut self,
        partitions: Option<&PartitionRange>,
        run: &RunId,
        generation: u32,
        amend: impl Fn(&mut Build),
    ) {
        let is_meant = |build: &Build| build.run == *run && build.generation == generation;
        let Some(partitions) = partitions else {
            for build in self.last_build.iter_mut().chain(&mut self.last_success) {
                if is_meant(build) {
                    amend(build);
                }
            }
            return;
        };
        for id in partitions.ids() {
            if self.partitions.build(&id).is_some_and(is_meant)
                && let Some(build) = &mut self.row_mut(&id).build
            {
                amend(build);
            }
        }
    }
}

/// The names of the pipelines on which these settings depend. A name may occur more than once.
pub(super) fn upstream_pipelines(settings: &PipelineSettings) -> impl Iterator<Item = &str> {
    settings
        .dependencies()
        .map(|dependency| dependency.pipeline.as_str())
}

/// The pipelines whose successes make runs due. A pipeline with partitions has no due runs.
pub(super) fn triggering_pipelines(settings: &PipelineSettings) -> impl Iterator<Item = &str> {
    let has_due_runs = settings.partition.is_none();
    let upstream = has_due_runs.then(|| upstream_pipelines(settings));
    upstream.into_iter().flatten()
}

pub(super) fn is_triggered_by(settings: &PipelineSettings, upstream: &str) -> bool {
    triggering_pipelines(settings).any(|name| name == upstream)
}
