//! Converts deployed pipelines to API messages.
//!
//! These are the read-only methods of `PipelineService`, for the CLI and the web UI. The status of
//! single partitions is in `partitions.rs`.

use std::sync::Arc;

use dagmar_automation::deployment::{DeployedPipeline, PipelineRun, PipelineVersion};
use dagmar_automation::reconciler::Reconciler;
use dagmar_daemon::clock;
use dagmar_proto::convert::{duration, named_value, run_status_to_wire, timestamp};
use dagmar_proto::v1;
use dagmar_raft_io::refusals::pipeline_error;
use dagmar_run_log::Submission;
use dagmar_runs::overview::DeployedPipelines;
use dagmar_state_machine::query::NamespaceView;
use dagmar_state_types::reply::PipelineRefusal;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::Submitter;
use dagmar_types::error::Error;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::parameter;
use dagmar_types::reference::ReferenceSource;
use dagmar_types::time::WallTime;
use prost::Message as _;

use crate::partitions::{self, PartitionPage};
use crate::status::counts_in_service;
use crate::{Pipelines, adoptions, template, version_diff};

const PAGE_SIZE_MAX: usize = 1_000;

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
            pipelines: self.summarize_all(&page)?,
        })
    }

    pub fn get(&self, request: &v1::GetPipelineRequest) -> Result<v1::GetPipelineResponse, Error> {
        let name = &request.name;
        let pipeline = self.find(&request.name)?;
        let mut summary = self.summary(name, &pipeline);
        let names_partitions = !request.partitions.is_empty() || !request.dimension_keys.is_empty();
        let page = if names_partitions || pipeline.settings.partition.is_some() {
            self.with_local_status(|reconciler| partitions::page(reconciler, request))??
        } else {
            PartitionPage::default()
        };

        // Only the parameters need the store. If it is unavailable, describe everything else.
        let mut parameters = Vec::new();
        let mut declared_parameters = Vec::new();
        match self.load_current(name, &pipeline) {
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
                .map(|version| version_to_wire(&pipeline, version))
                .collect(),
            parameters,
            declared_parameters,
            partitions: page.partitions,
            older_partitions: page.older,
            newer_partitions: page.newer,
            spans: page.spans,
            backfills: self.list_backfills(name)?,
            adoptions: adoptions::describe(&pipeline)?,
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
            files: dagmar_diff::project_files(&self.blobs, [&left, &right])?,
        })
    }

    pub(crate) fn summary(&self, name: &str, pipeline: &DeployedPipeline) -> v1::PipelineSummary {
        let mut summary = self.summary_without_status(name, pipeline);
        // The caller may have just changed the pipeline, and must not report that as failed.
        if let Err(error) =
            self.with_local_status(|reconciler| add_status(reconciler, &mut summary))
        {
            summary.errors.push(error.message);
        }
        summary
    }

    fn summarize_all(
        &self,
        pipelines: &[(impl AsRef<str>, Arc<DeployedPipeline>)],
    ) -> Result<Vec<v1::PipelineSummary>, Error> {
        let mut summaries: Vec<v1::PipelineSummary> = pipelines
            .iter()
            .map(|(name, pipeline)| self.summary_without_status(name.as_ref(), pipeline))
            .collect();
        self.with_local_status(|reconciler| {
            for summary in &mut summaries {
                add_status(reconciler, summary);
            }
        })?;
        Ok(summaries)
    }

    fn summary_without_status(
        &self,
        name: &str,
        pipeline: &DeployedPipeline,
    ) -> v1::PipelineSummary {
        let settings = &pipeline.settings;
        let triggers = &settings.triggers;
        let partition = settings.partition.as_ref();
        let schedule = settings.cluster_schedule().ok().flatten();
        let time_zone = schedule
            .and_then(|schedule| schedule.time_zone)
            .or(partition.map(|partitioning| partitioning.time_zone.clone()));
        let mut summary = v1::PipelineSummary {
            name: name.to_owned(),
            description: pipeline.description.clone(),
            version: Some(version_to_wire(pipeline, pipeline.current_version())),
            paused_by: pipeline.paused_by.clone().unwrap_or_default(),
            cron: triggers
                .schedule
                .as_ref()
                .map(|schedule| schedule.cron.clone())
                .unwrap_or_default(),
            time_zone: time_zone.unwrap_or_default(),
            next_run_time: next_run_time(pipeline).map(timestamp),
            upstream: upstream_names(name, settings),
            objects: triggers
                .objects
                .as_ref()
                .map(|objects| objects.url.clone())
                .unwrap_or_default(),
            refresh: settings.refresh.map(duration),
            max_runs: settings.max_runs,
            deadline: settings.deadline.map(duration),
            active_runs: pipeline.active_runs().len() as u32,
            queued_runs: (pipeline.queued_runs().len() + pipeline.due.len()) as u32,
            result_state: partitions::result_state(pipeline.last_build.as_ref()).into(),
            last_run: pipeline.last_run.as_ref().map(run_to_wire),
            errors: self.current_errors(name, settings),
            ..Default::default()
        };
        add_partitioning(pipeline, &mut summary);
        add_references(pipeline.current_version(), &mut summary);
        summary
    }

    /// The reasons why the pipeline's runs cannot start, or its alerts cannot be sent.
    fn current_errors(&self, name: &str, settings: &PipelineSettings) -> Vec<String> {
        let mut errors = Vec::new();
        errors.extend(self.launch_errors.message(name));
        errors.extend(self.objects.error_of(name));
        if let Err(error) = self.destinations.check_rules(settings) {
            errors.push(format!("alerts are not delivered: {error}"));
        }
        errors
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
        self.summarize_all(&found)
    }

    fn partition_counts(&self) -> Result<SortedMap<String, v1::PartitionCounts>, Error> {
        self.with_status(|reconciler| {
            counts_in_service(reconciler)
                .map(|(name, counts)| (name.to_string(), partitions::counts_to_wire(counts)))
                .collect()
        })
    }

    fn start_error(&self, name: &str) -> Option<String> {
        let launch_error = self.launch_errors.message(name);
        launch_error.or_else(|| self.objects.error_of(name))
    }
}

fn add_partitioning(pipeline: &DeployedPipeline, summary: &mut v1::PipelineSummary) {
    let settings = &pipeline.settings;
    let Some(partitioning) = &settings.partition else {
        return;
    };
    summary.partition_name = partitioning.name.clone();
    summary.partition_period = partitioning.period.to_string();
    summary.partition_time_zone = partitioning.time_zone.clone();

    if let Ok(Some(calendar)) = settings.calendar() {
        summary.first_partition = calendar.label(partitioning.first);
        for key in partitioning.keys() {
            if let Some(start) = pipeline.key_start(&key)
                && start > partitioning.first
                && let Some(key) = key
            {
                let starts = &mut summary.dimension_key_starts;
                starts.insert(key.to_string(), calendar.label(start));
            }
        }
    }
    if let Some(dimension) = &partitioning.dimension {
        summary.dimension_name = dimension.name.clone();
        summary.dimension_keys = dimension.keys.iter().map(ToString::to_string).collect();
    }
}

fn add_references(version: &PipelineVersion, summary: &mut v1::PipelineSummary) {
    let mut pipelines = SortedSet::new();
    for source in &version.references {
        match source {
            ReferenceSource::Alias(alias) => summary.referenced_aliases.push(alias.clone()),
            // This one is a dependency, and does not mean the latest success.
            ReferenceSource::Upstream(name) if summary.upstream.contains(name) => {}
            ReferenceSource::Upstream(name) | ReferenceSource::LatestSuccess(name) => {
                pipelines.insert(name.clone());
            }
        }
    }
    pipelines.remove(&summary.name);
    summary.referenced_pipelines = pipelines.into_iter().collect();
}

fn add_status(reconciler: &Reconciler, summary: &mut v1::PipelineSummary) {
    if !summary.partition_name.is_empty() {
        summary.partition_counts =
            Some(partitions::counts_to_wire(reconciler.counts(&summary.name)));
    } else if reconciler.why_result_is_stale(&summary.name).is_some() {
        summary.set_result_state(v1::PartitionState::Stale);
    }
}

fn next_run_time(pipeline: &DeployedPipeline) -> Option<WallTime> {
    if pipeline.paused_by.is_some() {
        return None;
    }
    if pipeline.settings.partition.is_none() {
        return pipeline.next_time;
    }
    // With partitions, the state keeps no position in the schedule.
    let schedule = pipeline.settings.cluster_schedule().ok()??;
    schedule.next_time(clock::wall())
}

/// The other pipelines on which the pipeline `name` depends, each of them once.
fn upstream_names(name: &str, settings: &PipelineSettings) -> Vec<String> {
    let mut listed = SortedSet::from([name]);
    let mut names = Vec::new();
    for dependency in settings.dependencies() {
        if listed.insert(&dependency.pipeline) {
            names.push(dependency.pipeline.clone());
        }
    }
    names
}

/// The upstream pipelines that have yet to succeed before the next run. Empty for a pipeline with
/// partitions, each of which waits on its own.
fn awaited_upstream(pipeline: &DeployedPipeline) -> Vec<String> {
    if pipeline.settings.partition.is_some() {
        return Vec::new();
    }
    let upstream = pipeline.settings.dependencies();
    upstream
        .map(|dependency| &dependency.pipeline)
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

fn run_to_wire(run: &PipelineRun) -> v1::PipelineRun {
    v1::PipelineRun {
        run_id: run.id.to_string(),
        status: run_status_to_wire(run.status),
        version: run.version,
        submit_time: Some(timestamp(run.submitted)),
    }
}

fn version_to_wire(pipeline: &DeployedPipeline, version: &PipelineVersion) -> v1::PipelineVersion {
    let number = version.number;
    let (name, role) = version.author.clone();
    let adopted_by = pipeline.rolled_back.adopted_by(number);
    v1::PipelineVersion {
        number,
        is_rolled_back: pipeline.rolled_back.contains(number),
        adopted_by: adopted_by.unwrap_or_default().to_owned(),
        create_time: Some(timestamp(version.created)),
        author: Some(Submitter { name, role }),
        commit: version.commit.clone(),
        is_dirty: version.is_dirty,
        project: version.project.clone(),
        file: version.file.clone(),
    }
}
