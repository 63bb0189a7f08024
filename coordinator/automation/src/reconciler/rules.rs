//! The status of one partition, and whether to build it, as a pure function.
//!
//! The result depends only on the current settings, the records and the time, and never on the order
//! in which a leader has learnt of them. So nothing is lost if a condition comes to hold during a
//! pause, an outage or a deploy.
//!
//! The conditions of a partition are its due time, its upstream partitions and its objects.
//! Historical partitions are those that were due before they were deployed. Start reading at
//! [`Rules::status`].

use std::cell::Cell;
use std::sync::Arc;

use dagmar_run_log::RunStatus;
use dagmar_run_log::alert::PartitionProblem;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::TriggerKind;
use dagmar_types::error::Error;
use dagmar_types::partition::{Calendar, Mapping, PartitionId, PartitionNo};
use dagmar_types::schedule::Schedule;
use dagmar_types::time::{Span, WallTime};

use super::facts::Facts;
use super::partition_status::{
    MissingReason, MissingResult, Obstacle, PartitionState, PartitionStatus, RefreshDelay,
    StaleReason, UpstreamState,
};
use super::staleness::Staleness;
use crate::deployment::{
    Adoption, Build, ChildBuild, DeployedPipeline, Input, InputKeys, InputPartitions, ON_TIME,
    PartitionRow, Stamp, has_conditions, inputs_per_partition,
};

const DEFAULT_CATCH_UP: Span = Span::from_secs(7 * 24 * 3_600);
/// How many unfinished partitions of one dependency are listed. A window can have millions.
pub(super) const OBSTACLES_MAX: usize = 1_000;
/// The end of a period that lies beyond the calendar.
const END_OF_TIME: WallTime = WallTime(i64::MAX);

/// Everything on which the status of the partitions of one pipeline depends.
pub struct Rules<'a> {
    pub(super) facts: &'a Facts,
    staleness: &'a Staleness,
    pub(super) now: WallTime,
    pub(super) name: &'a Arc<str>,
    pub(super) pipeline: &'a DeployedPipeline,
    pub(super) calendar: Calendar<'a>,
    schedule: Option<Schedule>,
    pub(super) upstreams: Vec<Upstream<'a>>,
    /// The last result of [`Rules::due`]. It is slow to compute, and the same for all keys.
    last_due: Cell<Option<(PartitionNo, WallTime)>>,
    pub(super) inputs_per_partition: u64,
    /// The work done so far; see `input_budget`. An early end of a check saves nothing here, because
    /// the alert about such a partition visits all its inputs.
    pub(super) checked_inputs: Cell<u64>,
}

/// A dependency in the current settings.
pub(super) struct Upstream<'a> {
    pub(crate) name: Arc<str>,
    pub(crate) mapping: Mapping,
    /// Whether a build takes its results, and does not only wait for it.
    pub(crate) is_referenced: bool,
    /// None if it is not deployed.
    pub(crate) pipeline: Option<&'a DeployedPipeline>,
    /// None unless it has partitions.
    pub(crate) calendar: Option<Calendar<'a>>,
}

/// What a new build of a partition would find upstream.
#[derive(Default)]
struct InputCheck {
    obstacles: Vec<Obstacle>,
    has_stale_input: bool,
    latest_success: Option<WallTime>,
    /// For each other pipeline, when one of the needed partitions last succeeded.
    arrivals: SortedMap<Arc<str>, Stamp>,
    /// The pipelines from which something is needed that will not be built by itself.
    incomplete: SortedSet<Arc<str>>,
    latest_adoption: Stamp,
    missing_results: Vec<MissingResult>,
}

/// What has made a partition on which others may build.
#[derive(PartialEq, Eq)]
pub(super) enum Origin<'a> {
    Build(&'a Build),
    Adoption(&'a Adoption),
}

/// The condition that was the last to hold.
struct LastCondition {
    time: WallTime,
    trigger: TriggerKind,
}

impl<'a> Rules<'a> {
    /// None unless the pipeline is deployed and has partitions. Fails only if this program lacks a
    /// time zone that a pipeline was deployed with.
    pub(super) fn new(
        facts: &'a Facts,
        staleness: &'a Staleness,
        name: &str,
        now: WallTime,
    ) -> Result<Option<Self>, Error> {
        let Some((name, pipeline)) = facts.pipelines.get_key_value(name) else {
            return Ok(None);
        };
        let Some(calendar) = pipeline.settings.calendar()? else {
            return Ok(None);
        };

        let mut upstreams = Vec::new();
        for dependency in pipeline.settings.dependencies() {
            let upstream = facts.get(&dependency.pipeline);
            let partitioning = upstream.and_then(|upstream| upstream.settings.partition.as_ref());
            upstreams.push(Upstream {
                name: dependency.pipeline.as_str().into(),
                mapping: dependency.mapping,
                is_referenced: pipeline.settings.referenced.contains(dependency),
                pipeline: upstream,
                calendar: partitioning.map(Calendar::new).transpose()?,
            });
        }
        let settings_of = |name: &str| Some(&facts.get(name)?.settings);
        Ok(Some(Rules {
            facts,
            staleness,
            now,
            name,
            pipeline,
            calendar,
            schedule: pipeline.settings.cluster_schedule()?,
            upstreams,
            last_due: Cell::new(None),
            inputs_per_partition: inputs_per_partition(&pipeline.settings, &settings_of),
            checked_inputs: Cell::new(0),
        }))
    }

    pub fn pipeline(&self) -> &'a DeployedPipeline {
        self.pipeline
    }

    pub fn calendar(&self) -> &Calendar<'a> {
        &self.calendar
    }

    pub fn status(&self, id: &PartitionId) -> PartitionStatus {
        let row = self.pipeline.partitions.get(id);
        let mut status = if let Some(build) = row.and_then(|row| row.build.as_ref()) {
            self.status_with_build(id, build)
        } else if self.pipeline.adoption(id).is_some() {
            return self.status_when_adopted(id);
        } else {
            self.status_without_build(id, row)
        };

        // A deadline is about the first delivery, so a later repair does not make a partition late.
        if let Some(limit) = self.pipeline.settings.deadline
            && row.is_none_or(|row| row.first_success.is_none())
            && self.pipeline.is_expected(id)
        {
            let deadline = self.due(id.number).plus(limit);
            status.is_late = self.now >= deadline;
            if !status.is_late {
                status.expire_by(deadline);
            }
        }
        status
    }

    /// The first scheduled time at or after the end of a period. Without a schedule, its end.
    pub fn due(&self, number: PartitionNo) -> WallTime {
        if let Some((known, due)) = self.last_due.get()
            && known == number
        {
            return due;
        }
        let end = self.end(number);
        let due = match &self.schedule {
            Some(schedule) => schedule
                .next_time(end.minus(Span(1)))
                .unwrap_or(END_OF_TIME),
            None => end,
        };
        self.last_due.set(Some((number, due)));
        due
    }

    /// The upstream data that a new build of this partition would lack.
    pub fn unmet(&self, id: &PartitionId) -> Vec<Obstacle> {
        self.check_inputs(id).obstacles
    }

    /// The results to which a new build of this partition would refer in vain.
    pub(super) fn missing_results(&self, id: &PartitionId) -> Vec<MissingResult> {
        if self.pipeline.settings.referenced.is_empty() {
            return Vec::new();
        }
        self.check_inputs(id).missing_results
    }

    /// What the latest build of a partition has had built by child runs.
    pub(super) fn children(&self, id: &PartitionId) -> &'a [ChildBuild] {
        match self.pipeline.partitions.build(id) {
            Some(build) => &build.children,
            None => &[],
        }
    }

    pub(super) fn lacks_object(&self, id: &PartitionId) -> bool {
        self.pipeline.settings.triggers.objects.is_some()
            && self.pipeline.partitions.objects(id).is_none()
    }

    pub(super) fn end(&self, number: PartitionNo) -> WallTime {
        self.calendar.end_time(number).unwrap_or(END_OF_TIME)
    }

    fn status_with_build(&self, id: &PartitionId, build: &Build) -> PartitionStatus {
        if build.status == RunStatus::Running {
            return PartitionStatus::of(PartitionState::Running);
        }
        let reason = self.staleness.reason_of(self.facts, self.name, id);
        let change = reason
            .as_ref()
            .and_then(|reason| self.changed_input(build, reason));
        let status = PartitionStatus::of(match reason {
            _ if !build.has_succeeded() => PartitionState::Failed,
            Some(reason) => PartitionState::Stale(reason),
            None => PartitionState::Done,
        });
        self.with_refresh(id, status, change)
    }

    fn status_when_adopted(&self, id: &PartitionId) -> PartitionStatus {
        let reason = self.staleness.reason_of(self.facts, self.name, id);
        let change = match &reason {
            Some(StaleReason::ObjectChanged) => Some(TriggerKind::Object),
            Some(StaleReason::InputChanged { .. }) => Some(TriggerKind::Success),
            _ => None,
        };
        let state = reason.map_or(PartitionState::Done, PartitionState::Stale);
        self.with_refresh(id, PartitionStatus::of(state), change)
    }

    /// Adds whether `refresh` rebuilds a partition of which this kind of input has changed.
    fn with_refresh(
        &self,
        id: &PartitionId,
        mut status: PartitionStatus,
        change: Option<TriggerKind>,
    ) -> PartitionStatus {
        // With the same inputs, a rebuild would fail or be stale again, and be repeated for ever.
        let (Some(window), Some(trigger)) = (self.pipeline.settings.refresh, change) else {
            return status;
        };
        let end = self.end(id.number);
        if self.now < end {
            // The clock was set back. A run that started now would not count.
            status.expire_by(end);
        } else if self.now <= end.plus(window) {
            status.expire_by(just_after(end.plus(window)));
            status.refresh_delay = self.refresh_delay(id);
            // As for a first build, a pause holds back the launch rather than the decision.
            if matches!(status.refresh_delay, None | Some(RefreshDelay::Paused)) {
                status.start = Some(trigger);
            }
        }
        status
    }

    fn refresh_delay(&self, id: &PartitionId) -> Option<RefreshDelay> {
        let inputs = self.check_inputs(id);
        let mut children = self.children(id).iter();
        if let Some(obstacle) = inputs
            .obstacles
            .iter()
            .find(|obstacle| !obstacle.is_running())
        {
            Some(RefreshDelay::Obstacle(obstacle.clone()))
        } else if inputs.has_stale_input {
            Some(RefreshDelay::StaleInput)
        } else if let Some(missing) = inputs.missing_results.first() {
            Some(RefreshDelay::MissingResult(missing.clone()))
        } else if children.any(|child| self.is_child_rolled_back(child)) {
            Some(RefreshDelay::RolledBackChild)
        } else if let Some(delay) = self.delay_by_used_results(id) {
            Some(delay)
        } else if !inputs.obstacles.is_empty() {
            Some(RefreshDelay::InputRunning)
        } else if self.pipeline.paused_by.is_some() {
            Some(RefreshDelay::Paused)
        } else {
            None
        }
    }

    /// A rollback also reaches a build through the exact results that it has used, such as the target
    /// of an alias: by their versions, or by a stale partition behind them.
    fn delay_by_used_results(&self, id: &PartitionId) -> Option<RefreshDelay> {
        let build = self.pipeline.partitions.build(id)?;
        for source in build.inherited.iter() {
            // For a dependency, `check_inputs` knows what a rebuild would read instead.
            let through = source.through.as_ref();
            if self
                .upstreams
                .iter()
                .any(|upstream| Some(&upstream.name) == through)
            {
                continue;
            }
            let reason = self.staleness.reason(self.facts, vec![source.clone()]);
            let Some(StaleReason::Inherited { cause, .. }) = reason else {
                continue;
            };
            match *cause {
                StaleReason::RolledBack { .. } => return Some(RefreshDelay::RolledBackResult),
                // A partition must not wait for itself.
                StaleReason::InputStale { .. } if source.pipeline != *self.name => {
                    return Some(RefreshDelay::StaleInput);
                }
                _ => {}
            }
        }
        None
    }

    fn is_child_rolled_back(&self, child: &ChildBuild) -> bool {
        self.facts.get(&child.pipeline).is_some_and(|pipeline| {
            let latest = pipeline.build_of_child(child);
            latest.is_some_and(|build| pipeline.first_rolled_back(build.versions()).is_some())
        })
    }

    /// Which kind of direct input differs from what a build has read, if any does.
    fn changed_input(&self, build: &Build, reason: &StaleReason) -> Option<TriggerKind> {
        match reason {
            StaleReason::ObjectChanged => Some(TriggerKind::Object),
            StaleReason::InputChanged { .. } => Some(TriggerKind::Success),
            StaleReason::InputStale { .. } => None,
            // One adoption or deploy can outdate years, and must not start them by surprise.
            StaleReason::InputNotRead { .. } => None,
            // A user may still adopt the build, or deploy a fix first.
            StaleReason::RolledBack { .. } => None,
            // A rebuild would run the child again, over the repair. That is for a user to decide.
            StaleReason::ChildChanged { .. } => None,
            // A newer success of a pipeline without partitions usually changes nothing. It does if
            // the build had no good one to read.
            StaleReason::Flaw(_) => {
                let is_newer = |input| self.has_newer_result(input, build.started.stamp);
                build
                    .inputs
                    .iter()
                    .any(is_newer)
                    .then_some(TriggerKind::Success)
            }
            // A newer success of one pipeline does not replace a stale result of another.
            StaleReason::Inherited { through, .. } => {
                let mut inputs = build.inputs.iter();
                let input = inputs.find(|input| input.pipeline == *through)?;
                self.has_newer_result(input, build.started.stamp)
                    .then_some(TriggerKind::Success)
            }
        }
    }

    /// Whether an input that had no partitions is still a dependency, and has been deployed or has
    /// run after `stamp`.
    fn has_newer_result(&self, input: &Input, stamp: Stamp) -> bool {
        let dependency = self
            .upstreams
            .iter()
            .find(|upstream| upstream.name == input.pipeline);
        let Some(upstream) = dependency.and_then(|upstream| upstream.pipeline) else {
            return false;
        };
        let latest = upstream
            .last_build
            .as_ref()
            .map_or(upstream.reset, Build::last_change);
        input.partitions.is_none() && latest > stamp
    }

    fn status_without_build(
        &self,
        id: &PartitionId,
        row: Option<&PartitionRow>,
    ) -> PartitionStatus {
        let missing = |reason| PartitionStatus::of(PartitionState::Missing(reason));
        let observations = &self.pipeline.observations;
        // Users have been told to backfill it, so it must not start by surprise at some later time.
        if observations.was_alerted(PartitionProblem::Missed, id) {
            return missing(MissingReason::CatchUp);
        }

        let inputs = self.check_inputs(id);
        let is_expected = self.pipeline.is_expected(id);
        let recorded_time = observations.ready_since(id);
        if !is_expected && !self.has_new_data(id, row, &inputs) {
            return missing(MissingReason::History);
        }
        let due = self.due(id.number);
        let is_due = due <= self.now;
        if is_due && !has_conditions(&self.pipeline.settings) {
            return missing(MissingReason::NoTrigger);
        }

        let last = self.last_condition(due, row, &inputs);
        let mut obstacles = inputs.obstacles;
        if self.lacks_object(id) {
            obstacles.push(Obstacle::Object);
        }
        if !is_due {
            obstacles.insert(0, Obstacle::DueTime(due));
        }
        if obstacles.is_empty() {
            // A deploy that removes a condition frees the partitions that waited for it, however old.
            let derived_time = last.time.max(self.pipeline.expectations.conditions_changed);
            return self.status_when_ready(recorded_time.unwrap_or(derived_time), last.trigger);
        }

        PartitionStatus {
            is_stuck: is_expected && is_due && obstacles.iter().any(Obstacle::needs_user),
            expires: (!is_due).then_some(due),
            ..PartitionStatus::of(PartitionState::Waiting(obstacles))
        }
    }

    fn status_when_ready(&self, since: WallTime, trigger: TriggerKind) -> PartitionStatus {
        let catch_up = self
            .pipeline
            .settings
            .triggers
            .catch_up
            .unwrap_or(DEFAULT_CATCH_UP);
        // Even with `catch_up: 0s`, the leader needs a moment to start the run.
        let last_chance = since.plus(catch_up.max(ON_TIME));
        if self.now > last_chance {
            return PartitionStatus::of(PartitionState::Missing(MissingReason::CatchUp));
        }
        PartitionStatus {
            start: Some(trigger),
            expires: Some(just_after(last_chance)),
            ..PartitionStatus::of(PartitionState::Ready { since })
        }
    }

    /// Whether data for this very partition has arrived since its key was deployed. That is what
    /// lets a late file or an upstream backfill start a historical partition.
    fn has_new_data(
        &self,
        id: &PartitionId,
        row: Option<&PartitionRow>,
        inputs: &InputCheck,
    ) -> bool {
        let Some(expected) = self.pipeline.expectations.of_key(&id.key) else {
            return false;
        };
        // Data that all keys share is no sign that a key has existed before its start.
        let is_required = self.pipeline.is_required(id);
        let mut object_arrival = None;
        if is_required || self.pipeline.settings.has_objects_by_key() {
            object_arrival = row.and_then(|row| row.objects_changed);
        }
        // A backfill for this week's window also fills a part of each older window. The partitions
        // with those windows stay historical, because they would wait for the other part for ever.
        let upstream_arrival = inputs
            .arrivals
            .iter()
            .filter(|(pipeline, _)| !inputs.incomplete.contains(*pipeline))
            .filter(|(pipeline, _)| is_required || self.has_keys(pipeline))
            .map(|(_, stamp)| *stamp)
            .max();
        // An adoption must not start the partitions to which it adds the last input.
        upstream_arrival.max(object_arrival) > Some(expected.since.max(inputs.latest_adoption))
    }

    fn has_keys(&self, name: &str) -> bool {
        let pipeline = self.facts.get(name);
        let partitioning = pipeline.and_then(|pipeline| pipeline.settings.partition.as_ref());
        partitioning.is_some_and(|partitioning| partitioning.dimension.is_some())
    }

    fn last_condition(
        &self,
        due: WallTime,
        row: Option<&PartitionRow>,
        inputs: &InputCheck,
    ) -> LastCondition {
        let objects = row.and_then(|row| row.objects.as_ref());
        let object_time = objects.map(|objects| objects.first_seen.time);
        let data_time = inputs.latest_success.max(object_time);
        let trigger = if self.schedule.is_some() && data_time <= Some(due) {
            TriggerKind::Schedule
        } else if object_time > inputs.latest_success {
            TriggerKind::Object
        } else {
            TriggerKind::Success
        };
        LastCondition {
            time: data_time.map_or(due, |time| time.max(due)),
            trigger,
        }
    }

    fn check_inputs(&self, id: &PartitionId) -> InputCheck {
        self.checked_inputs
            .set(self.checked_inputs.get() + self.inputs_per_partition);
        let mut check = InputCheck::default();
        for upstream in &self.upstreams {
            match (upstream.pipeline, &upstream.calendar) {
                (None, _) => check.add_obstacle(upstream, None, UpstreamState::NotDeployed),
                (Some(pipeline), None) => self.check_latest_run(id, upstream, pipeline, &mut check),
                (Some(pipeline), Some(_)) => {
                    self.check_partitions(id, upstream, pipeline, &mut check)
                }
            }
        }
        check
    }

    /// Checks a dependency on a pipeline without partitions.
    fn check_latest_run(
        &self,
        id: &PartitionId,
        upstream: &Upstream<'_>,
        pipeline: &DeployedPipeline,
        check: &mut InputCheck,
    ) {
        if let Some(build) = pipeline.success_since(self.end(id.number)) {
            let sources = build.sources(&upstream.name, None);
            check.add_success(build, self.staleness.reason(self.facts, sources).is_some());
            if upstream.is_referenced && build.is_removed {
                check.add_missing_result(upstream, None, false);
            }
            return;
        }
        let state = match &pipeline.last_build {
            _ if pipeline.rollout.is_withdrawn() => UpstreamState::NotDeployed,
            Some(build) if !build.has_succeeded() => UpstreamState::Failed,
            _ => UpstreamState::NotBuilt,
        };
        check.add_obstacle(upstream, None, state);
    }

    fn check_partitions(
        &self,
        id: &PartitionId,
        upstream: &Upstream<'_>,
        pipeline: &DeployedPipeline,
        check: &mut InputCheck,
    ) {
        let limit = check.obstacles.len() + OBSTACLES_MAX;
        for input in self.needed(id, upstream) {
            let is_stale = self.staleness.contains(&upstream.name, &input);
            match usable_build(pipeline, &input) {
                Ok(Origin::Adoption(adoption)) => {
                    check.add_adoption(adoption, is_stale);
                    if upstream.is_referenced {
                        check.add_missing_result(upstream, Some(input), true);
                    }
                }
                Ok(Origin::Build(build)) => {
                    check.add_success(build, is_stale);
                    if upstream.is_referenced && build.is_removed {
                        check.add_missing_result(upstream, Some(input), false);
                    }
                    // Otherwise one run of an old partition would start all those after it.
                    if upstream.name != *self.name {
                        let latest = check.arrivals.entry(upstream.name.clone()).or_default();
                        *latest = build.last_change().max(*latest);
                    }
                }
                Err(state) => check.add_obstacle(upstream, Some(input), state),
            }
            if check.obstacles.len() >= limit {
                return;
            }
        }
    }

    /// The partitions of one dependency that a new build of `id` needs.
    pub(super) fn needed<'u>(
        &self,
        id: &PartitionId,
        upstream: &Upstream<'u>,
    ) -> Box<dyn Iterator<Item = PartitionId> + 'u> {
        let (Some(pipeline), Some(calendar)) = (upstream.pipeline, &upstream.calendar) else {
            return Box::new(std::iter::empty());
        };
        let numbers =
            upstream
                .mapping
                .upstream_periods(&self.calendar, calendar, id.number..=id.number);
        let keys = InputKeys::matching(calendar.partitioning(), id.key.as_ref());
        let input = InputPartitions::new(numbers, keys);
        let existing = pipeline.partitions_in(&input);

        let InputKeys::One(key @ Some(_)) = &input.keys else {
            return Box::new(existing);
        };
        let is_regular = self.pipeline.is_required(id) && pipeline.key_start(key).is_some();
        if is_regular || self.pipeline.is_built(id) {
            return Box::new(existing);
        }

        // A first build before the start of its key says that the key has existed in that period. It
        // must not run without its input, or as soon as a backfill has built the first hour of it.
        let own = calendar.overlapping(&self.calendar, id.number..=id.number);
        let own = input.first.max(*own.start())..=input.last.min(*own.end());
        let own = PartitionId::each(own, key.clone());
        let absent = own.filter(move |input| !pipeline.has_partition(input));
        Box::new(existing.chain(absent))
    }
}

impl InputCheck {
    fn add_success(&mut self, build: &Build, is_stale: bool) {
        self.has_stale_input |= is_stale;
        self.latest_success = self.latest_success.max(build.ended.map(|ended| ended.time));
    }

    fn add_adoption(&mut self, adoption: &Adoption, is_stale: bool) {
        self.has_stale_input |= is_stale;
        self.latest_success = self.latest_success.max(Some(adoption.moment.time));
        self.latest_adoption = self.latest_adoption.max(adoption.moment.stamp);
    }

    fn add_missing_result(
        &mut self,
        upstream: &Upstream<'_>,
        partition: Option<PartitionId>,
        is_adopted: bool,
    ) {
        self.incomplete.insert(upstream.name.clone());
        self.missing_results.push(MissingResult {
            pipeline: upstream.name.clone(),
            partition,
            is_adopted,
        });
    }

    fn add_obstacle(
        &mut self,
        upstream: &Upstream<'_>,
        partition: Option<PartitionId>,
        state: UpstreamState,
    ) {
        let obstacle = Obstacle::Upstream {
            pipeline: upstream.name.clone(),
            partition,
            state,
        };
        if obstacle.needs_user() {
            self.incomplete.insert(upstream.name.clone());
        }
        self.obstacles.push(obstacle);
    }
}

/// The successful latest build or the adoption of an upstream partition, or else what is in the way.
pub(super) fn usable_build<'a>(
    pipeline: &'a DeployedPipeline,
    id: &PartitionId,
) -> Result<Origin<'a>, UpstreamState> {
    if let Some(adoption) = pipeline.adoption(id) {
        return Ok(Origin::Adoption(adoption));
    }
    if !pipeline.can_build(id) {
        return Err(UpstreamState::NotDeployed);
    }
    match pipeline.partitions.build(id) {
        Some(build) if build.has_succeeded() => Ok(Origin::Build(build)),
        Some(build) if build.status == RunStatus::Running => Err(UpstreamState::Running),
        Some(_) => Err(UpstreamState::Failed),
        None if pipeline.rollout.is_withdrawn() => Err(UpstreamState::NotDeployed),
        None if !pipeline.is_expected(id) => Err(UpstreamState::History),
        None => Err(UpstreamState::NotBuilt),
    }
}

fn just_after(time: WallTime) -> WallTime {
    time.plus(Span(1))
}
