//! Runs the core's planner over an archive, and checks and describes its plan.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use dagmar_api::no_such_step;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::large_value;
use dagmar_common::output::OutputId;
use dagmar_common::record::archive_format::ArchiveDecodeError;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::retry::TransferredSteps;
use dagmar_common::record::{NodeStatus, RunRecord, RunStatus};
use dagmar_common::step_path::format_step_path;
use dagmar_coordinator_core::retry::{RetryError, RetryPlan, RetryPlanner, TaskAction, TaskPlan};
use dagmar_proto::v1;

use crate::RunBackend;
use crate::archive::Archive;
use crate::steps::for_each_step;

/// How many missing results an error names.
const LISTED_RESULTS_MAX: usize = 5;
/// How many blobs a retry looks for while its client waits. Steps notice the loss of any other.
const CHECKED_BLOBS_MAX: usize = 1_000;

/// Which tasks a [`v1::RunPlan`] lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    All,
    /// Those that run, or that are kept for a reason which the user should know.
    Notable,
}

impl Listing {
    pub(crate) fn limit(self) -> usize {
        match self {
            Listing::All => 100_000,
            Listing::Notable => 10,
        }
    }
}

/// Reads the archive twice: to find what runs again, and then to collect the rest.
pub fn build(archive: &Archive, mut planner: RetryPlanner<'_>) -> Result<RetryPlan, Error> {
    archive.verify_segments()?;
    for entry in archive.entries() {
        planner.push(&entry?);
    }
    let mut plan =
        planner.finish().map_err(|error| retry_error(&archive.manifest.record, error))?;
    for entry in archive.entries() {
        plan.push(entry?).map_err(internal_error)?;
    }
    // Items that come back keep their attempts from every earlier generation.
    if plan.reopens_composites() {
        for earlier in archive.earlier_generations()? {
            for entry in earlier.entries() {
                plan.push_earlier(entry?).map_err(internal_error)?;
            }
        }
    }
    Ok(plan)
}

/// The steps of a plan for a cluster that does not have the run's archives.
pub fn transferred(plan: &RetryPlan, generation: u32) -> Result<TransferredSteps, Error> {
    plan.to_transferred_steps(generation).map_err(internal_error)
}

fn internal_error(error: ArchiveDecodeError) -> Error {
    Error::new(Code::Internal, error.to_string())
}

pub(crate) fn describe(plan: &RetryPlan, listing: Listing) -> v1::RunPlan {
    let is_notable = |task: &TaskPlan| task.action != TaskAction::Skip && !task.reasons.is_empty();
    let mut tasks = plan.tasks().filter(|task| listing == Listing::All || is_notable(task));
    let steps = tasks.by_ref().take(listing.limit()).map(planned_step).collect();
    let omitted_step_count = tasks.count() as u64;
    v1::RunPlan {
        reused_count: plan.reused_count(),
        steps,
        omitted_step_count,
        ..Default::default()
    }
}

fn planned_step(TaskPlan { path, action, reused, rerun, reasons }: TaskPlan) -> v1::PlannedStep {
    let action = match action {
        TaskAction::Run => v1::StepAction::Run,
        TaskAction::Reuse => v1::StepAction::Reuse,
        TaskAction::Skip => v1::StepAction::Skip,
    };
    v1::PlannedStep {
        path: format_step_path(&path),
        action: action.into(),
        reused_count: reused,
        rerun_count: rerun,
        reasons,
        ..Default::default()
    }
}

/// Refuses to keep results whose blobs are missing, as after an import without files.
pub fn check_results_exist(
    backend: &impl RunBackend,
    run: &RunId,
    plan: &RetryPlan,
) -> Result<(), Error> {
    let blobs = plan.blobs().map(|(blob, ..)| blob).take(CHECKED_BLOBS_MAX);
    let missing = missing_blobs(backend, blobs.collect())?;
    let results = plan.blobs().filter(|(blob, ..)| missing.contains(blob));
    let results: BTreeSet<_> = results.map(|(_, step, name)| (step, name)).collect();
    if results.is_empty() {
        return Ok(());
    }
    let describe = |(step, name): &(&str, &str)| {
        format!("{} of {}", OutputId::from_key(name).name, format_step_path(step))
    };
    let mut listed: Vec<String> = results.iter().take(LISTED_RESULTS_MAX).map(describe).collect();
    if results.len() > LISTED_RESULTS_MAX {
        listed.push(format!("{} more", results.len() - LISTED_RESULTS_MAX));
    }
    let steps = results.iter().map(|(path, _)| path.split('.').next().unwrap_or(path));
    let flags: BTreeSet<_> =
        steps.map(|step| format!(" --step {}", shell_quote(&format_step_path(step)))).collect();
    let flags: String = flags.into_iter().collect();
    let message = format!("results of {run} are missing: {}", listed.join(", "));
    Err(Error::new(Code::FilesMissing, message)
        .with_detail("the run was imported without its files, or a corrupt file was removed")
        .with_help(format!(
            "dagmar export {run}    on the original machine, then import the file here"
        ))
        .with_help(format!("dagmar retry {run}{flags}    recreates the results")))
}

pub(crate) fn missing_blobs(
    backend: &impl RunBackend,
    mut blobs: HashSet<Digest>,
) -> Result<HashSet<Digest>, Error> {
    for (blob, _) in backend.blob_sizes(&Vec::from_iter(blobs.iter().copied()))? {
        blobs.remove(&blob);
    }
    Ok(blobs)
}

/// The tasks whose results are lost, by path, each with a sentence that names one. `missing` gets
/// the blobs of all results, and returns those that are lost.
pub(crate) fn tasks_with_lost_results(
    archive: &Archive,
    missing: impl FnOnce(HashSet<Digest>) -> Result<HashSet<Digest>, Error>,
) -> Result<BTreeMap<String, String>, Error> {
    let mut results = Vec::new();
    for_each_step(archive.entries(), |step| {
        for (name, value) in step.outputs.iter().filter(|_| step.status == NodeStatus::Succeeded) {
            let blobs = large_value::blobs_of(name, value).into_iter();
            results.extend(blobs.map(|blob| (blob, step.path.clone(), name.clone())));
        }
        Ok(())
    })?;
    let missing = missing(results.iter().map(|(blob, ..)| *blob).collect())?;
    let lost = results.iter().filter(|(blob, ..)| missing.contains(blob));
    let lost = lost.map(|(_, path, name)| {
        let name = OutputId::from_key(name).name;
        (wildcard_path(path), format!("result {name} is missing from the catalog"))
    });
    Ok(lost.collect())
}

/// Names the first steps of a run whose results are lost, one line each.
pub fn lost_results(archive: &Archive, is_lost: &dyn Fn(Digest) -> bool) -> Vec<String> {
    let missing =
        |blobs: HashSet<Digest>| Ok(blobs.into_iter().filter(|blob| is_lost(*blob)).collect());
    // The lines only add detail to another error.
    let lost = tasks_with_lost_results(archive, missing).unwrap_or_default();
    lost.iter()
        .take(LISTED_RESULTS_MAX)
        .map(|(step, reason)| format!("step {}: {reason}", format_step_path(step)))
        .collect()
}

pub(super) fn retry_error(record: &RunRecord, error: RetryError) -> Error {
    let run = &record.run_id;
    let select =
        format!("dagmar retry {run} --step NAME    reruns a step and its downstream steps");
    match error {
        RetryError::NoSuchStep { path } => no_such_step(run, &path),
        RetryError::NotIdempotent { path } => {
            let (outermost, _) = path.split_once('.').unwrap_or((&path, ""));
            let (path, outermost) = (format_step_path(&path), format_step_path(outermost));
            let message = format!("retrying {run} would rerun {path}, which must not run twice");
            Error::new(Code::NothingToRetry, message)
                .with_detail(
                    "the step has `idempotent: false`, and its enclosing step would restart",
                )
                .with_help(format!("add --step {} to rerun it anyway", shell_quote(&outermost)))
                .with_help("add --keep-successful to ignore changed inputs of successful steps")
        }
        RetryError::NothingToRun if record.status == RunStatus::Succeeded => {
            let message = format!("{run} has succeeded, and nothing has changed since");
            let mut error = Error::new(Code::NothingToRetry, message);
            if record.counts.failed > 0 {
                error = error.with_help(format!(
                    "dagmar retry {run} --all-failed    reruns handled and allowed failures"
                ));
            }
            error
                .with_help(select)
                .with_help(format!("dagmar run --from {run}    starts a new run"))
        }
        RetryError::NothingToRun => {
            Error::new(Code::NothingToRetry, format!("no step of {run} would run again"))
                .with_detail(
                    "either the run reached `fail` without a failed step, or a non-idempotent \
                     step may have run",
                )
                .with_help(select)
        }
    }
}
