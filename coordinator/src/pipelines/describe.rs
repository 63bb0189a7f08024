//! Deployed pipelines and their partitions as messages.

use std::ops::RangeInclusive;
use std::sync::Arc;

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::limits::BACKFILL_PARTITIONS_MAX;
use dagmar_common::parameter;
use dagmar_common::partition::{Calendar, PartitionNo};
use dagmar_common::record::RunStatus;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::deployment::{
    Condition, DeployedPipeline, MetConditions, PipelineRun, PipelineVersion,
};
use dagmar_daemon::clock;
use dagmar_proto::convert::{duration, named_value, run_status_to_wire, timestamp};
use dagmar_proto::v1;

use super::{Pipelines, backfills, template};

const PAGE_SIZE_MAX: usize = 1_000;
const RECENT_PARTITIONS: i32 = 31;

impl Pipelines {
    pub fn list(
        &self,
        request: v1::ListPipelinesRequest,
    ) -> Result<v1::ListPipelinesResponse, Error> {
        let size =
            Some(request.page_size as usize).filter(|size| (1..PAGE_SIZE_MAX).contains(size));
        let size = size.unwrap_or(PAGE_SIZE_MAX);
        let mut page: Vec<(Arc<str>, Arc<DeployedPipeline>)> =
            self.driver.read(move |state: &State| {
                let following = state.deployments().after(&request.page_token).take(size + 1);
                following.map(|(name, pipeline)| (name.clone(), pipeline.clone())).collect()
            })?;
        let has_more = page.len() > size;
        page.truncate(size);
        let last = page.last().filter(|_| has_more);
        Ok(v1::ListPipelinesResponse {
            next_page_token: last.map(|(name, _)| name.to_string()).unwrap_or_default(),
            pipelines: page.iter().map(|(name, pipeline)| self.summary(name, pipeline)).collect(),
        })
    }

    pub fn get(&self, request: &v1::GetPipelineRequest) -> Result<v1::GetPipelineResponse, Error> {
        let (name, pipeline) = (&request.name, self.find(&request.name)?);
        let mut summary = self.summary(name, &pipeline);
        let partitions = if request.partitions.is_empty() && pipeline.settings.partition.is_none() {
            Vec::new()
        } else {
            let calendar = calendar_of(name, &pipeline)?;
            let numbers = match &*request.partitions {
                "" => recent_partitions(&pipeline, &calendar),
                text => parse_range(&calendar, text)?.collect(),
            };
            numbers
                .into_iter()
                .map(|number| partition_status(&pipeline, &calendar, number))
                .collect()
        };
        // The rest is useful even while the store is unavailable.
        let digest = pipeline.current_version().template;
        let template = template::load(&self.blobs, digest, name, RequestId::default());
        let template = template.inspect_err(|error| summary.errors.push(error.message.clone()));
        let parameters = template.map(|it| it.parameters).unwrap_or_default();
        let visible = parameters.iter().filter(|(name, _)| !parameter::is_hidden(name));
        let upstream = pipeline.settings.triggers.success.iter();
        let is_awaited = |name: &&String| {
            pipeline.settings.partition.is_none() && !pipeline.successes.contains_key(*name)
        };
        Ok(v1::GetPipelineResponse {
            pipeline: Some(summary),
            versions: pipeline.versions.values().rev().map(version).collect(),
            parameters: visible.map(|(name, value)| named_value(name, value)).collect(),
            partitions,
            backfills: pipeline
                .backfills
                .values()
                .rev()
                .map(|it| backfills::describe(name, &pipeline, it))
                .collect(),
            active_runs: pipeline.active_runs().map(RunId::to_string).collect(),
            downstream: self.downstream(name)?,
            waiting_for: upstream.filter(is_awaited).cloned().collect(),
        })
    }

    pub(super) fn summary(&self, name: &str, pipeline: &DeployedPipeline) -> v1::PipelineSummary {
        let settings = &pipeline.settings;
        let (triggers, partition) = (&settings.triggers, settings.partition.as_ref());
        let schedule = settings.cluster_schedule().ok().flatten();
        let time_zone =
            schedule.and_then(|it| it.time_zone).or(partition.map(|it| it.time_zone.clone()));
        v1::PipelineSummary {
            name: name.to_owned(),
            description: pipeline.description.clone(),
            version: Some(version(pipeline.current_version())),
            paused_by: pipeline.paused_by.clone().unwrap_or_default(),
            cron: triggers.schedule.as_ref().map(|it| it.cron.clone()).unwrap_or_default(),
            time_zone: time_zone.unwrap_or_default(),
            next_run_time: pipeline
                .next_time
                .filter(|_| pipeline.paused_by.is_none())
                .map(timestamp),
            upstream: triggers.success.clone(),
            objects: triggers.objects.as_ref().map(|it| it.url.clone()).unwrap_or_default(),
            partition_name: partition.map(|it| it.name.clone()).unwrap_or_default(),
            partition_period: partition.map_or("", |it| it.period.as_str()).to_owned(),
            first_partition: settings
                .calendar()
                .ok()
                .flatten()
                .map(|it| it.key(it.partitioning().first))
                .unwrap_or_default(),
            partition_time_zone: partition.map(|it| it.time_zone.clone()).unwrap_or_default(),
            max_runs: settings.max_runs,
            deadline: settings.deadline.map(duration),
            active_runs: pipeline.active_runs().len() as u32,
            queued_runs: (pipeline.queued_runs().len() + pipeline.due.len()) as u32,
            last_run: pipeline.last_run.as_ref().map(run),
            errors: [
                self.launch_errors().get(name).cloned(),
                self.objects.error_of(name),
                self.destinations
                    .check_rules(settings)
                    .err()
                    .map(|error| format!("alerts are not delivered: {error}")),
            ]
            .into_iter()
            .flatten()
            .collect(),
        }
    }
}

pub(super) fn calendar_of<'a>(
    name: &str,
    pipeline: &'a DeployedPipeline,
) -> Result<Calendar<'a>, Error> {
    pipeline.settings.calendar()?.ok_or_else(|| {
        Error::new(Code::Usage, format!("{name} has no partitions"))
            .with_help("partition: {day: {every: day, from: 2026-10-01}}    in the pipeline")
    })
}

pub(super) fn parse_range(
    calendar: &Calendar<'_>,
    text: &str,
) -> Result<impl DoubleEndedIterator<Item = PartitionNo> + Clone + use<>, Error> {
    let range = calendar.parse_range(text)?;
    let count = range.end().0.abs_diff(range.start().0) + 1;
    if count > BACKFILL_PARTITIONS_MAX {
        let message =
            format!("the range has {count} partitions; the limit is {BACKFILL_PARTITIONS_MAX}");
        return Err(Error::new(Code::Usage, message).with_help("split it into shorter ranges"));
    }
    Ok(numbers(range))
}

fn numbers(
    range: RangeInclusive<PartitionNo>,
) -> impl DoubleEndedIterator<Item = PartitionNo> + Clone {
    (range.start().0..=range.end().0).map(PartitionNo)
}

/// The latest partitions, and the latest of the others that have a run or wait for one.
fn recent_partitions(pipeline: &DeployedPipeline, calendar: &Calendar<'_>) -> Vec<PartitionNo> {
    let last = calendar.last_complete(clock::wall());
    let first = calendar.partitioning().first.max(PartitionNo(last.0 - RECENT_PARTITIONS + 1));
    let others = pipeline.partitions.iter().rev().filter(|(number, row)| {
        !(first..=last).contains(number)
            && (row.latest.is_some() || !awaited(pipeline, calendar, **number).is_empty())
    });
    let others = others.map(|(number, _)| *number).take(RECENT_PARTITIONS as usize);
    let mut recent: Vec<PartitionNo> = numbers(first..=last).chain(others).collect();
    recent.sort_unstable();
    recent
}

/// The conditions that a partition without a run waits for. It waits for none if no condition holds
/// yet, or if the schedule is past it: then only a backfill starts it.
fn awaited<'a>(
    pipeline: &'a DeployedPipeline,
    calendar: &Calendar<'_>,
    number: PartitionNo,
) -> Vec<Condition<'a>> {
    let row = pipeline.partitions.get(&number);
    let row = row.filter(|row| row.latest.is_none() && row.met != MetConditions::default());
    let unmet = row.map(|row| row.met.unmet(&pipeline.settings)).unwrap_or_default();
    let is_past = pipeline.next_time.is_none_or(|next| calendar.last_complete(next) > number);
    if is_past && unmet.contains(&Condition::Schedule) { Vec::new() } else { unmet }
}

pub(super) fn partition_status(
    pipeline: &DeployedPipeline,
    calendar: &Calendar<'_>,
    number: PartitionNo,
) -> v1::PartitionStatus {
    let waiting_for: Vec<String> = (awaited(pipeline, calendar, number).into_iter())
        .map(|condition| match condition {
            Condition::Schedule => "schedule".to_owned(),
            Condition::Success(name) => format!("success of {name}"),
            Condition::Objects => "objects".to_owned(),
        })
        .collect();
    let latest = pipeline.latest_run(number);
    let is_due = pipeline.due.iter().any(|due| due.partition == Some(number));
    let is_queued = |run: &PipelineRun| pipeline.queued_runs().any(|queued| *queued == run.id);
    let state = match latest.map(|run| run.status) {
        Some(RunStatus::Running) if latest.is_some_and(is_queued) => v1::PartitionState::Queued,
        Some(RunStatus::Running) => v1::PartitionState::Running,
        _ if is_due => v1::PartitionState::Queued,
        Some(RunStatus::Succeeded) => v1::PartitionState::Succeeded,
        Some(RunStatus::Failed) => v1::PartitionState::Failed,
        Some(RunStatus::Cancelled) => v1::PartitionState::Cancelled,
        None if waiting_for.is_empty() => v1::PartitionState::Missing,
        None => v1::PartitionState::Waiting,
    };
    v1::PartitionStatus {
        key: calendar.key(number),
        state: state.into(),
        run: latest.map(run),
        waiting_for,
    }
}

fn run(run: &PipelineRun) -> v1::PipelineRun {
    v1::PipelineRun {
        run_id: run.id.to_string(),
        status: run_status_to_wire(run.status),
        version: run.version,
        submit_time: Some(timestamp(run.submitted)),
    }
}

fn version(version: &PipelineVersion) -> v1::PipelineVersion {
    let PipelineVersion {
        number,
        created,
        author: (name, role),
        commit,
        is_dirty,
        project,
        file,
        ..
    } = version.clone();
    let (create_time, author) = (Some(timestamp(created)), Some(Submitter { name, role }));
    v1::PipelineVersion { number, create_time, author, commit, is_dirty, project, file }
}
