//! Creating, listing and controlling backfills.
//!
//! A backfill builds partitions of deployed pipelines, such as the days `2026-01-01..2026-01-31` and
//! all that depends on them, a few at a time. This file validates the request, has the reconciler
//! plan it, and proposes the plan. The launcher then starts the runs.

use dagmar_automation::deployment::{
    Backfill, BackfillChange, BackfillFilter, BackfillRequest, BackfillScope, BackfillState,
    ClosedTarget, Launch, TargetOutcome,
};
use dagmar_automation::reconciler::{BackfillPreview, MissingResult, Reconciler};
use dagmar_daemon::budgets::abandonment::lock_unless_abandoned;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_raft_io::refusals::pipeline_error;
use dagmar_state_types::reply::PipelineRefusal;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Graph;
use dagmar_types::step_path::{format_step_path, parse_step_path};

use crate::{Pipelines, optional_request_id, partitions, start};

const MAX_RUNS_DEFAULT: u32 = 3;
const MAX_RUNS_MAX: u32 = 1_000;
const STEPS_MAX: usize = 64;

impl Pipelines {
    pub fn create_backfill(
        &self,
        request: &v1::CreateBackfillRequest,
        author: Submitter,
    ) -> Result<v1::CreateBackfillResponse, Error> {
        let request_id = optional_request_id(&request.request_id)?;
        let parsed = self.parse_backfill_request(request, author)?;
        // Retention spares what a backfill refers to, but learns of it only once it is created.
        let _no_removals = if request.dry_run {
            None
        } else {
            Some(lock_unless_abandoned(&self.removal_lock)?)
        };
        let (plan, mut response) = self.with_status(|reconciler| {
            let preview = reconciler.plan_backfill(parsed)?;
            let response = describe_plan(reconciler, &preview)?;
            Ok::<_, Error>((preview.plan, response))
        })??;

        // A repeated request may select nothing because its first attempt has started the runs.
        // Propose it anyway, so that the client gets the backfill that was created.
        let is_repeated = self.earlier_result(request_id)?.is_some();
        if (is_repeated || !plan.pipelines.is_empty()) && !request.dry_run {
            if !is_repeated {
                dagmar_api::check_results_exist(&response)?;
            }
            let id = self.change_backfill(BackfillChange::Create {
                request: request_id,
                plan: Box::new(plan),
            })?;
            response.backfill = Some(self.backfill(id)?);
        }
        Ok(response)
    }

    fn parse_backfill_request(
        &self,
        request: &v1::CreateBackfillRequest,
        author: Submitter,
    ) -> Result<BackfillRequest, Error> {
        let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
        let pipeline = non_empty(&request.pipeline);
        let filter = filter_from_wire(request.filter());
        if filter == BackfillFilter::Stale && !request.steps.is_empty() {
            let message = "a stale partition keeps none of its steps, so no step can be selected";
            return Err(Error::new(Code::Usage, message));
        }
        let scope = if request.downstream_only {
            BackfillScope::OnlyDownstream
        } else if request.downstream {
            BackfillScope::WithDownstream
        } else {
            BackfillScope::Selected
        };

        let mut steps = Vec::new();
        if let Some(name) = &pipeline
            && scope != BackfillScope::OnlyDownstream
        {
            steps = parse_steps(name, &self.startable_graph(name)?, &request.steps)?;
        }
        Ok(BackfillRequest {
            pipeline,
            periods: non_empty(&request.partitions),
            keys: request.dimension_keys.clone(),
            filter,
            version: request.version,
            scope,
            rebuilds_inputs: request.rebuild_inputs,
            steps,
            max_runs: max_runs_or_default(request.max_runs)?,
            author: author.name,
        })
    }

    /// The current graph of a pipeline. Fails if a run would lack the value of a parameter.
    fn startable_graph(&self, name: &str) -> Result<Graph, Error> {
        let template = self.load_current(name, &*self.find(name)?)?;
        let graph = template.decode_graph()?;
        let partitioning = graph.settings.partition.as_ref();
        let is_set_per_run = |parameter: &str| {
            graph.settings.binds(parameter)
                || partitioning.is_some_and(|partitioning| partitioning.determines(parameter))
        };
        start::check_complete(&graph, &template.parameters, &is_set_per_run)
            .map_err(|error| error.with_detail("a backfill uses the values of the deployment"))?;
        Ok(graph)
    }

    /// The backfills of one pipeline, or of all pipelines if `name` is empty. The newest is first.
    pub fn list_backfills(&self, name: &str) -> Result<Vec<v1::Backfill>, Error> {
        if !name.is_empty() {
            self.find(name)?;
        }
        let is_listed = |backfill: &&Backfill| {
            name.is_empty()
                || backfill.request.pipeline.as_deref() == Some(name)
                || backfill.progress_in(name).is_some()
        };
        let mut backfills: Vec<v1::Backfill> = self.with_status(|reconciler| {
            let listed = reconciler.backfills().iter().filter(is_listed);
            listed
                .map(|backfill| describe(reconciler, backfill))
                .collect()
        })?;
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

        // The change comes first, so that a cancellation never waits for the reconciler.
        self.change_backfill(BackfillChange::SetState { id, state })?;
        self.backfill(id)
    }

    /// Gives up a partition whose run can never start, so that its backfill continues.
    pub(crate) fn fail_backfill_target(&self, launch: &Launch) -> Result<(), Error> {
        let Some((backfill, partitions)) = launch.backfill().zip(launch.partitions()) else {
            return Ok(());
        };
        let targets = partitions.ids().map(|partition| ClosedTarget {
            pipeline: launch.name.clone(),
            partition,
            outcome: TargetOutcome::Failed,
            reason: None,
        });
        self.change_backfill(BackfillChange::Close {
            id: backfill.id,
            targets: targets.collect(),
        })?;
        Ok(())
    }

    fn change_backfill(&self, change: BackfillChange) -> Result<u64, Error> {
        self.propose(&change.into_command(self.driver.namespace().clone()).into())
    }

    fn backfill(&self, id: u64) -> Result<v1::Backfill, Error> {
        let found = self.with_status(|reconciler| {
            Some(describe(reconciler, reconciler.backfills().get(id)?))
        })?;
        found.ok_or_else(|| pipeline_error(PipelineRefusal::NoSuchBackfill(id)))
    }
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
        v1::BackfillFilter::Stale => BackfillFilter::Stale,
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

fn describe_plan(
    reconciler: &Reconciler,
    preview: &BackfillPreview,
) -> Result<v1::CreateBackfillResponse, Error> {
    let mut response = v1::CreateBackfillResponse {
        warnings: preview.warnings.clone(),
        left_out_count: preview.left_out_count,
        ..Default::default()
    };
    for planned in &preview.plan.pipelines {
        let rules = reconciler.require_rules(&planned.name)?;
        let blocked = preview.blocked.get(&planned.name);
        for target in planned.targets.iter() {
            let mut status = partitions::describe(&planned.name, &rules, &target.partition)?;
            if status.is_run_removed && status.reason.is_empty() {
                status.reason = "its run was removed".to_owned();
            }
            if let Some(reason) = blocked.and_then(|blocked| blocked.get(&target.partition)) {
                status.reason.clone_from(reason);
                response.blocked.push(status.clone());
            }
            response.partitions.push(status);
        }
    }
    for (name, ids) in &preview.outdated {
        let rules = reconciler.require_rules(name)?;
        for id in ids {
            response
                .outdated
                .push(partitions::describe(name, &rules, id)?);
        }
    }
    let missing = Vec::from_iter(&preview.missing_results);
    for group in missing.chunk_by(|earlier, later| is_same_range(earlier, later)) {
        response
            .missing_results
            .push(describe_missing(reconciler, group)?);
    }
    Ok(response)
}

fn is_same_range(earlier: &MissingResult, later: &MissingResult) -> bool {
    let periods = earlier.partition.as_ref().zip(later.partition.as_ref());
    earlier.pipeline == later.pipeline
        && earlier.is_adopted == later.is_adopted
        && periods.is_some_and(|(earlier, later)| later.number <= earlier.number.next())
}

/// `group` is in order, and not empty.
fn describe_missing(
    reconciler: &Reconciler,
    group: &[&MissingResult],
) -> Result<v1::MissingResults, Error> {
    let first = group[0];
    let last = group[group.len() - 1];
    let mut range = String::new();
    if let (Some(from), Some(to)) = (&first.partition, &last.partition) {
        let rules = reconciler.require_rules(&first.pipeline)?;
        range = partitions::format_range(&rules, &(from.number..=to.number));
    }
    Ok(v1::MissingResults {
        pipeline: first.pipeline.to_string(),
        partitions: range,
        count: group.len() as u32,
        is_adopted: first.is_adopted,
    })
}

fn describe_failures(reconciler: &Reconciler, backfill: &Backfill) -> Vec<v1::BackfillFailures> {
    let mut failures = Vec::new();
    for progress in &backfill.pipelines {
        if let Some(periods) = &progress.failed_periods
            && let Ok(Some(rules)) = reconciler.rules(&progress.name)
        {
            failures.push(v1::BackfillFailures {
                pipeline: progress.name.to_string(),
                partitions: partitions::format_range(&rules, periods),
            });
        }
    }
    failures
}

fn describe(reconciler: &Reconciler, backfill: &Backfill) -> v1::Backfill {
    let request = &backfill.request;
    // The planner has rewritten the periods as `FROM..TO`.
    let periods = request.periods.as_deref().unwrap_or_default();
    let (first, last) = periods.split_once("..").unwrap_or_default();
    let state = match backfill.state {
        BackfillState::Running => v1::BackfillState::Running,
        BackfillState::Paused => v1::BackfillState::Paused,
        BackfillState::Cancelled => v1::BackfillState::Cancelled,
        BackfillState::Finished => v1::BackfillState::Finished,
    };

    let filter = match request.filter {
        BackfillFilter::All => v1::BackfillFilter::Unspecified,
        BackfillFilter::Missing => v1::BackfillFilter::Missing,
        BackfillFilter::Failed => v1::BackfillFilter::Failed,
        BackfillFilter::Stale => v1::BackfillFilter::Stale,
    };

    v1::Backfill {
        id: backfill.id,
        pipeline: request.pipeline.clone().unwrap_or_default(),
        pipelines: backfill
            .pipelines
            .iter()
            .map(|progress| progress.name.to_string())
            .collect(),
        first: first.to_owned(),
        last: last.to_owned(),
        dimension_keys: request.keys.clone(),
        downstream: request.scope != BackfillScope::Selected,
        rebuild_inputs: request.rebuilds_inputs,
        state: state.into(),
        filter: filter.into(),
        version: request.version,
        steps: request
            .steps
            .iter()
            .map(|step| format_step_path(step))
            .collect(),
        max_runs: request.max_runs,
        total: backfill.counts.total,
        running: reconciler.backfill_runs(backfill) as u32,
        succeeded: backfill.counts.succeeded,
        failed: backfill.counts.failed,
        failures: describe_failures(reconciler, backfill),
        blocked: backfill.counts.blocked,
        blocked_reason: backfill.blocked_reason.clone().unwrap_or_default(),
        pause_reason: backfill.pause_reason.clone().unwrap_or_default(),
        skipped: backfill.counts.skipped,
        author: request.author.clone(),
        create_time: Some(timestamp(backfill.created)),
    }
}
