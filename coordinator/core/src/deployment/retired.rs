//! Reads the deployed pipelines in a backup of Dagmar 0.1.0.
//!
//! The types here are frozen copies of what that release stored, so their fields and the order of
//! those must never change. Its triggers remembered which conditions had fired. That is dropped,
//! because the leader now derives it. The partitions that it has built become records of builds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bincode::Decode;
use dagmar_common::context::TriggerKind;
use dagmar_common::encoding;
use dagmar_common::graph::{
    AlertRule, Dependency, ObjectTrigger, Partitioning, PipelineSettings, ScheduleTrigger, Triggers,
};
use dagmar_common::ids::{Digest, RunId, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::partition::{PartitionNo, Period};
use dagmar_common::record::RunStatus;
use dagmar_common::time::{Span, WallTime};

use super::BackfillFilter;
use super::backfill::Backfills;
use super::build::{Build, Input, InputPartitions, Moment, Stamp};
use super::due_runs::{DueEvent, DueRun};
use super::expectations::first_expected;
use super::object_watch::ObjectWatch;
use super::pipeline::{DeployedPipeline, LatestResults, PipelineRun, PipelineVersion};
use super::table::DeploymentRows;
use crate::alerts::OpenFailures;

/// Everything in the backup gets this one stamp, so that none of its builds makes another stale.
const STAMP: Stamp = Stamp(1);
/// The conversion itself, which comes after all that.
const UPGRADE_STAMP: Stamp = Stamp(2);

#[derive(Decode)]
struct OldRows {
    pipelines: BTreeMap<Arc<str>, OldPipeline>,
    last_ticket: u64,
    last_backfill: u64,
    _unsettled: BTreeSet<Arc<str>>,
}

#[derive(Decode)]
#[cfg_attr(test, derive(Default))]
struct OldPipeline {
    created: WallTime,
    versions: BTreeMap<u32, OldVersion>,
    current: u32,
    description: String,
    settings: OldSettings,
    children: Vec<String>,
    paused_by: Option<String>,
    resumed_at: WallTime,
    next_time: Option<WallTime>,
    handled_until: WallTime,
    _period: Option<Period>,
    partitions: BTreeMap<PartitionNo, OldPartition>,
    successes: BTreeMap<String, RunId>,
    _unassigned: Vec<OldUnassignedSuccess>,
    objects: Option<ObjectWatch>,
    due: Vec<OldDueRun>,
    backfills: BTreeMap<u64, OldBackfill>,
    last_run: Option<OldRun>,
    results: LatestResults,
    keyed_runs: VecDeque<(Digest, RunId)>,
    failures: OpenFailures,
    _active: BTreeMap<RunNo, OldAdmittedRun>,
    _queued: BTreeMap<RunNo, OldAdmittedRun>,
}

#[derive(Decode)]
struct OldVersion {
    number: u32,
    template: Digest,
    _period: Option<Period>,
    created: WallTime,
    author: (String, String),
    commit: String,
    is_dirty: bool,
    has_remote: bool,
    project: String,
    file: String,
}

#[derive(Decode)]
#[cfg_attr(test, derive(Default))]
struct OldSettings {
    partition: Option<OldPartitioning>,
    schedule: Option<OldSchedule>,
    success: Vec<String>,
    objects: Option<ObjectTrigger>,
    max_runs: Option<u32>,
    deadline: Option<Span>,
    notify: Vec<AlertRule>,
}

#[derive(Decode)]
struct OldPartitioning {
    name: String,
    period: Period,
    first: PartitionNo,
    time_zone: String,
}

#[derive(Decode)]
struct OldSchedule {
    cron: String,
    time_zone: Option<String>,
    catch_up: Option<Span>,
}

#[derive(Decode)]
struct OldPartition {
    _met: OldConditions,
    _is_triggered: bool,
    latest: Option<OldRun>,
}

#[derive(Decode)]
#[cfg_attr(test, derive(Default))]
struct OldConditions {
    scheduled_time: Option<WallTime>,
    successes: BTreeMap<String, RunId>,
    object: Option<String>,
}

#[derive(Decode)]
struct OldRun {
    id: RunId,
    status: RunStatus,
    version: u32,
    submitted: WallTime,
    is_early: bool,
}

#[derive(Decode)]
struct OldAdmittedRun {
    _id: RunId,
    _partition: Option<PartitionNo>,
    _backfill: Option<u64>,
    _is_mocked: bool,
    _sees_whole_partition: bool,
}

#[derive(Decode)]
struct OldDueRun {
    ticket: u64,
    _trigger: TriggerKind,
    partition: Option<PartitionNo>,
    met: OldConditions,
    backfill: Option<u64>,
}

#[derive(Decode)]
struct OldUnassignedSuccess {
    _id: u64,
    _upstream: String,
    _run: RunId,
    _time: WallTime,
}

#[derive(Decode)]
struct OldBackfill {
    _id: u64,
    _version: u32,
    _range: [PartitionNo; 2],
    labels: [String; 2],
    filter: OldFilter,
    steps: Vec<String>,
    max_runs: u32,
    _author: String,
    _created: WallTime,
    state: OldBackfillState,
    _next: PartitionNo,
    _counts: [u32; 4],
}

#[derive(Decode)]
enum OldFilter {
    All,
    Missing,
    Failed,
}

#[derive(Decode)]
enum OldBackfillState {
    Running,
    Paused,
    Cancelled,
    Finished,
}

/// A backfill of 0.1.0. It cannot be converted, because it has only counted its outcomes.
#[derive(Clone, Debug)]
pub struct DroppedBackfill {
    pub namespace: Namespace,
    pub pipeline: Arc<str>,
    /// The labels of its first and last partition.
    pub range: [String; 2],
    pub filter: BackfillFilter,
    /// Dot paths.
    pub steps: Vec<String>,
    pub max_runs: u32,
    pub has_ended: bool,
}

/// The first partition of each pipeline that has partitions.
type FirstPartitions = BTreeMap<Arc<str>, PartitionNo>;

/// None if the bytes are malformed.
pub(crate) fn decode_retired_rows(
    bytes: &[u8],
    namespace: &Namespace,
    dropped: &mut Vec<DroppedBackfill>,
) -> Option<DeploymentRows> {
    let old: OldRows = encoding::decode(bytes).ok()?;
    let mut first_partitions = FirstPartitions::new();
    for (name, pipeline) in &old.pipelines {
        if let Some(partitioning) = &pipeline.settings.partition {
            first_partitions.insert(name.clone(), partitioning.first);
        }
    }

    let mut rows = DeploymentRows {
        stamp: UPGRADE_STAMP,
        last_ticket: old.last_ticket,
        backfills: Backfills::starting_after(old.last_backfill),
        ..DeploymentRows::default()
    };
    for (name, pipeline) in old.pipelines {
        for backfill in pipeline.backfills.values() {
            dropped.push(backfill.describe(namespace, &name));
        }
        let pipeline = pipeline.convert(&first_partitions);
        rows.pipelines.insert(name, Arc::new(pipeline));
    }
    Some(rows)
}

impl OldPipeline {
    fn convert(self, first_partitions: &FirstPartitions) -> DeployedPipeline {
        let versions = self.versions.into_values();
        let mut pipeline = DeployedPipeline {
            created: self.created,
            changed: UPGRADE_STAMP,
            activated: STAMP,
            reset: STAMP,
            versions: versions
                .map(|old| (old.number, Arc::new(old.convert())))
                .collect(),
            current: self.current,
            description: self.description,
            settings: self.settings.convert(),
            children: self.children,
            paused_by: self.paused_by,
            resumed_at: self.resumed_at,
            handled_until: self.handled_until,
            objects: self.objects,
            last_run: self.last_run.as_ref().map(OldRun::convert),
            results: self.results,
            keyed_runs: self.keyed_runs,
            failures: self.failures,
            ..DeployedPipeline::default()
        };

        if pipeline.settings.partition.is_none() {
            pipeline.next_time = self.next_time;
            pipeline.successes = self.successes;
            pipeline.due = self.due.into_iter().map(OldDueRun::convert).collect();
            if let Some(run) = self.last_run {
                pipeline.record_build(None, run.into_build(Box::default()));
            }
            return pipeline;
        }

        // A time zone that this program lacks is reported by the leader, and must not fail a restore.
        if let Ok(Some(first)) = first_expected(&pipeline.settings, self.created) {
            let deploy = Moment {
                stamp: STAMP,
                time: self.created,
            };
            pipeline.expectations.adopt(
                &PipelineSettings::default(),
                &pipeline.settings,
                first,
                deploy,
            );
        }
        for (number, partition) in self.partitions {
            if let Some(run) = partition.latest.filter(|run| !run.is_early) {
                let inputs = old_inputs(&pipeline.settings, number, first_partitions);
                pipeline.record_build(Some(&number.into()), run.into_build(inputs));
            }
        }

        // A partition from before the first deploy starts only when new data arrives for it. If that
        // has happened and its run was still due, record an arrival, or the run would be forgotten.
        let triggered = self.due.iter().filter(|due| due.backfill.is_none());
        for number in triggered.filter_map(|due| due.partition) {
            let row = pipeline.row_mut(&number.into());
            if row.build.is_none() {
                row.objects_changed = Some(UPGRADE_STAMP);
            }
        }
        pipeline
    }
}

/// In 0.1.0, a partition was built from the upstream partitions with the same number. Recording
/// that lets a later repair of one of those make it stale.
fn old_inputs(
    settings: &PipelineSettings,
    number: PartitionNo,
    first_partitions: &FirstPartitions,
) -> Box<[Input]> {
    settings
        .dependencies()
        .filter_map(|dependency| first_partitions.get_key_value(dependency.pipeline.as_str()))
        .filter(|(_, first)| **first <= number)
        .map(|(upstream, _)| Input {
            pipeline: upstream.clone(),
            partitions: Some(InputPartitions::single(number.into())),
        })
        .collect()
}

impl OldVersion {
    fn convert(self) -> PipelineVersion {
        PipelineVersion {
            number: self.number,
            template: self.template,
            created: self.created,
            author: self.author,
            commit: self.commit,
            is_dirty: self.is_dirty,
            has_remote: self.has_remote,
            project: self.project,
            file: self.file,
            ..PipelineVersion::default()
        }
    }
}

impl OldSettings {
    fn convert(self) -> PipelineSettings {
        let triggers = Triggers {
            catch_up: self.schedule.as_ref().and_then(|old| old.catch_up),
            schedule: self.schedule.map(|old| ScheduleTrigger {
                cron: old.cron,
                time_zone: old.time_zone,
            }),
            success: self.success.into_iter().map(Dependency::on).collect(),
            objects: self.objects,
        };
        PipelineSettings {
            partition: self.partition.map(|old| Partitioning {
                name: old.name,
                period: old.period,
                first: old.first,
                time_zone: old.time_zone,
                dimension: None,
            }),
            triggers,
            max_runs: self.max_runs,
            deadline: self.deadline,
            notify: self.notify,
            ..PipelineSettings::default()
        }
    }
}

impl OldBackfill {
    fn describe(&self, namespace: &Namespace, pipeline: &Arc<str>) -> DroppedBackfill {
        DroppedBackfill {
            namespace: namespace.clone(),
            pipeline: pipeline.clone(),
            range: self.labels.clone(),
            filter: match self.filter {
                OldFilter::All => BackfillFilter::All,
                OldFilter::Missing => BackfillFilter::Missing,
                OldFilter::Failed => BackfillFilter::Failed,
            },
            steps: self.steps.clone(),
            max_runs: self.max_runs,
            has_ended: matches!(
                self.state,
                OldBackfillState::Cancelled | OldBackfillState::Finished
            ),
        }
    }
}

impl OldRun {
    /// An open run is abandoned, and may have written a part of its data.
    fn final_status(&self) -> RunStatus {
        match self.status {
            RunStatus::Running => RunStatus::Cancelled,
            ended => ended,
        }
    }

    fn convert(&self) -> PipelineRun {
        PipelineRun {
            id: self.id.clone(),
            status: self.final_status(),
            version: self.version,
            submitted: self.submitted,
        }
    }

    /// The backup has neither the generation of the run, nor the time of its end.
    fn into_build(self, inputs: Box<[Input]>) -> Build {
        let status = self.final_status();
        let moment = Moment {
            stamp: STAMP,
            time: self.submitted,
        };
        Build {
            run: self.id,
            uid: None,
            generation: 0,
            version: self.version,
            status,
            started: moment,
            ended: Some(moment),
            invalidated: None,
            inputs,
            flaw: None,
            revision: STAMP,
            children: Box::default(),
        }
    }
}

impl OldDueRun {
    fn convert(self) -> DueRun {
        let event = match (self.met.scheduled_time, self.met.object) {
            (Some(time), _) => DueEvent::Time(time),
            (None, Some(url)) => DueEvent::Object { url, id: None },
            (None, None) => DueEvent::Successes(self.met.successes.into_values().collect()),
        };
        DueRun::new(self.ticket, event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_whose_run_was_due_has_data_that_is_newer_than_its_deploy() {
        let number = PartitionNo(-1);
        let mut old = OldPipeline::default();
        old.settings.partition = Some(OldPartitioning {
            name: "day".into(),
            period: Period::Day,
            first: number,
            time_zone: "UTC".into(),
        });
        old.due.push(OldDueRun {
            ticket: 1,
            _trigger: TriggerKind::Success,
            partition: Some(number),
            met: OldConditions::default(),
            backfill: None,
        });

        let pipeline = old.convert(&FirstPartitions::new());
        let deploy = pipeline.expectations.get(&number.into()).unwrap().since;
        let row = pipeline.partitions.get(&number.into()).unwrap();
        assert!(row.objects_changed > Some(deploy));
    }
}
