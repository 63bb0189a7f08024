//! Retry: the next generation of a run, which imports the results that are still valid.
//!
//! [`changes`] compares the recorded pipeline and inputs with the requested ones, the core's
//! [`RetryPlanner`] derives what runs again, and [`RunBackend::start`] writes the kept results to
//! the log as `Command::Import`.

pub(crate) mod changes;
mod checkpoints;
pub mod plan;
mod trace_check;
mod untraced_check;
pub(crate) mod versions;

use changes::InvalidationScope;
pub use checkpoints::OutdatedCheckpoints;
use dagmar_api::{Cancellation, RetryRequest, RetrySource, StartMode, StartedRun, new_request_id};
use dagmar_automation::deployment::BuildSource;
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_history::{Archive, ImportedSteps};
use dagmar_integrations::mlflow;
pub use dagmar_interpreter::retry::MAY_HAVE_RUN;
use dagmar_interpreter::retry::{CallReuse, GraphChanges, PlanReason, RetryPlanner};
use dagmar_proto::v1;
use dagmar_results::{BuildId, BuildSummary, RegistryChange, ResultRegistry};
use dagmar_run_log::watch::WatchDetail;
use dagmar_run_log::{AttemptStatus, RunLogEntry, RunRecord, RunState, RunStatus, Submission};
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Graph;
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::inputs::StepInput;
use dagmar_types::step_path::format_step_path;
use plan::{Listing, ReusePlan};

use crate::backend::not_ended_error;
use crate::results::marks;
use crate::{RunBackend, RunLaunch, SecretLookups, code_snapshots, references, reproduce};

pub fn retry(
    backend: &impl RunBackend,
    request: RetryRequest,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    let run = request.run.clone();
    let archive = match backend.archive_if_ended(&run)? {
        Some(archive) => archive,
        None if request.selection.named().is_some() => return retry_live_steps(backend, request),
        // Try the plan before ending a paused run, so that a refused retry leaves it paused.
        None => end_paused(backend, &run, "to be retried", |draft| {
            NextGeneration::plan(backend, draft, request.clone()).map(drop)
        })?,
    };

    let has_callers_pipeline = matches!(request.source, RetrySource::Current(_));
    let mut next = NextGeneration::plan(backend, &archive, request)?;
    let summary = next.describe(Listing::Notable);
    let mut warnings = next.restore_files(backend, &archive)?;
    // The recorded run may hold all of its traces, and the next generation needs the memory.
    drop(next.recorded);

    let import = ImportedSteps {
        generation: next.generation,
        steps: next.plan.steps.encode_steps(),
    };
    let launch = RunLaunch {
        submission: next.submission,
        import: Some(import),
    };
    let started = match backend.start(launch, mode) {
        Err(error) if error.code == Code::RunIdTaken => return Err(already_retried_error(&run)),
        result => result?,
    };

    // The retry has started, so later failures are only warnings.
    if !next.follows_invalidation
        && let Err(error) = check_not_invalidated_meanwhile(backend, &archive.manifest.record)
    {
        warnings.push(error.to_string());
    }
    if let Err(error) = next.outdated_checkpoints.free(backend) {
        warnings.push(format!("cannot delete the discarded checkpoints: {error}"));
    }
    // The run may have been imported from somebody else. It now runs the caller's own pipeline, so
    // its record can be trusted like that of any local run.
    if has_callers_pipeline
        && let Some(tree) = backend.working_tree()
        && let Err(error) = tree.make_own(&run)
    {
        warnings.push(error.to_string());
    }
    warnings.extend(started.warnings);
    Ok(StartedRun {
        plan: Some(summary),
        warnings,
        ..started
    })
}

/// If a run was invalidated while its retry was starting, that retry has kept bad results. This
/// marks it as stale, and returns an error that says why.
fn check_not_invalidated_meanwhile(
    backend: &impl RunBackend,
    previous: &RunRecord,
) -> Result<(), Error> {
    let registry = backend.registry()?;
    let Some(invalidation) = registry.invalidation(&previous.run_id, previous.generation) else {
        return Ok(());
    };
    let retry = BuildSummary::new(&previous.run_id, previous.generation + 1, &previous.context);
    backend.change_registry(RegistryChange::MarkStale {
        cause: invalidation.build.id.clone(),
        builds: vec![retry],
    })?;
    Err(invalidation.error())
}

fn already_retried_error(run: &RunId) -> Error {
    Error::new(
        Code::StillRunning,
        format!("{run} is already being retried"),
    )
    .with_help(format!("dagmar wait {run}"))
}

/// Returns what [`retry`] would do, and changes nothing.
pub fn dry_run(backend: &impl RunBackend, request: RetryRequest) -> Result<v1::RunPlan, Error> {
    let archive = match backend.archive_if_ended(&request.run)? {
        Some(archive) => archive,
        None if request.selection.named().is_some() => return Err(not_ended_error(&request.run)),
        None => draft_of_paused(backend, &request.run)?,
    };
    Ok(NextGeneration::plan(backend, &archive, request)?.describe(Listing::All))
}

/// A retry that has been planned and checked, but not yet started.
struct NextGeneration<'a> {
    /// The generation before it.
    recorded: RecordedRun<'a>,
    generation: u32,
    submission: Submission,
    plan: ReusePlan,
    outdated_checkpoints: OutdatedCheckpoints,
    /// Whether the generation before it was invalidated or stale at the time of the plan.
    follows_invalidation: bool,
}

impl<'a> NextGeneration<'a> {
    fn plan(
        backend: &'a impl RunBackend,
        archive: &Archive,
        request: RetryRequest,
    ) -> Result<Self, Error> {
        let selection = request.selection;
        let keep_successful = request.keep_successful;
        let record = &archive.manifest.record;
        reproduce::check_not_reproduction(record)?;

        let scope = match request.source {
            RetrySource::Recorded | RetrySource::Original => InvalidationScope::Definitions,
            _ if keep_successful => InvalidationScope::DefinitionsDespiteInputs,
            _ if selection.named().is_some() => InvalidationScope::DefinitionsAndNamedInputs,
            _ => InvalidationScope::DefinitionsAndInputs,
        };
        let mut submission = next_submission(
            backend,
            archive,
            request.source,
            request.run,
            request.request,
        )?;
        versions::check_may_run(backend, &submission)?;
        submission.context.submitter = request.submitter;
        submission.context.rerun_steps = selection.named().into_iter().flatten().cloned().collect();
        check_same_partition(&submission.context, record)?;
        inherit(&mut submission.context, record);
        references::prepare_with_values(backend, &mut submission)?;
        references::check_retry(record, &submission.context)?;

        // Find what has changed, and from that, which steps run again.
        let recorded = RecordedRun::open(backend, archive)?;
        let graph = keep_generated_sections(&mut submission, &recorded.graph)?;

        let (mut changes, findings) = changes::find(
            backend,
            &recorded,
            &submission,
            &graph,
            scope,
            SecretLookups::Forbidden,
        )?;

        // Some changes lie outside the pipeline, and invalidate all of its steps.
        if update_inputs_digest(backend, &mut submission.context, &graph)? {
            changes.rerun_all(PlanReason::changed(StepInput::UpstreamData));
        }
        let is_invalidated =
            rerun_if_outdated(&mut changes, &*backend.registry()?, record, &submission);
        let rollback = versions::rollback_reason(backend, &record.context)?;
        if let Some(reason) = &rollback {
            changes.rerun_all(reason.clone());
        }

        // A retry of a stale success is a repair. One of a failure keeps its progress, and stays stale.
        let kept_sources = BuildSource::of_kept_steps(record);
        let is_repair = record.status == RunStatus::Succeeded
            && marks::why_stale(backend, kept_sources.clone())?.is_some();
        if is_repair {
            changes.rerun_all(PlanReason::Unusable("used a stale result".to_owned()));
        }

        let marks = plan::adopted_steps(&graph, request.mark, &submission)?;
        let mut planner = RetryPlanner::with_changes(&graph, selection, changes).marking(marks);
        if keep_successful {
            planner = planner.reusing_calls(CallReuse::Successful);
        }
        let steps = plan::build(archive, planner)?;

        // Refuse a plan that repeats a non-idempotent step, does nothing, or cannot restore its
        // results.
        if !keep_successful && let Some(outdated) = steps.outdated_step() {
            return Err(plan::outdated_error(&submission.run, outdated));
        }

        let plan = ReusePlan { steps, findings };
        if plan.steps.is_empty()
            && recorded.graph == graph
            && !changes::has_changed_parameters(record, &submission)
        {
            return Err(plan::nothing_to_run_error(record, &plan));
        }

        plan::check_results_exist(backend, &submission.run, &plan.steps)?;
        let is_fresh = submission.context.fresh_directory.is_some();
        if !is_fresh && let Some(tree) = backend.working_tree() {
            tree.check_restore(&recorded, &submission, &plan.steps)?;
        }

        // Even after a rollback, `--keep-successful` keeps the steps that must not run twice.
        let starts_afresh = rollback.is_some() && plan.steps.outdated_step().is_none();
        versions::record_kept(&mut submission.context, &record.context, starts_afresh);

        let outdated_checkpoints = OutdatedCheckpoints::of_plan(backend, archive, &plan.steps)?;
        submission.context.outdated_checkpoints = outdated_checkpoints.roots().into();
        if plan.steps.reused_count() > 0 && !is_repair && !is_invalidated {
            let messages = kept_sources.iter().map(BuildSource::to_message);
            submission.context.inherited_sources = messages.collect();
        }
        if let Some(deployment) = &mut submission.context.deployment {
            deployment
                .child_partitions
                .retain(|child| !child.is_discarded);
            deployment.discard_child_partitions(|step| plan.steps.discards(step));
        }
        Ok(NextGeneration {
            recorded,
            generation: record.generation + 1,
            submission,
            plan,
            outdated_checkpoints,
            follows_invalidation: is_invalidated,
        })
    }

    /// Puts back the files of the kept steps, if the steps share a directory. Returns warnings.
    fn restore_files(
        &mut self,
        backend: &impl RunBackend,
        archive: &Archive,
    ) -> Result<Vec<String>, Error> {
        let submission = &mut self.submission;
        let steps = &self.plan.steps;
        // This reads the modification times of files, so it must come before any file is restored.
        reproduce::record_writes(backend, archive, &mut submission.context)?;

        if submission.context.fresh_directory.is_some() {
            return reproduce::restore_for_retry(backend, &self.recorded, steps, submission);
        }
        if let Some(tree) = backend.working_tree() {
            tree.restore(&self.recorded, submission, steps)?;
        }
        Ok(Vec::new())
    }

    fn describe(&self, listing: Listing) -> v1::RunPlan {
        let mut described = plan::describe(&self.plan, listing);
        described.generation = self.generation;

        let outdated = self.outdated_checkpoints.task_names();
        for step in &mut described.steps {
            if outdated.contains(&step.path) {
                step.reasons.push("discards its checkpoint".to_owned());
            }
        }
        described
    }
}

/// Notes the inputs for which a retry of a partition is planned, and returns whether they differ
/// from those of its results. The state machine compares them again when the retry leaves the queue.
fn update_inputs_digest(
    backend: &impl RunBackend,
    context: &mut RunContext,
    graph: &Graph,
) -> Result<bool, Error> {
    if context.partition.is_none() {
        return Ok(false);
    }
    let current = backend.current_inputs_digest(context, &graph.settings)?;
    let Some(deployment) = &mut context.deployment else {
        return Ok(false);
    };
    let has_changed = deployment.inputs_digest != current;
    deployment.inputs_digest = current;
    Ok(has_changed)
}

/// Makes all steps run again if a reference has moved since `earlier`, or if its results were
/// marked as bad. Returns whether they were.
pub(crate) fn rerun_if_outdated(
    changes: &mut GraphChanges,
    registry: &ResultRegistry,
    earlier: &RunRecord,
    next: &Submission,
) -> bool {
    if let Some(reference) = references::first_moved(&earlier.context, &next.context) {
        changes.rerun_all(PlanReason::changed(StepInput::Reference(reference)));
    }
    let cause = registry.cause_of(&BuildId::new(&earlier.run_id, earlier.generation));
    if let Some(BuildId { run, .. }) = cause {
        changes.rerun_all(PlanReason::Unusable(format!("{run} was invalidated")));
    }
    cause.is_some()
}

/// A submission of the pipeline and the code of `source`, under the id and the tag of the run.
fn next_submission(
    backend: &impl RunBackend,
    archive: &Archive,
    source: RetrySource,
    run: RunId,
    request: RequestId,
) -> Result<Submission, Error> {
    let record = &archive.manifest.record;
    let wants_original = matches!(source, RetrySource::Original);
    let mut deployment = next_deployment(record, &source)?;
    let mut submission = match source {
        RetrySource::Latest(_) => {
            let recorded = deployment
                .as_ref()
                .ok_or_else(|| not_deployed_error(&run))?;
            let latest = backend.latest_version(record, recorded)?;
            // The run moves on to the version that is deployed now.
            deployment.clone_from(&latest.context.deployment);
            latest
        }
        RetrySource::Current(current) => *current,
        RetrySource::Recorded | RetrySource::Original => {
            let mut recorded = Submission::from_record(record.clone(), archive.graph()?, request);
            reproduce::use_recorded_code(backend, &run, &mut recorded.context, wants_original)?;
            reproduce::check_secret_files_of_retry(backend, &run, &recorded)?;
            recorded
        }
    };

    submission.request = request;
    submission.run = run;
    submission.is_id_generated = false;
    submission.tag.clone_from(&record.tag);
    submission.context.deployment = deployment;
    Ok(submission)
}

/// Steps can generate sections, which are appended to the run's graph. If that is all that the
/// submitted graph lacks, this adds them to it, so that the generated steps keep their results.
/// Returns the graph that the submission then has.
fn keep_generated_sections(submission: &mut Submission, recorded: &Graph) -> Result<Graph, Error> {
    let graph = submission.decode_graph()?;
    if recorded.sections.len() > graph.sections.len() {
        let extended = recorded.with_descriptions_of(&graph);
        if extended.extends_graph(&graph) {
            submission.graph = dagmar_types::graph::encode(&extended).into();
            return Ok(extended);
        }
    }
    Ok(keep_definitions(submission, graph, recorded))
}

/// Adds the definitions of recorded calls to a submission, whose decoded graph is `graph`, so that
/// these calls can keep their results. Returns the graph that the submission then has.
pub(crate) fn keep_definitions(
    submission: &mut Submission,
    mut graph: Graph,
    recorded: &Graph,
) -> Graph {
    if graph.adopt_definitions(recorded) {
        submission.graph = dagmar_types::graph::encode(&graph).into();
    }
    graph
}

/// The deployment of the next generation. The plan and the backfill of the last generation are
/// not inherited: they are set only if a backfill has requested this retry.
fn next_deployment(
    record: &RunRecord,
    source: &RetrySource,
) -> Result<Option<RunDeployment>, Error> {
    let Some(recorded) = record.context.deployment.clone() else {
        return Ok(None);
    };
    let due = match source {
        RetrySource::Current(_) => {
            let run = &record.run_id;
            let message = format!(
                "{run} can only run deployed versions of {}",
                recorded.pipeline
            );
            return Err(Error::new(Code::Usage, message).with_help(format!(
                "dagmar retry {run} --latest    after a `dagmar deploy`"
            )));
        }
        RetrySource::Latest(due) => due.as_ref(),
        RetrySource::Recorded | RetrySource::Original => None,
    };

    Ok(Some(RunDeployment {
        ticket: None,
        build: None,
        plan: due.map(|due| due.plan.clone()),
        backfill: due.map(|due| due.backfill),
        ..recorded
    }))
}

fn not_deployed_error(run: &RunId) -> Error {
    Error::new(
        Code::Usage,
        format!("{run} is not a run of a deployed pipeline"),
    )
    .with_help(format!("dagmar retry {run}    without --latest"))
}

/// The results that a retry keeps were computed for the run's partition.
fn check_same_partition(next: &RunContext, record: &RunRecord) -> Result<(), Error> {
    let Some(partition) = &record.context.partition else {
        return Ok(());
    };
    // Compare the times too: with another period or time zone, the same date covers other data.
    if next.partition.as_ref() == Some(partition) {
        return Ok(());
    }

    let run = &record.run_id;
    let name = partition.name();
    let message = format!("{run} is for {name}, and a retry cannot change its partition");
    Err(Error::new(Code::Usage, message)
        .with_help(format!(
            "dagmar run --from {run} -p NAME=VALUE    runs another partition"
        ))
        .with_help(format!(
            "dagmar retry {run} --original    retries the recorded pipeline"
        )))
}

/// Sets what the next generation records about the earlier ones, whatever the client has sent.
fn inherit(next: &mut RunContext, record: &RunRecord) {
    let last = &record.context;
    next.first_submit_time = Some(record.first_submitted_at());
    next.uid_seed = last.uid_seed;
    next.first_submitter = last.owner().cloned();
    next.other_initiators = last.initiators().into_iter().collect();
    next.scheduled_time = last.scheduled_time;
    next.original_run_id.clone_from(&last.original_run_id);
    // A forced step that has failed must not fall back on the result that it was to replace.
    next.forced_steps.clone_from(&last.forced_steps);
    next.transfer = None;
    code_snapshots::inherit(next, record);
    mlflow::inherit(next, record);
}

/// Runs failed steps again within the current generation, while the other steps continue.
fn retry_live_steps(backend: &impl RunBackend, request: RetryRequest) -> Result<StartedRun, Error> {
    let run = &request.run;
    if request.mark.is_some() {
        return Err(not_ended_error(run).with_detail("steps of a live run cannot be adopted"));
    }
    if matches!(
        request.source,
        RetrySource::Current(_) | RetrySource::Latest(_)
    ) {
        return Err(not_ended_error(run).with_detail("a live run cannot change its pipeline"));
    }

    backend.with_run(run, |access| {
        if let Some(tree) = backend.working_tree() {
            tree.check_live_retry(access.run_log(run)?, &request.selection)?;
        }

        let by = request
            .submitter
            .as_ref()
            .map(|submitter| submitter.name.as_str());
        access.retry_steps(run, request.request, request.selection.clone(), by)
    })?;
    Ok(StartedRun::detached(request.run))
}

/// Ends a paused run for its next generation, and returns its archive. The run stays paused if
/// `check` refuses the archive that it would leave.
pub fn end_paused(
    backend: &impl RunBackend,
    run: &RunId,
    purpose: &str,
    check: impl FnOnce(&Archive) -> Result<(), Error>,
) -> Result<Archive, Error> {
    check(&draft_of_paused(backend, run)?)?;
    let request = new_request_id()?;
    let reason = format!("ended while paused, {purpose}");
    backend.with_run(run, |access| {
        // Subscribe before cancelling, so that the end cannot be missed.
        let changes = access.watch(run, WatchDetail::Steps)?;
        access.cancel_without_finalizers(run, request, &Cancellation::automatic(&reason))?;
        // The changes end when the run does.
        for _change in changes.iter() {}
        Ok(())
    })?;
    backend
        .archive_if_ended(run)?
        .ok_or_else(|| not_ended_error(run))
}

/// The archive that a paused run would leave if it ended now. Fails for any other live run.
fn draft_of_paused(backend: &impl RunBackend, run: &RunId) -> Result<Archive, Error> {
    let run_log = backend.with_run(run, |access| {
        if access.summary(run)?.state() != RunState::Paused {
            return Err(not_ended_error(run).with_help(format!(
                "dagmar retry {run} --step NAME    retries a failed step now"
            )));
        }
        access.run_log(run)
    })?;
    let draft = Archive::draft(backend.history()?, run_log)?;
    for entry in draft.entries() {
        if let RunLogEntry::Node(node) = entry?
            && node
                .attempts
                .last()
                .is_some_and(|last| last.status == AttemptStatus::Running)
        {
            let message = format!("{run}/{} is still running", format_step_path(&node.path));
            return Err(Error::new(Code::StillRunning, message)
                .with_help(format!(
                    "dagmar why {run}    shows which steps are still running"
                ))
                .with_help(format!("dagmar cancel {run}    cancels the run now")));
        }
    }
    Ok(draft)
}
