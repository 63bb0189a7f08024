//! One deployed pipeline: which events make a run due, and which run may start.
//!
//! A *due* run is one that the leader has yet to submit, identified by a *ticket*. A *queued* run
//! exists and waits for a slot, and an *active* one holds a slot. With partitions, all conditions
//! under `on` must hold for the same partition, which then triggers once. Without them, each
//! scheduled time and each object triggers a run, as does each full set of upstream successes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bincode::{Decode, Encode};
use dagmar_common::context::TriggerKind;
use dagmar_common::graph::PipelineSettings;
use dagmar_common::ids::{Digest, RunId, RunNo};
use dagmar_common::partition::{PartitionNo, Period};
use dagmar_common::record::RunStatus;
use dagmar_common::time::{Span, WallTime};

use super::{Backfill, BackfillState, ObjectId, ObjectWatch};
use crate::alerts::OpenFailures;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeployedPipeline {
    pub created: WallTime,
    /// By number. Never empty.
    pub versions: BTreeMap<u32, PipelineVersion>,
    /// The number of the current version, from which the next three fields come.
    pub current: u32,
    pub description: String,
    pub settings: PipelineSettings,
    pub children: Vec<String>,
    pub paused_by: Option<String>,
    /// Times before this one were not missed, but skipped by a pause.
    pub resumed_at: WallTime,
    /// The first scheduled time that has not been handled.
    pub next_time: Option<WallTime>,
    /// The leader's clock when it last handled the schedule. If `next_time` is not after this, the
    /// schedule is *behind*: the leader saw that time come, but the namespace had no room for
    /// another due run. Such times are delayed rather than missed.
    pub handled_until: WallTime,
    /// The period by which `partitions` is numbered. It outlasts versions without partitions.
    pub period: Option<Period>,
    pub partitions: BTreeMap<PartitionNo, PartitionRow>,
    /// Without partitions: the upstream runs that have succeeded since the last trigger.
    pub successes: BTreeMap<String, RunId>,
    pub unassigned: Vec<UnassignedSuccess>,
    /// Present if the current version has `on.objects`.
    pub objects: Option<ObjectWatch>,
    /// In the order in which they became due.
    pub due: VecDeque<DueRun>,
    pub backfills: BTreeMap<u64, Backfill>,
    pub last_run: Option<PipelineRun>,
    pub results: LatestResults,
    /// The hashes of the latest idempotency keys with their runs, oldest first.
    pub(crate) keyed_runs: VecDeque<(Digest, RunId)>,
    pub(crate) failures: OpenFailures,
    /// The runs that have been admitted and have not ended.
    pub(crate) active: BTreeMap<RunNo, AdmittedRun>,
    /// Runs that exist and wait for admission. They go before all due runs.
    pub(crate) queued: BTreeMap<RunNo, AdmittedRun>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PipelineVersion {
    pub number: u32,
    /// The blob with the submission from which runs start.
    pub template: Digest,
    pub period: Option<Period>,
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
    /// Whether it was started for a partition that had not ended, and not by a trigger.
    pub is_early: bool,
}

/// When runs of a pipeline last succeeded and failed, for metrics. Mocked runs do not count.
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

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PartitionRow {
    pub met: MetConditions,
    /// Whether further events are ignored, because the conditions under `on` have made a run due
    /// already, or because another run has completed the partition.
    pub is_triggered: bool,
    pub latest: Option<PipelineRun>,
}

/// The conditions under `on` that hold, each with the event that fulfilled it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MetConditions {
    pub scheduled_time: Option<WallTime>,
    pub successes: BTreeMap<String, RunId>,
    pub object: MetObject,
}

/// The object that has fulfilled `on.objects`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum MetObject {
    #[default]
    None,
    /// Comes from a backup of 0.1.0, whose `Option<String>` is encoded like the first two variants.
    Url(String),
    Version {
        url: String,
        id: ObjectId,
    },
}

impl MetObject {
    pub fn url(&self) -> Option<&str> {
        match self {
            MetObject::None => None,
            MetObject::Url(url) | MetObject::Version { url, .. } => Some(url),
        }
    }

    pub fn id(&self) -> Option<ObjectId> {
        match self {
            MetObject::None | MetObject::Url(_) => None,
            MetObject::Version { id, .. } => Some(*id),
        }
    }
}

/// A condition under `on`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition<'a> {
    Schedule,
    Success(&'a str),
    Objects,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TriggerEvent {
    Time(WallTime),
    Success { upstream: String, run: RunId },
    Object { url: String, id: ObjectId },
}

/// The success of a pipeline without partitions, for a pipeline with them. Only a calendar can tell
/// which partition was the last complete one at `time`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnassignedSuccess {
    pub id: u64,
    pub upstream: String,
    pub run: RunId,
    pub time: WallTime,
}

/// A run that the leader has yet to submit.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DueRun {
    pub ticket: u64,
    pub trigger: TriggerKind,
    pub partition: Option<PartitionNo>,
    pub met: MetConditions,
    pub backfill: Option<u64>,
}

/// A run that is active or queued in its pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct AdmittedRun {
    pub id: RunId,
    pub partition: Option<PartitionNo>,
    pub backfill: Option<u64>,
    pub is_mocked: bool,
    /// Whether its partition had ended when it was submitted.
    pub sees_whole_partition: bool,
}

impl MetConditions {
    /// Records an event, and returns its kind.
    fn add(&mut self, event: TriggerEvent) -> TriggerKind {
        match event {
            TriggerEvent::Time(time) => {
                self.scheduled_time.get_or_insert(time);
                TriggerKind::Schedule
            }
            TriggerEvent::Success { upstream, run } => {
                self.successes.insert(upstream, run);
                TriggerKind::Success
            }
            TriggerEvent::Object { url, id } => {
                if self.object == MetObject::None {
                    self.object = MetObject::Version { url, id };
                }
                TriggerKind::Object
            }
        }
    }

    /// The conditions of a pipeline that do not hold.
    pub fn unmet<'a>(&self, settings: &'a PipelineSettings) -> Vec<Condition<'a>> {
        let triggers = &settings.triggers;
        let mut unmet = Vec::new();
        if triggers.schedule.is_some() && self.scheduled_time.is_none() {
            unmet.push(Condition::Schedule);
        }
        for upstream in &triggers.success {
            if !self.successes.contains_key(upstream) {
                unmet.push(Condition::Success(upstream));
            }
        }
        if triggers.objects.is_some() && self.object == MetObject::None {
            unmet.push(Condition::Objects);
        }
        unmet
    }
}

impl DeployedPipeline {
    pub fn current_version(&self) -> &PipelineVersion {
        &self.versions[&self.current]
    }

    pub fn latest_run(&self, partition: PartitionNo) -> Option<&PipelineRun> {
        self.partitions.get(&partition)?.latest.as_ref()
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

    pub fn active_runs_of_backfill(&self, id: u64) -> impl Iterator<Item = RunNo> {
        self.active
            .iter()
            .filter(move |(_, run)| run.backfill == Some(id))
            .map(|(run, _)| *run)
    }

    /// The active run that keeps a queued run waiting because both are for the same partition.
    pub(crate) fn active_run_for_partition_of(&self, queued: RunNo) -> Option<&RunId> {
        let partition = self.queued.get(&queued)?.partition?;
        self.active
            .values()
            .find(|run| run.partition == Some(partition))
            .map(|run| &run.id)
    }

    /// Whether the schedule has yet to run this partition.
    pub(crate) fn will_schedule(&self, partition: PartitionNo) -> bool {
        self.settings.triggers.schedule.is_some()
            && self
                .partitions
                .get(&partition)
                .is_none_or(|row| !row.is_triggered)
    }

    /// Whether runs, events or backfills depend on the numbering of the partitions.
    pub(crate) fn is_busy(&self) -> bool {
        self.run_count() > 0 || self.due_count() > 0
    }

    /// Records an event, and makes a run due if that was the last missing condition. With
    /// partitions, `partition` is the one for which the event counts.
    pub(crate) fn on_event(
        &mut self,
        event: TriggerEvent,
        partition: Option<PartitionNo>,
        last_ticket: &mut u64,
    ) {
        let fired = match (&self.settings.partition, partition) {
            (None, _) => self.fire_without_partition(event),
            (Some(partitioning), Some(number)) if number >= partitioning.first => {
                self.fire_for_partition(event, number)
            }
            (Some(_), _) => None,
        };
        if let Some((trigger, met)) = fired {
            *last_ticket += 1;
            let partition = if self.settings.partition.is_some() {
                partition
            } else {
                None
            };
            let ticket = *last_ticket;
            self.due.push_back(DueRun {
                ticket,
                trigger,
                partition,
                met,
                backfill: None,
            });
        }
    }

    /// Counts the unassigned success `id` for a partition, unless it has been assigned already.
    pub(crate) fn assign_success(
        &mut self,
        id: u64,
        partition: PartitionNo,
        last_ticket: &mut u64,
    ) {
        let Some(index) = self.unassigned.iter().position(|success| success.id == id) else {
            return;
        };
        let UnassignedSuccess { upstream, run, .. } = self.unassigned.remove(index);
        let event = TriggerEvent::Success { upstream, run };
        self.on_event(event, Some(partition), last_ticket);
    }

    /// A time or an object fires at once. Successes are collected until every upstream has one.
    fn fire_without_partition(
        &mut self,
        event: TriggerEvent,
    ) -> Option<(TriggerKind, MetConditions)> {
        let mut met = MetConditions::default();
        let trigger = met.add(event);
        if trigger == TriggerKind::Success {
            self.successes.append(&mut met.successes);
            let upstream = &self.settings.triggers.success;
            if !upstream
                .iter()
                .all(|name| self.successes.contains_key(name))
            {
                return None;
            }
            met.successes = std::mem::take(&mut self.successes);
        }
        Some((trigger, met))
    }

    fn fire_for_partition(
        &mut self,
        event: TriggerEvent,
        number: PartitionNo,
    ) -> Option<(TriggerKind, MetConditions)> {
        let row = self.partitions.entry(number).or_default();
        if row.is_triggered {
            return None;
        }
        let trigger = row.met.add(event);
        row.is_triggered = row.met.unmet(&self.settings).is_empty();
        row.is_triggered
            .then(|| (trigger, std::mem::take(&mut row.met)))
    }

    /// The due runs that may start now, in order: backfills yield to all others. A partition has one
    /// active run at a time.
    pub(crate) fn startable(&self) -> impl Iterator<Item = &DueRun> {
        let free = if self.paused_by.is_some() {
            0
        } else {
            self.free_slots()
        };

        let is_running = |id| self.backfills[&id].state == BackfillState::Running;
        let triggered = self.due.iter().filter(|due| due.backfill.is_none());
        let backfilled = self
            .due
            .iter()
            .filter(move |due| due.backfill.is_some_and(is_running));
        // `insert` fails for an active partition, and for one that an earlier due run has taken.
        let mut busy = self.active_partitions();
        triggered
            .chain(backfilled)
            .filter(move |due| due.partition.is_none_or(|partition| busy.insert(partition)))
            .take(free)
    }

    /// Admits the queued runs that may start, and returns them.
    pub(crate) fn admit_queued(&mut self) -> Vec<RunNo> {
        if self.queued.is_empty() {
            return Vec::new();
        }
        let mut busy = self.active_partitions();
        let free = self.free_slots();
        let mut admitted = Vec::new();
        for (number, run) in &self.queued {
            if admitted.len() == free {
                break;
            }
            if let Some(partition) = run.partition
                && !busy.insert(partition)
            {
                continue;
            }
            admitted.push(*number);
        }
        for number in &admitted {
            self.active.extend(self.queued.remove_entry(number));
        }
        admitted
    }

    /// Whether one more run would be admitted at once.
    pub(crate) fn has_slot_for(&self, partition: Option<PartitionNo>) -> bool {
        self.free_slots() > self.queued.len()
            && partition.is_none_or(|partition| !self.active_partitions().contains(&partition))
    }

    /// The runs that exist and have not ended.
    pub(super) fn run_count(&self) -> usize {
        self.active.len() + self.queued.len()
    }

    /// What counts towards the namespace's limit on due runs.
    pub(super) fn due_count(&self) -> usize {
        let backfills = self
            .backfills
            .values()
            .filter(|backfill| !backfill.state.has_ended());
        self.due.len() + self.unassigned.len() + backfills.count()
    }

    fn free_slots(&self) -> usize {
        let limit = self
            .settings
            .max_runs
            .map_or(usize::MAX, |limit| limit as usize);
        limit.saturating_sub(self.active.len())
    }

    fn active_partitions(&self) -> BTreeSet<PartitionNo> {
        self.active
            .values()
            .filter_map(|run| run.partition)
            .collect()
    }

    /// Makes the next partitions of the backfills due. Without `room` for due runs, each backfill
    /// continues with one partition at a time.
    pub(crate) fn advance_backfills(&mut self, last_ticket: &mut u64, mut room: usize) {
        let latest = |number| {
            self.partitions
                .get(&number)
                .and_then(|row| row.latest.as_ref())
        };

        for backfill in self.backfills.values_mut() {
            while (room > 0 || backfill.open == 0)
                && let Some(partition) = backfill.open_next(latest)
            {
                room = room.saturating_sub(1);
                *last_ticket += 1;
                self.due.push_back(DueRun {
                    ticket: *last_ticket,
                    trigger: TriggerKind::Backfill,
                    partition: Some(partition),
                    met: MetConditions::default(),
                    backfill: Some(backfill.id),
                });
            }
        }
    }

    /// Keeps only the newest `kept` of the backfills that have ended and have no run left.
    pub(crate) fn forget_old_backfills(&mut self, kept: usize) {
        let old: Vec<u64> = self
            .backfills
            .values()
            .rev()
            .filter(|backfill| backfill.state.has_ended() && backfill.open == 0)
            .skip(kept)
            .map(|backfill| backfill.id)
            .collect();
        for id in old {
            self.backfills.remove(&id);
        }
    }

    /// A new version may have a later first partition. Drops the due runs before it and moves the
    /// backfills up to it, because such runs could never start and would hold up all others.
    pub(crate) fn skip_removed_partitions(&mut self) {
        let Some(first) = self
            .settings
            .partition
            .as_ref()
            .map(|partition| partition.first)
        else {
            return;
        };
        self.skip_due(|due| due.partition.is_some_and(|number| number < first));
        for backfill in self.backfills.values_mut() {
            if backfill.state.has_ended() {
                continue;
            }
            let next = first.clamp(backfill.next, backfill.plan.last.next());
            backfill.skipped += next.0.abs_diff(backfill.next.0);
            backfill.next = next;
        }
    }

    pub(crate) fn take_due(&mut self, ticket: u64) -> Option<DueRun> {
        self.due
            .remove(self.due.iter().position(|due| due.ticket == ticket)?)
    }

    /// Drops due runs, which their backfills count as skipped.
    pub(crate) fn skip_due(&mut self, is_skipped: impl Fn(&DueRun) -> bool) {
        self.drop_due(None, is_skipped);
    }

    /// Drops due runs. For their backfills they count as ended with `status`, or as skipped.
    pub(crate) fn drop_due(
        &mut self,
        status: Option<RunStatus>,
        is_dropped: impl Fn(&DueRun) -> bool,
    ) {
        for due in &self.due {
            if is_dropped(due)
                && let Some(id) = due.backfill
                && let Some(backfill) = self.backfills.get_mut(&id)
            {
                backfill.close(status);
            }
        }
        self.due.retain(|due| !is_dropped(due));
    }

    /// Records a run as the latest of the pipeline and of its partition, and drops the due runs
    /// that it makes unnecessary.
    pub(crate) fn record(&mut self, admitted: &AdmittedRun, run: PipelineRun) {
        // This is called at the start and at the end of a run. An older run that ends late must not
        // displace a newer one.
        let is_new = run.status == RunStatus::Running;
        let replaces =
            |old: &Option<PipelineRun>| is_new || old.as_ref().is_none_or(|old| old.id == run.id);
        if replaces(&self.last_run) {
            self.last_run = Some(run.clone());
        }
        if admitted.is_mocked {
            return;
        }
        let Some(number) = admitted.partition else {
            return;
        };

        let is_complete = run.status == RunStatus::Succeeded && admitted.sees_whole_partition;
        let row = self.partitions.entry(number).or_default();
        // The partition is done, even if by a manual run, so its triggers need not fire.
        if is_complete {
            row.is_triggered = true;
            row.met = MetConditions::default();
        }

        // A newer run may have been cancelled while it was queued behind this one. The result of
        // the partition is then that of this run, although it is older.
        let is_cancelled = row
            .latest
            .as_ref()
            .is_some_and(|latest| latest.status == RunStatus::Cancelled);
        if replaces(&row.latest) || is_cancelled {
            row.latest = Some(run.clone());
        }

        // Another due run of this partition is unnecessary if its backfill would no longer select
        // the partition or, for a triggered run, if the partition is complete.
        let satisfied_backfills: Vec<u64> = self
            .backfills
            .values()
            .filter(|backfill| !backfill.plan.filter.selects(Some(&run)))
            .map(|backfill| backfill.id)
            .collect();
        let is_unnecessary = |due: &DueRun| match due.backfill {
            Some(id) => satisfied_backfills.contains(&id),
            None => is_complete,
        };
        self.skip_due(|due| due.partition == Some(number) && is_unnecessary(due));
    }

    /// Releases the slot of a run that has ended. None if the run is not of this pipeline.
    pub(crate) fn release(&mut self, number: RunNo, status: RunStatus) -> Option<AdmittedRun> {
        let run = self
            .active
            .remove(&number)
            .or_else(|| self.queued.remove(&number))?;
        if let Some(backfill) = run.backfill.and_then(|id| self.backfills.get_mut(&id)) {
            backfill.close(Some(status));
        }
        Some(run)
    }
}
