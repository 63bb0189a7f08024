//! `run --dry-run`: which steps of a submission would run, why, and on which workers.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::RunLogEntries;
use dagmar_common::error::Error;
use dagmar_common::graph::{Condition, EdgeKind, Graph, NodeKind, Task};
use dagmar_common::ids::RunId;
use dagmar_common::large_value;
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::{RunSummary, Submission};
use dagmar_common::scope::{Scope, ValueView};
use dagmar_common::step_path::{format_step_path, to_dot_path};
use dagmar_common::value::Value;
use dagmar_compiler::{ConditionBindings, ConditionEvaluator};
use dagmar_proto::v1::{self, StepAction, WorkerStatus};

use crate::retry::plan::{Listing, describe};
use crate::steps::for_each_step;
use crate::{RunBackend, use_cached};

/// For tasks with `cache: true`, by path: why they will run. No reason means a cache hit, and a
/// task that is absent cannot be predicted.
pub type CacheForecast = BTreeMap<String, Vec<String>>;

const UNLESS_CACHED: &str = "unless there is a cache hit";
const LISTED_WORKERS_MAX: usize = 100;

pub(crate) fn plan(
    backend: &impl RunBackend,
    submission: &Submission,
    use_cached: Option<&RunId>,
) -> Result<v1::RunPlan, Error> {
    let graph = submission.decode_graph()?;
    let mut plan = match use_cached {
        Some(source) => describe(&use_cached::plan(backend, submission, source)?.1, Listing::All),
        None => plan_from_cache(backend, submission, &graph)?,
    };
    let mut skipped = skipped_steps(submission, &graph);
    for step in plan.steps.iter_mut().filter(|step| step.reused_count == 0) {
        if let Some(reason) = skipped.remove(&to_dot_path(&step.path)) {
            step.set_action(StepAction::Skip);
            (step.rerun_count, step.reasons) = (0, vec![reason]);
        }
    }
    if let Some(workers) = backend.workers()? {
        add_workers(&mut plan, &graph, workers);
    }
    Ok(plan)
}

fn plan_from_cache(
    backend: &impl RunBackend,
    submission: &Submission,
    graph: &Graph,
) -> Result<v1::RunPlan, Error> {
    let mut plan = v1::RunPlan::default();
    let mut forecast = CacheForecast::new();
    if graph.tasks.iter().any(|task| task.cache.is_some()) {
        if let Some(tree) = backend.working_tree() {
            forecast = tree.forecast_cache(submission, graph);
        } else if let Some((run, predicted)) = forecast_from_last_run(backend, submission, graph)? {
            (plan.forecast_run_id, forecast) = (run.to_string(), predicted);
        }
    }
    let step = |(path, task): (String, &Task)| {
        let (action, reasons) = match forecast.remove(&path) {
            Some(reasons) if reasons.is_empty() => (StepAction::Reuse, reasons),
            Some(reasons) => (StepAction::Run, reasons),
            None => (
                StepAction::Run,
                Vec::from_iter(task.cache.is_some().then(|| UNLESS_CACHED.to_owned())),
            ),
        };
        let reused_count = (action == StepAction::Reuse).into();
        let path = format_step_path(&path);
        v1::PlannedStep { path, action: action.into(), reused_count, reasons, ..Default::default() }
    };
    let mut steps = graph.steps();
    plan.steps = steps.by_ref().take(Listing::All.limit()).map(step).collect();
    plan.omitted_step_count = steps.count() as u64;
    Ok(plan)
}

/// On a cluster only workers can look up the cache, because their environment is part of the key.
/// So this compares the submission with the last run of its pipeline.
fn forecast_from_last_run(
    backend: &impl RunBackend,
    submission: &Submission,
    graph: &Graph,
) -> Result<Option<(RunId, CacheForecast)>, Error> {
    if submission.context.code_snapshot.is_none() {
        return Ok(None);
    }
    let (runs, pipeline) = (backend.summaries()?, submission.context.pipeline());
    let Some(last) =
        runs.iter().rfind(|run| run.ended_at.is_some() && run.is_of_pipeline(pipeline))
    else {
        return Ok(None);
    };
    let (archive, plan) = use_cached::plan(backend, submission, &last.run_id)?;
    let uncached = uncached_steps(archive.entries(), &runs)?;
    let running =
        graph.steps().filter(|(path, task)| task.cache.is_none() || uncached.contains(path));
    let running: BTreeSet<String> = running.map(|(path, _)| path).collect();
    let mut forecast = CacheForecast::new();
    for task in plan.steps.tasks().filter(|task| !running.contains(&task.path)) {
        if !running.iter().any(|other| graph.precedes(other, &task.path)) {
            forecast.insert(task.path, task.reasons.iter().map(ToString::to_string).collect());
        }
    }
    Ok(Some((last.run_id.clone(), forecast)))
}

/// The steps of a run that left no cache entry, or that hit one of a run that has been removed.
fn uncached_steps(entries: RunLogEntries, runs: &[RunSummary]) -> Result<BTreeSet<String>, Error> {
    let exists = |entry: &Value| {
        let entry = entry.to_json();
        let from = entry["from"].as_str().and_then(|from| from.split('/').next());
        from.is_none_or(|from| runs.iter().rev().any(|run| run.run_id.as_str() == from))
    };
    let mut uncached = BTreeSet::new();
    for_each_step(entries, |step| {
        // A step without attempts got its result from `--use-cached`.
        if step.attempts.is_empty()
            || !step
                .outputs
                .iter()
                .any(|(name, entry)| OutputKind::CacheStatus.matches(name) && exists(entry))
        {
            uncached.insert(wildcard_path(&step.path));
        }
        Ok(())
    })?;
    Ok(uncached)
}

/// The parameters that the first steps of a run see.
pub fn initial_scope(submission: &Submission) -> Scope {
    let values = submission.parameters.iter();
    let overlay =
        values.fold(ValueView::default(), |view, (name, value)| view.with(name, 0, value.clone()));
    Scope { overlay, base: None }
}

/// The steps that the pipeline and its parameters disable, by path, each with the reason.
fn skipped_steps(submission: &Submission, graph: &Graph) -> BTreeMap<String, String> {
    let (parameters, mut conditions) = (initial_scope(submission), ConditionEvaluator::default());
    let mut is_false = |when: &str| {
        // A condition on a large value stays undecided.
        let resolved =
            large_value::resolve_scope(&parameters, |name| when.contains(name), &mut |_| {
                Err(String::new())
            });
        resolved.is_ok_and(|parameters| {
            let bindings =
                ConditionBindings { parameters: &parameters, states: &[], has_failure: false };
            conditions.evaluate(when, &bindings) == Ok(false)
        })
    };
    let depends_on_states = |condition: &Condition| {
        condition.finalizer.is_some() || !condition.referenced_steps.is_empty()
    };
    let mut pending = Vec::new();
    for condition in &graph.conditions {
        let reason = match &condition.when {
            None => "`enabled: false`",
            Some(when) if !depends_on_states(condition) && is_false(when) => {
                "`when` is false, unless an earlier step changes the parameters"
            }
            Some(_) => continue,
        };
        pending.push((condition.section, condition.node, reason.to_owned()));
    }
    let mut skipped = BTreeMap::new();
    while let Some((number, node, reason)) = pending.pop() {
        let (section, path) = (graph.section(number), graph.path(number, node, &[]));
        if skipped.insert(path, reason).is_some() {
            continue;
        }
        let name = section.name(node);
        for (kind, next) in section.edges(node).iter() {
            let is_independent = graph.condition(number, next).is_some_and(depends_on_states);
            if kind == EdgeKind::Needs && !is_independent {
                pending.push((number, next, format!("depends on {name}")));
            }
        }
        let NodeKind::Composite(composite) = section.kind(node) else { continue };
        for body in graph.composite(composite).sections() {
            let inner = graph.section(body).nodes();
            pending.extend(inner.map(|inner| (body, inner, format!("part of {name}"))));
        }
    }
    skipped
}

fn add_workers(plan: &mut v1::RunPlan, graph: &Graph, mut workers: Vec<v1::WorkerSummary>) {
    workers.retain(|worker| !worker.draining && worker.status() != WorkerStatus::Lost);
    plan.worker_count = Some(workers.len() as u32);
    let capacities = workers.iter().map(|worker| {
        let amounts = worker.resources.iter().map(|entry| (entry.name.clone(), entry.amount));
        let labels = worker.labels.iter().map(|entry| (entry.key.clone(), entry.value.clone()));
        (worker, amounts.collect::<Vec<_>>(), labels.collect::<Vec<_>>())
    });
    let (capacities, tasks): (Vec<_>, BTreeMap<_, _>) =
        (capacities.collect(), graph.steps().collect());
    for step in &mut plan.steps {
        let Some(task) = tasks.get(&to_dot_path(&step.path)) else { continue };
        let requirements = task.requirements();
        for (worker, amounts, labels) in &capacities {
            if task.resources.cpu_millis <= worker.cpu_millis && requirements.fits(amounts, labels)
            {
                step.eligible_worker_count += 1;
                if step.workers.len() < LISTED_WORKERS_MAX {
                    step.workers.push(worker.name.clone());
                }
            }
        }
    }
}
