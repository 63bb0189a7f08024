//! Creating, listing and controlling backfills.
//!
//! A backfill runs a deployed pipeline for a range of its partitions, such as the days
//! `2026-01-01..2026-01-31`, a few at a time. This file validates the request and proposes the
//! plan. The state machine then decides which partition is due next.

use std::sync::Arc;

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Graph;
use dagmar_common::partition::{Calendar, PartitionNo};
use dagmar_common::step_path::{format_step_path, parse_step_path};
use dagmar_coordinator_core::deployment::{
    Backfill, BackfillFilter, BackfillPlan, BackfillState, DeployedPipeline, PipelineChange,
    PipelineRefusal,
};
use dagmar_daemon::clock;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;

use super::describe::{calendar_of, parse_range, partition_status};
use super::{Pipelines, optional_request_id, start, template};
use crate::refusals::pipeline_error;

const MAX_RUNS_DEFAULT: u32 = 3;
const MAX_RUNS_MAX: u32 = 1_000;
const STEPS_MAX: usize = 64;

impl Pipelines {
    pub fn create_backfill(
        &self,
        request: &v1::CreateBackfillRequest,
        author: Submitter,
    ) -> Result<v1::CreateBackfillResponse, Error> {
        let name = &request.pipeline;
        let request_id = optional_request_id(&request.request_id)?;
        let pipeline = self.find(name)?;

        let calendar = calendar_of(name, &pipeline)?;
        let range = parse_range(&calendar, &request.partitions)?;
        // A parsed range is never empty.
        let first = range.clone().next().unwrap_or_default();
        let last = range.clone().next_back().unwrap_or_default();
        let current = calendar.containing(clock::wall());
        check_not_in_future(&calendar, last, current)?;
        let max_runs = max_runs_or_default(request.max_runs)?;

        let template = template::load(
            &self.blobs,
            pipeline.current_version().template,
            name,
            request_id,
        )?;
        let graph = template.decode_graph()?;
        let is_set_per_run = |parameter: &str| graph.settings.binds(parameter);
        start::check_complete(&graph, &template.parameters, &is_set_per_run)
            .map_err(|error| error.with_detail("a backfill uses the values of the deployment"))?;

        let plan = BackfillPlan {
            version: pipeline.current,
            first,
            last,
            keys: (calendar.key(first), calendar.key(last)),
            filter: filter_from_wire(request.filter()),
            steps: parse_steps(name, &graph, &request.steps)?,
            max_runs,
            author: author.name,
        };
        let selected = range.filter(|number| plan.filter.selects(pipeline.latest_run(*number)));
        let partitions: Vec<_> = selected
            .map(|number| partition_status(&pipeline, &calendar, number))
            .collect();

        let mut warnings = Vec::new();
        if last == current {
            warnings.push(format!("{} has not ended yet", calendar.key(last)));
        }
        if pipeline.paused_by.is_some() {
            warnings.push(format!(
                "{name} is paused; runs start after `dagmar pipeline resume {name}`"
            ));
        }

        // A repeated request may select nothing because its first attempt has started the runs.
        // Propose it anyway, so that the client gets the backfill that was created.
        let is_needed = !partitions.is_empty()
            || self
                .driver
                .read(move |state| state.has_answered(request_id))?;
        let mut backfill = None;
        if is_needed && !request.dry_run {
            let change = PipelineChange::CreateBackfill {
                request: request_id,
                plan,
            };
            let backfill_id = self.change(name, change)?;
            backfill = Some(self.backfill(backfill_id)?);
        }

        Ok(v1::CreateBackfillResponse {
            backfill,
            partitions,
            warnings,
        })
    }

    /// The backfills of one pipeline, or of all pipelines if `name` is empty. The newest is first.
    pub fn list_backfills(&self, name: &str) -> Result<Vec<v1::Backfill>, Error> {
        let pipelines: Vec<(Arc<str>, Arc<DeployedPipeline>)> = match name {
            "" => self.driver.read(|state| {
                let all = state
                    .deployments()
                    .iter()
                    .filter(|(_, pipeline)| !pipeline.backfills.is_empty());
                all.map(|(name, pipeline)| (name.clone(), pipeline.clone()))
                    .collect()
            })?,
            name => vec![(name.into(), self.find(name)?)],
        };

        let mut backfills = Vec::new();
        for (name, pipeline) in &pipelines {
            backfills.extend(
                pipeline
                    .backfills
                    .values()
                    .map(|backfill| describe(name, pipeline, backfill)),
            );
        }
        backfills.sort_by_key(|backfill| std::cmp::Reverse(backfill.id));
        Ok(backfills)
    }

    pub fn update_backfill(
        &self,
        id: u64,
        state: v1::BackfillState,
    ) -> Result<v1::Backfill, Error> {
        let state = match state {
            v1::BackfillState::Running => BackfillState::Running,
            v1::BackfillState::Paused => BackfillState::Paused,
            v1::BackfillState::Cancelled => BackfillState::Cancelled,
            v1::BackfillState::Unspecified | v1::BackfillState::Finished => {
                return Err(Error::new(
                    Code::Usage,
                    "the state must be running, paused or cancelled",
                ));
            }
        };

        let v1::Backfill {
            pipeline,
            first,
            last,
            ..
        } = self.backfill(id)?;
        self.change(&pipeline, PipelineChange::UpdateBackfill { id, state })
            .map_err(|error| {
                if error.code != Code::RunEnded {
                    return error;
                }
                let command = format!("dagmar backfill {pipeline} {first}..{last}");
                error
                    .with_help(format!(
                        "{command} --missing    runs the partitions that it has not reached"
                    ))
                    .with_help(format!(
                        "{command} --failed    runs those that failed or were cancelled"
                    ))
            })?;
        self.backfill(id)
    }

    fn backfill(&self, id: u64) -> Result<v1::Backfill, Error> {
        let found = self.driver.read(move |state| {
            let mut all = state.deployments().iter();
            all.find_map(|(name, pipeline)| {
                Some(describe(name, pipeline, pipeline.backfills.get(&id)?))
            })
        })?;
        found.ok_or_else(|| pipeline_error(PipelineRefusal::NoSuchBackfill(id)))
    }
}

fn check_not_in_future(
    calendar: &Calendar<'_>,
    last: PartitionNo,
    current: PartitionNo,
) -> Result<(), Error> {
    if last <= current {
        return Ok(());
    }
    let message = format!("{} is in the future", calendar.key(last));
    let complete = calendar.key(current.previous());
    Err(Error::new(Code::Usage, message)
        .with_detail(format!("the last complete partition is {complete}")))
}

fn max_runs_or_default(requested: u32) -> Result<u32, Error> {
    match requested {
        0 => Ok(MAX_RUNS_DEFAULT),
        1..=MAX_RUNS_MAX => Ok(requested),
        _ => {
            let message = format!("a backfill can have at most {MAX_RUNS_MAX} runs at once");
            Err(Error::new(Code::Usage, message))
        }
    }
}

fn filter_from_wire(filter: v1::BackfillFilter) -> BackfillFilter {
    match filter {
        v1::BackfillFilter::Unspecified => BackfillFilter::All,
        v1::BackfillFilter::Missing => BackfillFilter::Missing,
        v1::BackfillFilter::Failed => BackfillFilter::Failed,
    }
}

fn parse_steps(name: &str, graph: &Graph, steps: &[String]) -> Result<Vec<String>, Error> {
    if steps.len() > STEPS_MAX {
        return Err(Error::new(
            Code::Usage,
            format!("a backfill can name at most {STEPS_MAX} steps"),
        ));
    }

    let mut paths = Vec::new();
    for step in steps {
        let path = parse_step_path(step)?;
        if path.is_empty() || !graph.may_contain(&path) {
            let root = graph.root();
            let names: Vec<&str> = root
                .nodes()
                .filter(|node| !root.kind(*node).is_terminal())
                .take(STEPS_MAX)
                .map(|node| root.name(node))
                .collect();
            return Err(Error::new(
                Code::NotFound,
                format!("{name} has no step {}", format_step_path(&path)),
            )
            .with_detail(format!("its steps: {}", names.join(", "))));
        }
        paths.push(path);
    }
    Ok(paths)
}

pub(super) fn describe(
    name: &str,
    pipeline: &DeployedPipeline,
    backfill: &Backfill,
) -> v1::Backfill {
    let plan = &backfill.plan;
    let (first, last) = plan.keys.clone();
    let state = match backfill.state {
        BackfillState::Running => v1::BackfillState::Running,
        BackfillState::Paused => v1::BackfillState::Paused,
        BackfillState::Cancelled => v1::BackfillState::Cancelled,
        BackfillState::Finished => v1::BackfillState::Finished,
    };

    let filter = match plan.filter {
        BackfillFilter::All => v1::BackfillFilter::Unspecified,
        BackfillFilter::Missing => v1::BackfillFilter::Missing,
        BackfillFilter::Failed => v1::BackfillFilter::Failed,
    };

    v1::Backfill {
        id: backfill.id,
        pipeline: name.to_owned(),
        first,
        last,
        state: state.into(),
        filter: filter.into(),
        steps: plan
            .steps
            .iter()
            .map(|step| format_step_path(step))
            .collect(),
        max_runs: plan.max_runs,
        total: backfill.total(),
        running: pipeline.active_runs_of_backfill(backfill.id).count() as u32,
        succeeded: backfill.succeeded,
        failed: backfill.failed,
        skipped: backfill.skipped,
        author: plan.author.clone(),
        create_time: Some(timestamp(backfill.created)),
    }
}
