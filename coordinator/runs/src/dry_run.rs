//! `run --dry-run`: which steps of a submission would run, why, and on which workers.
//!
//! The plan starts from the results that could be reused, from the cache or from the run given with
//! `--use-cached`. Steps whose conditions are false are then marked as skipped. On a cluster, each
//! step also gets the workers that meet its requirements.

use dagmar_proto::v1::{self, StepAction, WorkerStatus};
use dagmar_run_log::Submission;
use dagmar_storage::NoBlobs;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::graph::{Condition, EdgeKind, Graph, NodeKind};
use dagmar_types::ids::RunId;
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::step_path::{format_step_path, to_dot_path};

use crate::evaluator::Evaluator;
use crate::evaluator::jobs::FindFalseConditions;
use crate::retry::plan::{Listing, describe};
use crate::{RunBackend, SecretLookups, references, use_cached};

/// The predictions for tasks with `cache: true`, by path with `*` for every item. Nothing is known
/// about a task that is absent.
pub type CacheForecast = SortedMap<String, StepForecast>;

/// What the instances of one task would do.
#[derive(Debug, Default)]
pub struct StepForecast {
    pub hits: u64,
    misses: u64,
    unknown: u64,
    /// The reasons for the first miss.
    reasons: Vec<String>,
    /// The first reason why an instance could not be looked up in the cache. None if the dry run
    /// did not get as far as a lookup.
    obstacle: Option<String>,
}

const UNKNOWN_LOCALLY: &str = "its inputs are not known before the run";
const UNKNOWN_ON_CLUSTER: &str = "only a worker can look up the cache";
const LISTED_WORKERS_MAX: usize = 100;

impl StepForecast {
    pub fn add_miss(&mut self, reasons: Vec<String>) {
        if self.misses == 0 {
            self.reasons = reasons;
        }
        self.misses += 1;
    }

    pub fn add_unknown(&mut self, obstacle: Option<String>) {
        self.unknown += 1;
        self.obstacle = self.obstacle.take().or(obstacle);
    }

    fn into_plan(self, default_obstacle: &str) -> v1::PlannedStep {
        let (action, rerun_count, reasons) = if self.misses > 0 {
            (StepAction::Run, self.misses, self.reasons)
        } else if self.unknown > 0 || self.hits == 0 {
            let obstacle = self.obstacle.unwrap_or_else(|| default_obstacle.to_owned());
            (StepAction::Unknown, 0, vec![obstacle])
        } else {
            (StepAction::Reuse, 0, Vec::new())
        };

        v1::PlannedStep {
            action: action.into(),
            reused_count: self.hits,
            rerun_count,
            reasons,
            ..Default::default()
        }
    }
}

pub(crate) fn plan(
    backend: &impl RunBackend,
    submission: &Submission,
    use_cached: Option<&RunId>,
) -> Result<v1::RunPlan, Error> {
    backend.check_services(submission)?;
    let mut resolved = submission.clone();
    references::prepare_with_values(backend, &mut resolved)?;
    let submission = &resolved;

    let graph = submission.decode_graph()?;
    let mut plan = match use_cached {
        Some(source) => {
            let (_, plan) = use_cached::plan(
                backend,
                &mut submission.clone(),
                source,
                SecretLookups::Forbidden,
            )?;
            describe(&plan, Listing::All)
        }
        None => plan_from_cache(backend, submission, &graph),
    };

    let false_conditions = false_conditions(submission, &graph, &backend.evaluator())?;
    let mut skipped = skipped_steps(&graph, &false_conditions);
    for step in plan.steps.iter_mut().filter(|step| step.reused_count == 0) {
        if let Some(reason) = skipped.remove(&to_dot_path(&step.path)) {
            step.set_action(StepAction::Skip);
            step.rerun_count = 0;
            step.reasons = vec![reason];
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
) -> v1::RunPlan {
    let has_cache = graph.tasks.iter().any(|task| task.cache.is_some());
    let (mut forecast, obstacle) = match backend.working_tree() {
        Some(tree) if has_cache => (tree.forecast_cache(submission, graph), UNKNOWN_LOCALLY),
        // On a cluster, a hit depends on the worker's variables and files, which are unknown here.
        _ => (CacheForecast::new(), UNKNOWN_ON_CLUSTER),
    };

    let mut steps = graph.steps();
    let mut listed = Vec::new();
    for (path, task) in steps.by_ref().take(Listing::All.limit()) {
        let step = match task.cache {
            Some(_) => forecast
                .remove(&path)
                .unwrap_or_default()
                .into_plan(obstacle),
            None => v1::PlannedStep {
                action: StepAction::Run.into(),
                ..Default::default()
            },
        };
        listed.push(v1::PlannedStep {
            path: format_step_path(&path),
            ..step
        });
    }
    v1::RunPlan {
        steps: listed,
        omitted_step_count: steps.count() as u64,
        ..Default::default()
    }
}

/// The parameters that the first steps of a run see.
pub fn initial_scope(submission: &Submission) -> Scope {
    let values = submission.parameters.iter();
    let overlay = values.fold(ValueView::default(), |view, (name, value)| {
        view.with(name, 0, value.clone())
    });
    Scope {
        overlay,
        base: None,
    }
}

fn depends_on_other_steps(condition: &Condition) -> bool {
    condition.finalizer.is_some() || !condition.referenced_steps.is_empty()
}

/// The expressions that are false with the initial parameters.
fn false_conditions(
    submission: &Submission,
    graph: &Graph,
    evaluator: &Evaluator,
) -> Result<SortedSet<String>, Error> {
    let decidable = graph
        .conditions
        .iter()
        .filter(|condition| !depends_on_other_steps(condition));
    let expressions: SortedSet<&String> = decidable
        .filter_map(|condition| condition.when.as_ref())
        .collect();
    if expressions.is_empty() {
        return Ok(SortedSet::new());
    }

    let job = FindFalseConditions {
        expressions: expressions.into_iter().cloned().collect(),
        parameters: submission.parameters.clone(),
    };
    let are_false = evaluator.run(&job, &NoBlobs)?;
    let results = job.expressions.into_iter().zip(are_false);
    Ok(results
        .filter(|(_, is_false)| *is_false)
        .map(|(when, _)| when)
        .collect())
}

/// The steps that the pipeline and its parameters disable, by path, each with the reason.
fn skipped_steps(graph: &Graph, false_conditions: &SortedSet<String>) -> SortedMap<String, String> {
    let mut pending = Vec::new();
    for condition in &graph.conditions {
        let reason = match &condition.when {
            None => "`enabled: false`",
            Some(when) if !depends_on_other_steps(condition) && false_conditions.contains(when) => {
                "`when` is false, unless an earlier step changes the parameters"
            }
            Some(_) => continue,
        };
        pending.push((condition.section, condition.node, reason.to_owned()));
    }

    let mut skipped = SortedMap::new();
    // A skip spreads to the steps that need the skipped one, and to the steps inside it.
    while let Some((section_no, node, reason)) = pending.pop() {
        let section = graph.section(section_no);
        let path = graph.path(section_no, node, &[]);
        if skipped.insert(path, reason).is_some() {
            continue;
        }

        let name = section.name(node);
        for (kind, next) in section.edges(node).iter() {
            // A finalizer, or a step whose condition looks at other steps, may run anyway.
            let may_run_anyway = graph
                .condition(section_no, next)
                .is_some_and(depends_on_other_steps);
            if kind == EdgeKind::Needs && !may_run_anyway {
                pending.push((section_no, next, format!("depends on {name}")));
            }
        }

        let NodeKind::Composite(composite) = section.kind(node) else {
            continue;
        };
        for body in graph.composite(composite).sections() {
            let inner = graph.section(body).nodes();
            pending.extend(inner.map(|inner| (body, inner, format!("part of {name}"))));
        }
    }
    skipped
}

/// The resources and labels of a worker, in the form against which requirements are checked.
struct WorkerCapacity<'a> {
    worker: &'a v1::WorkerSummary,
    amounts: Vec<(String, u64)>,
    labels: Vec<(String, String)>,
}

impl<'a> WorkerCapacity<'a> {
    fn of(worker: &'a v1::WorkerSummary) -> Self {
        WorkerCapacity {
            worker,
            amounts: worker
                .resources
                .iter()
                .map(|entry| (entry.name.clone(), entry.amount))
                .collect(),
            labels: worker
                .labels
                .iter()
                .map(|entry| (entry.key.clone(), entry.value.clone()))
                .collect(),
        }
    }
}

fn add_workers(plan: &mut v1::RunPlan, graph: &Graph, mut workers: Vec<v1::WorkerSummary>) {
    workers.retain(|worker| !worker.draining && worker.status() != WorkerStatus::Lost);
    plan.worker_count = Some(workers.len() as u32);
    let capacities: Vec<_> = workers.iter().map(WorkerCapacity::of).collect();
    let tasks: SortedMap<_, _> = graph.steps().collect();
    for step in &mut plan.steps {
        let Some(task) = tasks.get(&to_dot_path(&step.path)) else {
            continue;
        };
        let requirements = task.requirements();
        for WorkerCapacity {
            worker,
            amounts,
            labels,
        } in &capacities
        {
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
