//! `--use-cached`: a new run that starts with the valid results of an ended one.
//!
//! It is planned like a retry, but with the stricter checks of `InvalidationScope::NewRun`, and the
//! results are imported as generation 0 of another run.

use dagmar_api::{StartMode, StartedRun};
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_history::ImportedSteps;
use dagmar_interpreter::retry::RetryPlanner;
use dagmar_run_log::Submission;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

use crate::backend::not_ended_error;
use crate::retry::changes::{self, InvalidationScope};
use crate::retry::plan::{self, Listing, ReusePlan};
use crate::retry::{keep_definitions, rerun_if_outdated, versions};
use crate::{RunBackend, RunLaunch, SecretLookups};

pub(crate) fn submit(
    backend: &impl RunBackend,
    mut submission: Submission,
    source: &RunId,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    submission.context.original_run_id = Some(source.to_string());
    let (recorded, plan) = plan(backend, &mut submission, source, SecretLookups::Allowed)?;
    if let Some(tree) = backend.working_tree() {
        tree.restore(&recorded, &mut submission, &plan.steps)?;
    }

    let import = ImportedSteps {
        generation: 0,
        steps: plan.steps.encode_steps(),
    };
    let launch = RunLaunch {
        submission,
        import: Some(import),
    };
    let started = backend.start(launch, mode)?;
    Ok(StartedRun {
        plan: Some(plan::describe(&plan, Listing::Notable)),
        ..started
    })
}

pub(crate) fn plan<'a>(
    backend: &'a impl RunBackend,
    submission: &mut Submission,
    source: &RunId,
    secrets: SecretLookups,
) -> Result<(RecordedRun<'a>, ReusePlan), Error> {
    let archive = backend
        .archive_if_ended(source)?
        .ok_or_else(|| not_ended_error(source))?;
    crate::check_not_reproduction(&archive.manifest.record)?;
    let generation = archive.manifest.record.generation;
    let registry = backend.registry()?;
    if let Some(invalidation) = registry.invalidation(source, generation) {
        return Err(invalidation.error());
    }
    let recorded = RecordedRun::open(backend, &archive)?;
    let mut graph = submission.decode_graph()?;
    // A definition has commands, so those in somebody else's record must not enter this run.
    if backend
        .working_tree()
        .is_none_or(|tree| tree.is_own(source))
    {
        graph = keep_definitions(submission, graph, &recorded.graph);
    }
    let (mut changes, findings) = changes::find(
        backend,
        &recorded,
        submission,
        &graph,
        InvalidationScope::NewRun,
        secrets,
    )?;
    let earlier = &archive.manifest.record;
    rerun_if_outdated(&mut changes, &registry, earlier, submission);
    if let Some(reason) = versions::rollback_reason(backend, &earlier.context)? {
        changes.rerun_all(reason);
    }
    let steps = plan::build(
        &archive,
        RetryPlanner::reusing(&graph, source.clone(), changes),
    )?;
    Ok((recorded, ReusePlan { steps, findings }))
}
