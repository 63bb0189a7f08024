//! Deployed pipelines and their partitions as messages.
//!
//! These are the read-only methods of `PipelineService`, for the CLI and the web UI. A *partition*
//! is one period of a pipeline's data, such as a day. The state numbers them, and a [`Calendar`]
//! converts between numbers and keys such as `2026-10-01`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::PipelineSettings;
use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::limits::BACKFILL_PARTITIONS_MAX;
use dagmar_common::parameter;
use dagmar_common::partition::{Calendar, PartitionNo};
use dagmar_common::record::{RunStatus, Submission};
use dagmar_coordinator_core::deployment::{
    Condition, DeployedPipeline, MetConditions, PipelineRefusal, PipelineRun, PipelineVersion,
};
use dagmar_coordinator_core::query::NamespaceView;
use dagmar_daemon::clock;
use dagmar_proto::convert::{duration, named_value, run_status_to_wire, timestamp};
use dagmar_proto::v1;
use dagmar_runs::overview::DeployedPipelines;
use prost::Message as _;

use super::{Pipelines, backfills, template, version_diff};
use crate::refusals::pipeline_error;

const PAGE_SIZE_MAX: usize = 1_000;
const RECENT_PARTITIONS: i32 = 31;

impl Pipelines {
    pub fn list(
        &self,
        request: v1::ListPipelinesRequest,
    ) -> Result<v1::ListPipelinesResponse, Error> {
        let size = match request.page_size as usize {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let mut page: Vec<(Arc<str>, Arc<DeployedPipeline>)> = self.driver.read(move |state| {
            let following = state
                .deployments()
                .after(&request.page_token)
                .take(size + 1);
            following
                .map(|(name, pipeline)| (name.clone(), pipeline.clone()))
                .collect()
        })?;
        let has_more = page.len() > size;
        page.truncate(size);
        let next_page_token = match page.last() {
            Some((name, _)) if has_more => name.to_string(),
            _ => String::new(),
        };
        Ok(v1::ListPipelinesResponse {
            next_page_token,
            pipelines: page
                .iter()
                .map(|(name, pipeline)| self.summary(name, pipeline))
                .collect(),
        })
    }

    pub fn get(&self, request: &v1::GetPipelineRequest) -> Result<v1::GetPipelineResponse, Error> {
        let name = &request.name;
        let pipeline = self.find(&request.name)?;
        let mut summary = self.summary(name, &pipeline);
        let page = if request.partitions.is_empty() && pipeline.settings.partition.is_none() {
            PartitionPage::default()
        } else {
            partition_page(
                &pipeline,
                &calendar_of(name, &pipeline)?,
                &request.partitions,
            )?
        };

        // Only the parameters need the store. If it is unavailable, describe everything else.
        let mut parameters = Vec::new();
        let mut declared_parameters = Vec::new();
        let digest = pipeline.current_version().template;
        match template::load(&self.blobs, digest, name, RequestId::default()) {
            Ok(template) => {
                parameters = visible_values(&template);
                declared_parameters = settable_parameters(&template, &pipeline.settings);
            }
            Err(error) => summary.errors.push(error.message),
        }

        Ok(v1::GetPipelineResponse {
            pipeline: Some(summary),
            versions: pipeline
                .versions
                .values()
                .rev()
                .map(version_to_wire)
                .collect(),
            parameters,
            declared_parameters,
            partitions: page.partitions,
            older_partitions: page.older,
            newer_partitions: page.newer,
            backfills: pipeline
                .backfills
                .values()
                .rev()
                .map(|backfill| backfills::describe(name, &pipeline, backfill))
                .collect(),
            active_runs: pipeline.active_runs().map(RunId::to_string).collect(),
            downstream: self.downstream(name)?,
            waiting_for: awaited_upstream(&pipeline),
        })
    }

    pub fn diff_versions(
        &self,
        request: &v1::DiffPipelineVersionsRequest,
    ) -> Result<v1::DiffPipelineVersionsResponse, Error> {
        let name = &request.name;
        let pipeline = self.find(&request.name)?;
        let load = |number: u32| {
            let version = (pipeline.versions.get(&number))
                .ok_or_else(|| pipeline_error(PipelineRefusal::NoSuchVersion(number)))?;
            template::load(&self.blobs, version.template, name, RequestId::default())
        };

        let right_version = match request.right_version {
            0 => pipeline.current,
            version => version,
        };
        let left = load(request.left_version)?;
        let right = load(right_version)?;
        Ok(v1::DiffPipelineVersionsResponse {
            changes: version_diff::between(&self.blobs, &left, &right)?,
            files: dagmar_runs::diff::project_files(&self.blobs, [&left, &right])?,
        })
    }

    pub(super) fn summary(&self, name: &str, pipeline: &DeployedPipeline) -> v1::PipelineSummary {
        let settings = &pipeline.settings;
        let triggers = &settings.triggers;
        let partition = settings.partition.as_ref();
        let schedule = settings.cluster_schedule().ok().flatten();
        let time_zone = schedule
            .and_then(|schedule| schedule.time_zone)
            .or(partition.map(|partitioning| partitioning.time_zone.clone()));
        v1::PipelineSummary {
            name: name.to_owned(),
            description: pipeline.description.clone(),
            version: Some(version_to_wire(pipeline.current_version())),
            paused_by: pipeline.paused_by.clone().unwrap_or_default(),
            cron: triggers
                .schedule
                .as_ref()
                .map(|schedule| schedule.cron.clone())
                .unwrap_or_default(),
            time_zone: time_zone.unwrap_or_default(),
            next_run_time: if pipeline.paused_by.is_none() {
                pipeline.next_time.map(timestamp)
            } else {
                None
            },
            upstream: triggers.success.clone(),
            objects: triggers
                .objects
                .as_ref()
                .map(|objects| objects.url.clone())
                .unwrap_or_default(),
            partition_name: partition
                .map(|partitioning| partitioning.name.clone())
                .unwrap_or_default(),
            partition_period: partition
                .map_or("", |partitioning| partitioning.period.as_str())
                .to_owned(),
            first_partition: settings
                .calendar()
                .ok()
                .flatten()
                .map(|calendar| calendar.key(calendar.partitioning().first))
                .unwrap_or_default(),
            partition_time_zone: partition
                .map(|partitioning| partitioning.time_zone.clone())
                .unwrap_or_default(),
            max_runs: settings.max_runs,
            deadline: settings.deadline.map(duration),
            active_runs: pipeline.active_runs().len() as u32,
            queued_runs: (pipeline.queued_runs().len() + pipeline.due.len()) as u32,
            last_run: pipeline.last_run.as_ref().map(run_to_wire),
            errors: [
                self.launch_errors.message(name),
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

impl DeployedPipelines for Pipelines {
    fn names(&self) -> Result<Vec<Arc<str>>, Error> {
        let read = |state: NamespaceView<'_>| {
            state
                .deployments()
                .iter()
                .map(|(name, _)| name.clone())
                .collect()
        };
        Ok(self.driver.read(read)?)
    }

    fn summaries(&self, names: Vec<String>) -> Result<Vec<v1::PipelineSummary>, Error> {
        let found: Vec<(String, Arc<DeployedPipeline>)> = self.driver.read(move |state| {
            names
                .into_iter()
                .filter_map(|name| {
                    state
                        .deployments()
                        .get(&name)
                        .map(|pipeline| (name, pipeline.clone()))
                })
                .collect()
        })?;
        Ok(found
            .iter()
            .map(|(name, pipeline)| self.summary(name, pipeline))
            .collect())
    }

    fn start_error(&self, name: &str) -> Option<String> {
        let launch_error = self.launch_errors.message(name);
        launch_error.or_else(|| self.objects.error_of(name))
    }
}

/// The upstream pipelines that have yet to succeed before the next run. Empty for a pipeline with
/// partitions, each of which waits on its own.
fn awaited_upstream(pipeline: &DeployedPipeline) -> Vec<String> {
    if pipeline.settings.partition.is_some() {
        return Vec::new();
    }
    let upstream = pipeline.settings.triggers.success.iter();
    upstream
        .filter(|name| !pipeline.successes.contains_key(*name))
        .cloned()
        .collect()
}

fn visible_values(template: &Submission) -> Vec<v1::NamedValue> {
    template
        .parameters
        .iter()
        .filter(|(name, _)| !parameter::is_hidden(name))
        .map(|(name, value)| named_value(name, value))
        .collect()
}

/// The parameters that a user can set. This excludes the start and the end of a partition, which
/// follow from its key.
fn settable_parameters(template: &Submission, settings: &PipelineSettings) -> Vec<v1::Parameter> {
    let derived: Vec<String> = settings
        .partition
        .iter()
        .flat_map(|partitioning| {
            let [_key, start, end] = partitioning.parameter_names();
            [start, end]
        })
        .collect();
    // The graph was verified when it was deployed.
    let mut declared = v1::Graph::decode(&template.graph[..])
        .unwrap_or_default()
        .parameters;
    declared.retain(|declaration| {
        !parameter::is_hidden(&declaration.name) && !derived.contains(&declaration.name)
    });
    declared
}

/// One page of partitions. `older` and `newer` are the ranges that a client requests to get the
/// adjacent pages, and are empty if there is no such page.
#[derive(Default)]
struct PartitionPage {
    partitions: Vec<v1::PartitionStatus>,
    older: String,
    newer: String,
}

/// An empty `range` selects the recent partitions.
fn partition_page(
    pipeline: &DeployedPipeline,
    calendar: &Calendar<'_>,
    range: &str,
) -> Result<PartitionPage, Error> {
    let oldest = calendar.partitioning().first;
    let complete = calendar.last_complete(clock::wall());
    // A user can start a run for a partition that has not ended yet.
    let newest = pipeline
        .partitions
        .keys()
        .next_back()
        .map_or(complete, |latest| complete.max(*latest));
    let existing = oldest..=newest;

    let listed: Vec<PartitionNo>;
    let older;
    let newer;
    if range.is_empty() {
        let first = oldest.max(PartitionNo(complete.0 - RECENT_PARTITIONS + 1));
        listed = recent_partitions(pipeline, calendar, first..=complete);
        older = format_range(
            calendar,
            first.0 - RECENT_PARTITIONS..=first.0 - 1,
            &existing,
        );
        newer = String::new();
    } else {
        listed = parse_range(calendar, range)?.collect();
        let first = listed.first().unwrap_or(&oldest).0;
        let last = listed.last().unwrap_or(&oldest).0;
        let count = last - first + 1;
        older = format_range(calendar, first - count..=first - 1, &existing);
        newer = format_range(calendar, last + 1..=last + count, &existing);
    }

    Ok(PartitionPage {
        partitions: listed
            .into_iter()
            .map(|number| partition_status(pipeline, calendar, number))
            .collect(),
        older,
        newer,
    })
}

/// The existing partitions among `numbers`, such as `2026-10-01..2026-10-31`. Empty if none exists.
fn format_range(
    calendar: &Calendar<'_>,
    numbers: RangeInclusive<i32>,
    existing: &RangeInclusive<PartitionNo>,
) -> String {
    let first = PartitionNo(*numbers.start()).max(*existing.start());
    let last = PartitionNo(*numbers.end()).min(*existing.end());
    if first > last {
        return String::new();
    }
    format!("{}..{}", calendar.key(first), calendar.key(last))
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

/// All partitions in `window`, plus the newest ones outside it that have a run or wait for one.
fn recent_partitions(
    pipeline: &DeployedPipeline,
    calendar: &Calendar<'_>,
    window: RangeInclusive<PartitionNo>,
) -> Vec<PartitionNo> {
    let others = pipeline
        .partitions
        .iter()
        .rev()
        .filter(|(number, row)| {
            !window.contains(number)
                && (row.latest.is_some()
                    || !awaited_conditions(pipeline, calendar, **number).is_empty())
        })
        .map(|(number, _)| *number)
        .take(RECENT_PARTITIONS as usize);
    let mut recent: Vec<PartitionNo> = numbers(window.clone()).chain(others).collect();
    recent.sort_unstable();
    recent
}

/// The conditions that a partition waits for before its first run. A partition counts as waiting
/// only once at least one of its conditions is met.
fn awaited_conditions<'a>(
    pipeline: &'a DeployedPipeline,
    calendar: &Calendar<'_>,
    number: PartitionNo,
) -> Vec<Condition<'a>> {
    let Some(row) = pipeline.partitions.get(&number) else {
        return Vec::new();
    };
    if row.latest.is_some() || row.met == MetConditions::default() {
        return Vec::new();
    }

    let unmet = row.met.unmet(&pipeline.settings);
    // The schedule never returns to a partition that it has passed. Only a backfill starts that.
    let has_schedule_passed = pipeline
        .next_time
        .is_none_or(|next| calendar.last_complete(next) > number);
    if has_schedule_passed && unmet.contains(&Condition::Schedule) {
        Vec::new()
    } else {
        unmet
    }
}

pub(super) fn partition_status(
    pipeline: &DeployedPipeline,
    calendar: &Calendar<'_>,
    number: PartitionNo,
) -> v1::PartitionStatus {
    let waiting_for: Vec<String> = (awaited_conditions(pipeline, calendar, number).into_iter())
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
        run: latest.map(run_to_wire),
        waiting_for,
    }
}

fn run_to_wire(run: &PipelineRun) -> v1::PipelineRun {
    v1::PipelineRun {
        run_id: run.id.to_string(),
        status: run_status_to_wire(run.status),
        version: run.version,
        submit_time: Some(timestamp(run.submitted)),
    }
}

fn version_to_wire(version: &PipelineVersion) -> v1::PipelineVersion {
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
    let create_time = Some(timestamp(created));
    let author = Some(Submitter { name, role });
    v1::PipelineVersion {
        number,
        create_time,
        author,
        commit,
        is_dirty,
        project,
        file,
    }
}
