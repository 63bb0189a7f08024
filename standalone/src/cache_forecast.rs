//! Predicts the cache hits of a run in this directory before it starts.
//!
//! `run --dry-run` simulates the run in an in-memory state machine, and completes only the steps
//! that would be cache hits. What comes after any other step is unknown, since that step may write
//! any file and return any value.

use std::sync::Arc;

use dagmar_environment::host::error_text::single_line;
use dagmar_files::{CacheForecaster, CachePrediction};
use dagmar_interpreter::query::DecisionKind;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::Submission;
use dagmar_runs::dry_run::{CacheForecast, StepForecast, initial_scope};
use dagmar_runs::engine::background::condition_evaluator::evaluate;
use dagmar_runs::retry::plan::UNKNOWN_SECRET;
use dagmar_runs::{RunBackend as _, SecretLookups};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::Effect;
use dagmar_storage::trace::{StepKey, TracedResult};
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, Task};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo, WorkerNo};
use dagmar_types::inputs::{InputChange, StepInput};
use dagmar_types::lease::{StartTrial, TrialName};
use dagmar_types::namespace::Namespace;

use crate::StandaloneBackend;
use crate::rehearsal::Rehearsal;

const NO_EARLIER_RESULT: &str = "no earlier run has a result for this step";

pub(crate) fn forecast(
    backend: &StandaloneBackend,
    submission: &Submission,
    graph: &Graph,
) -> CacheForecast {
    let mut rehearsal = Rehearsal::default();
    let Some(run) = rehearsal.submit(submission, graph) else {
        return CacheForecast::new();
    };

    let path = |(section, node): (SectionNo, NodeNo)| graph.path(section, node, &[]);
    let mut cache = CacheForecaster::new(backend.project.root(), &backend.project.catalog());
    let mut forecast = CacheForecast::new();
    while let Some(request) = rehearsal.next_request() {
        match request {
            Effect::Start { worker, fence } => {
                let Some((task, start)) = cached_trial(rehearsal.state(), worker, fence) else {
                    continue;
                };
                let step = forecast.entry(path(task)).or_default();
                if let Some(result) = record_prediction(step, cache.predict(&start)) {
                    rehearsal.succeed(fence, result);
                }
            }
            Effect::Decide { run, node } => {
                if let Some(decision) = decide(backend, rehearsal.state(), run, node) {
                    rehearsal.apply(decision);
                }
            }
            _ => {}
        }
    }

    // A run is stopped if it outgrows the memory limit of the state machine. Some items were then
    // never looked up, so the counts would be wrong.
    let Some(view) = rehearsal
        .state()
        .run(run)
        .filter(|view| !view.is_stopping())
    else {
        return CacheForecast::new();
    };
    for task in view.unstarted_tasks() {
        forecast.entry(path(task)).or_default().add_unknown(None);
    }
    forecast
}

/// A leased trial with its place in the graph, if it has `cache`.
fn cached_trial(
    state: &State,
    worker: WorkerNo,
    fence: Fence,
) -> Option<((SectionNo, NodeNo), StartTrial)> {
    let lease = state.lease(fence)?;
    let start = state.start_message(worker, fence)?;
    start.task.cache.is_some().then_some((lease.task, start))
}

/// Adds a prediction to the forecast of its step. Returns the cached result if it is a hit.
fn record_prediction(
    step: &mut StepForecast,
    prediction: Result<CachePrediction, Error>,
) -> Option<TracedResult> {
    match prediction {
        Ok(CachePrediction::Hit(result)) => {
            step.hits += 1;
            return Some(result);
        }
        Ok(CachePrediction::Miss(reasons)) if reasons.is_empty() => {
            step.add_miss(vec![NO_EARLIER_RESULT.to_owned()]);
        }
        Ok(CachePrediction::Miss(reasons)) => step.add_miss(reasons),
        Ok(CachePrediction::Unknown(reason)) => step.add_unknown(Some(reason)),
        Ok(CachePrediction::NeedsSecret) => step.add_unknown(Some(UNKNOWN_SECRET.to_owned())),
        Err(error) => step.add_unknown(Some(single_line(&error))),
    }
    None
}

/// Evaluates the condition or the map items that a node waits for, and returns the command that
/// reports the result. None if the result cannot be known before the run.
fn decide(backend: &StandaloneBackend, state: &State, run: RunNo, node: u32) -> Option<Command> {
    let request = state.decision_request(run, node)?;
    if !matches!(
        request.kind,
        DecisionKind::Condition { .. } | DecisionKind::Items(_)
    ) {
        return None;
    }

    // An error counts as unknown. The real run may not have it, because a dry run has not stored
    // the files of its parameters.
    match evaluate(&request, &backend.evaluator(), backend).ok()?? {
        Command::Decided {
            decision: NodeDecision::Error(_),
            ..
        } => None,
        decided => Some(decided),
    }
}

/// Compares the cache key of an earlier attempt with the key that the task would have now. Returns
/// the parts that differ and are [circumstances](StepInput::is_circumstance), such as a secret.
pub(crate) fn changed_circumstances(
    backend: &StandaloneBackend,
    submission: &Submission,
    task: &Task,
    key: &StepKey,
    secrets: SecretLookups,
) -> Vec<InputChange> {
    let start = placeholder_start(submission, task);
    let cache = CacheForecaster::new(backend.project.root(), &backend.project.catalog());
    if secrets == SecretLookups::Allowed {
        cache.fetch_secrets(&start);
    }

    // If the current key cannot be computed, any circumstance may have changed. Reporting one of
    // them is enough to keep the result from being reused.
    let mut changed: Vec<InputChange> = match cache.changed_circumstances(&start, key) {
        Ok(changed) => changed,
        Err(_) => key
            .parts
            .keys()
            .filter(|part| part.is_circumstance())
            .take(1)
            .map(|part| InputChange::modified(part.clone()))
            .collect(),
    };
    if secrets == SecretLookups::Forbidden {
        changed.retain(|change| !matches!(change.input, StepInput::Secret(_)));
    }
    changed
}

/// The worker computes cache keys from a start message, so this makes one up, with placeholder ids.
fn placeholder_start(submission: &Submission, task: &Task) -> StartTrial {
    let Submission {
        run, tag, context, ..
    } = submission;
    let name = TrialName {
        namespace: Namespace::DEFAULT,
        run: RunNo::default(),
        run_id: run.clone(),
        origin: Default::default(),
        tag: tag.as_str().into(),
        scheduled_time: None,
        tracker_variables: Vec::new(),
        path: Arc::default(),
        node: NodeNo(0),
        attempt: 1,
        indices: Arc::default(),
        maps: Arc::default(),
        call_identity: None,
        is_in_stream: false,
        granted: LogIndex(0),
    };
    StartTrial {
        fence: Fence(0),
        name,
        task: Arc::new(task.clone()),
        scope: initial_scope(submission),
        kinds: Arc::default(),
        code_snapshot: context.code_snapshot,
        preceding_steps: None,
        project: context.project.as_str().into(),
        in_place_snapshot: context.in_place_snapshot,
        surroundings: Default::default(),
        reuse: Default::default(),
        has_namespaces: false,
        may_have_checkpoint: false,
        added_work: None,
        shared_gpu: None,
        rank: None,
        start_spacing: None,
        process: None,
        outdated_checkpoint: None,
        build_inputs: None,
        occurrence: None,
    }
}
