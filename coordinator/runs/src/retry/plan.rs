//! Runs the core's planner over an archive, and checks and describes its plan.
//!
//! Both `retry` and `--use-cached` use this. The planner does no I/O: it only decides which steps
//! keep their results. This module feeds it the run log, checks that the blobs of kept results
//! still exist, and turns the outcome into a response or an error for the user.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::slice;
use std::sync::Arc;

use dagmar_api::no_such_step;
use dagmar_daemon::{clock, user};
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_history::Archive;
use dagmar_interpreter::retry::{
    AdoptedSteps, AdoptionError, Advice, OutdatedStep, PlanReason, RetryError, RetryPlan,
    RetryPlanner, StoredContent, StoredResult, TaskAction, TaskPlan,
};
use dagmar_proto::v1;
use dagmar_run_log::archive_format::ArchiveDecodeError;
use dagmar_run_log::retry::{AdoptSteps, TransferredSteps};
use dagmar_run_log::{NodeStatus, RunRecord, RunStatus, Submission};
use dagmar_storage::BlobSource;
use dagmar_storage::references::{BlobUse, BlobUses, FindMissing, References};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::formatting::{artifact_name, format_first_names};
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::metadata::StepAdoption;
use dagmar_types::scratch_files;
use dagmar_types::step_path::{format_step_path, step_flags, wildcard_path};

use super::changes::Findings;
use crate::RunBackend;
use crate::retention::missing_blobs;

/// How many missing results an error names.
const LISTED_RESULTS_MAX: usize = 5;
const LISTED_FILES_MAX: usize = 10;
/// How many kept tasks a plan names as edited, and how many as having no trace.
const LISTED_KEPT_MAX: usize = 10;
/// How many blobs a retry checks while its client waits. If a further blob is missing, the step
/// that needs it reports that.
const CHECKED_BLOBS_MAX: usize = 1_000;

pub const UNKNOWN_SECRET: &str = "it depends on a secret, which a dry run does not look up";

/// Which results of an ended run a retry or a new run keeps.
pub(crate) struct ReusePlan {
    pub(crate) steps: RetryPlan,
    pub(crate) findings: Findings,
}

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

/// Reads the archive twice: to find what runs again, and then to collect the kept results.
pub fn build(archive: &Archive, mut planner: RetryPlanner<'_>) -> Result<RetryPlan, Error> {
    archive.verify_segments()?;
    for entry in archive.entries() {
        planner.push(&entry?);
    }
    let mut plan = planner
        .finish()
        .map_err(|error| retry_error(&archive.manifest.record, error))?;
    for entry in archive.entries() {
        plan.push(entry?).map_err(internal_error)?;
    }

    // A composite that runs again may reach items that only an earlier generation has run. Those
    // items keep their attempts too.
    if plan.reopens_composites() {
        for earlier in archive.earlier_generations()? {
            for entry in earlier.entries() {
                plan.push_earlier(entry?).map_err(internal_error)?;
            }
        }
    }
    Ok(plan)
}

/// Marks steps in the name of the submitter of the next generation.
pub(super) fn adopted_steps(
    graph: &Graph,
    request: Option<AdoptSteps>,
    next: &Submission,
) -> Result<AdoptedSteps, Error> {
    let Some(request) = request else {
        return Ok(AdoptedSteps::default());
    };
    let user = next
        .context
        .submitter
        .clone()
        .unwrap_or_else(user::submitter)
        .name;
    let mark = StepAdoption {
        user,
        reason: request.reason.clone(),
        adopted_at: clock::wall(),
    };
    AdoptedSteps::new(graph, &request, &mark).map_err(|error| mark_error(&next.run, &error))
}

fn mark_error(run: &RunId, error: &AdoptionError) -> Error {
    let help = match error {
        AdoptionError::NoSuchStep { path } => return no_such_step(run, path),
        AdoptionError::InvalidReason => "-m 'loaded by hand'".to_owned(),
        AdoptionError::NotATask { .. } => {
            "name a task, such as 'MAP[3].STEP' for one inside a map".to_owned()
        }
        AdoptionError::NotFailed { .. } => format!("dagmar show {run}    lists the failed steps"),
        AdoptionError::InRestartedFrame { .. } => {
            format!("dagmar retry {run} --dry-run    shows what runs again")
        }
        AdoptionError::MissingOutputs { names, .. } => {
            names.iter().fold("add".to_owned(), |help, name| {
                format!("{help} -p {name}=VALUE")
            })
        }
        AdoptionError::UnknownOutput { .. } | AdoptionError::WrongType { .. } => {
            "with --adopt, -p sets the values in the step's `returns`".to_owned()
        }
        AdoptionError::NotInline { .. } => {
            format!("dagmar retry {run}    after changing the step to return the value")
        }
    };
    Error::new(Code::Usage, error.to_string()).with_help(help)
}

/// The steps of a plan for a cluster that does not have the run's archives.
pub fn transferred(plan: &RetryPlan, generation: u32) -> Result<TransferredSteps, Error> {
    plan.to_transferred_steps(generation)
        .map_err(internal_error)
}

fn internal_error(error: ArchiveDecodeError) -> Error {
    Error::new(Code::Internal, error.to_string())
}

pub(crate) fn describe(reuse: &ReusePlan, listing: Listing) -> v1::RunPlan {
    let plan = &reuse.steps;
    let findings = &reuse.findings;
    let kept: Vec<_> = plan
        .tasks()
        .filter(|task| task.reused > 0)
        .map(|task| task.path)
        .collect();
    let files = &findings.changed_files;
    let is_notable = |task: &TaskPlan| task.action != TaskAction::Skip && !task.reasons.is_empty();
    let mut tasks = plan
        .tasks()
        .filter(|task| listing == Listing::All || is_notable(task));
    let planned = tasks.by_ref().take(listing.limit());
    let steps = planned.map(|task| planned_step(task, findings)).collect();
    let omitted_step_count = tasks.count() as u64;
    let edited = edited_tasks(reuse);
    let mut untraced = kept.clone();
    let readers = findings.possible_readers();
    untraced.retain(|task| readers.contains(task) && !edited.contains_key(task));
    v1::RunPlan {
        reused_count: plan.reused_count(),
        steps,
        omitted_step_count,
        changed_files: files
            .iter()
            .take(LISTED_FILES_MAX)
            .cloned()
            .map(dagmar_diff::to_message)
            .collect(),
        omitted_file_count: files.len().saturating_sub(LISTED_FILES_MAX) as u64,
        untraced_task_count: untraced.len() as u64,
        untraced_tasks: untraced
            .iter()
            .take(LISTED_KEPT_MAX)
            .map(|task| format_step_path(task))
            .collect(),
        edited_task_count: edited.len() as u64,
        edited_tasks: edited
            .iter()
            .take(LISTED_KEPT_MAX)
            .map(edited_task)
            .collect(),
        unchecked_input: kept
            .iter()
            .find_map(|step| findings.unchecked.get(step))
            .map(ToString::to_string),
        ..Default::default()
    }
}

/// The tasks that keep a result although their code or files have changed, with those changes.
fn edited_tasks(reuse: &ReusePlan) -> SortedMap<String, &[PlanReason]> {
    let mut tasks = SortedMap::new();
    for (path, reasons) in &reuse.findings.ignored {
        if !reuse.steps.discards(path) {
            tasks.entry(wildcard_path(path)).or_insert(&reasons[..]);
        }
    }
    tasks
}

fn edited_task((path, reasons): (&String, &&[PlanReason])) -> v1::PlannedStep {
    let reasons = reasons.iter().take(LISTED_RESULTS_MAX);
    v1::PlannedStep {
        path: format_step_path(path),
        action: v1::StepAction::Reuse.into(),
        reasons: reasons.map(PlanReason::to_string).collect(),
        ..Default::default()
    }
}

fn planned_step(task: TaskPlan, findings: &Findings) -> v1::PlannedStep {
    if task.action == TaskAction::Reuse && findings.unchecked_secrets.contains(&task.path) {
        return v1::PlannedStep {
            path: format_step_path(&task.path),
            action: v1::StepAction::Unknown.into(),
            reasons: vec![UNKNOWN_SECRET.to_owned()],
            ..Default::default()
        };
    }

    let action = match task.action {
        TaskAction::Run => v1::StepAction::Run,
        TaskAction::Reuse => v1::StepAction::Reuse,
        TaskAction::Skip => v1::StepAction::Skip,
    };

    v1::PlannedStep {
        path: format_step_path(&task.path),
        action: action.into(),
        reused_count: task.reused,
        rerun_count: task.rerun,
        reasons: task.reasons.iter().map(PlanReason::to_string).collect(),
        ..Default::default()
    }
}

/// Refuses to keep results whose blobs are missing, as after an import without files.
pub fn check_results_exist(
    backend: &impl RunBackend,
    run: &RunId,
    plan: &RetryPlan,
) -> Result<(), Error> {
    let find_missing = |digests: &[Digest]| missing_blobs(backend, digests);
    let find = || {
        find_lost(
            backend,
            plan.stored_results(),
            CHECKED_BLOBS_MAX,
            &find_missing,
        )
    };

    // Reading a corrupt blob removes it, so a second search names the result that has lost it.
    let lost = match find() {
        Err(error) if error.code == Code::Damaged => find()?,
        found => found?,
    };
    let results: SortedSet<_> = lost
        .into_iter()
        .map(|result| (&*result.step, result_name(result)))
        .collect();
    if results.is_empty() {
        return Ok(());
    }
    Err(missing_results_error(run, &results))
}

/// `results` has the dot path of the step and the name of each missing result.
fn missing_results_error(run: &RunId, results: &SortedSet<(&str, String)>) -> Error {
    let describe = |(step, name): &(&str, String)| format!("{name} of {}", format_step_path(step));
    let mut listed: Vec<String> = results
        .iter()
        .take(LISTED_RESULTS_MAX)
        .map(describe)
        .collect();
    if results.len() > LISTED_RESULTS_MAX {
        listed.push(format!("{} more", results.len() - LISTED_RESULTS_MAX));
    }

    let flags = step_flags(results.iter().map(|(path, _)| *path));
    let message = format!("results of {run} are missing: {}", listed.join(", "));
    Error::new(Code::FilesMissing, message)
        .with_detail("the run was imported without its files, or a corrupt file was removed")
        .with_help(format!(
            "dagmar export {run}    on the original machine, then import the file here"
        ))
        .with_help(format!(
            "dagmar retry {run} {flags}    recreates the results"
        ))
}

/// Follows the references of results.
pub fn follow_results(
    references: &mut References<'_>,
    results: &[StoredResult],
) -> Result<(), Error> {
    for result in results {
        match &result.content {
            StoredContent::Output(_, value) => references.value(value)?,
            StoredContent::Artifact(artifact) => references.artifacts(slice::from_ref(artifact))?,
            StoredContent::ScratchFiles(tree) => references.tree(tree.root)?,
        }
    }
    Ok(())
}

/// The results that need a missing blob. At most `blobs_max` blobs are looked for.
fn find_lost<'r>(
    source: &dyn BlobSource,
    results: &'r [StoredResult],
    blobs_max: usize,
    find_missing: FindMissing<'_>,
) -> Result<Vec<&'r StoredResult>, Error> {
    let mut uses = BlobUses::collect(source, |references| follow_results(references, results))?;
    uses.truncate(blobs_max);
    let missing = uses.unsatisfied(find_missing)?;
    let mut lost = Vec::new();
    if missing.is_empty() {
        return Ok(lost);
    }

    // Many steps can return the same directory, so walk each distinct value only once.
    let mut verdicts = HashMap::new();
    for result in results {
        let is_lost = match verdicts.entry(&result.content) {
            Entry::Occupied(verdict) => *verdict.get(),
            Entry::Vacant(verdict) => {
                let mut is_lost = false;
                let mut check = |used: BlobUse| is_lost |= missing.contains(&used.blob());
                let mut references = References::new(source, &mut check);
                follow_results(&mut references, slice::from_ref(result))?;
                drop(references);
                *verdict.insert(is_lost)
            }
        };
        if is_lost {
            lost.push(result);
        }
    }
    Ok(lost)
}

fn result_name(result: &StoredResult) -> String {
    match &result.content {
        StoredContent::Output(name, _) => name.to_string(),
        StoredContent::Artifact(artifact) => artifact_name(artifact),
        StoredContent::ScratchFiles(_) => scratch_files::DIRECTORY.to_owned(),
    }
}

/// The steps whose results are lost, by dot path.
pub(crate) fn steps_with_lost_results(
    run: &RecordedRun<'_>,
    source: &dyn BlobSource,
    find_missing: FindMissing<'_>,
) -> Result<SortedMap<Arc<str>, PlanReason>, Error> {
    let mut results = Vec::new();
    run.for_each_step(|step| {
        if step.status == NodeStatus::Succeeded {
            results.extend(StoredResult::of_step(step));
        }
        Ok(())
    })?;
    let lost = find_lost(source, &results, usize::MAX, find_missing)?
        .into_iter()
        .map(|result| {
            (
                result.step.clone(),
                PlanReason::Unusable(format!(
                    "result {} is missing from the catalog",
                    result_name(result)
                )),
            )
        });
    Ok(lost.collect())
}

/// Names the first steps of a run whose results are lost, one line each.
pub fn lost_results(
    archive: &Archive,
    source: &dyn BlobSource,
    is_lost: &dyn Fn(Digest) -> bool,
) -> Vec<String> {
    let find_missing = |blobs: &[Digest]| {
        Ok(blobs
            .iter()
            .copied()
            .filter(|blob| is_lost(*blob))
            .collect())
    };

    // The lines only add detail to another error.
    let lost = RecordedRun::open(source, archive)
        .and_then(|run| steps_with_lost_results(&run, source, &find_missing))
        .unwrap_or_default();
    lost.iter()
        .take(LISTED_RESULTS_MAX)
        .map(|(step, reason)| format!("step {}: {reason}", format_step_path(step)))
        .collect()
}

pub(super) fn outdated_error(run: &RunId, step: &OutdatedStep) -> Error {
    let path = &step.path;
    let mut reasons = PlanReason::join(&step.reasons);
    if let Some((step, causes)) = &step.root_cause {
        reasons += &format!(
            " ({}: {})",
            format_step_path(step),
            PlanReason::join(causes)
        );
    }

    second_run_error(run, path)
        .with_detail("the step has `idempotent: false`, and has succeeded")
        .with_detail(format!("its result is out of date: {}", sanitize(&reasons)))
        .with_help(advice_help(&step.advice, "rerun it anyway", Some(path)))
        .with_help("add --keep-successful to keep its result, and those of edited steps")
}

fn second_run_error(run: &RunId, path: &str) -> Error {
    let path = format_step_path(path);
    let message = format!("retrying {run} would rerun {path}, which must not run twice");
    Error::new(Code::NothingToRetry, message)
}

/// `refused` is the step with `idempotent: false` that the error has named already.
fn advice_help(advice: &Advice, purpose: &str, refused: Option<&str>) -> String {
    let flag = |step: &String| format!("--step {}", shell_quote(&format_step_path(step)));
    let flags = Vec::from_iter(advice.steps.iter().map(flag));
    let mut help = format!("add {} to {purpose}", flags.join(" "));
    if flags.len() > 1 {
        help += ", along with the edited and failed steps";
    }

    let mut others = Vec::from_iter(advice.repeated.iter().map(|step| &**step));
    others.retain(|step| Some(*step) != refused);
    if !others.is_empty() {
        let listed = others.iter().take(LISTED_RESULTS_MAX);
        let names = Vec::from_iter(listed.map(|step| format_step_path(step)));
        let names = format_first_names(&names, others.len() as u64);
        help += &format!("; despite `idempotent: false`, that also repeats {names}");
    }
    help
}

/// The error for a retry in which no step would run.
pub(super) fn nothing_to_run_error(record: &RunRecord, plan: &ReusePlan) -> Error {
    let run = &record.run_id;
    let files = &plan.findings.changed_files;
    let mut error = retry_error(record, RetryError::NothingToRun);
    if files.is_empty() || plan.findings.untraced.is_empty() {
        return error;
    }
    if record.status == RunStatus::Succeeded {
        error.message = format!("{run} has succeeded, and none of its steps has changed since");
    }

    for file in files.iter().take(LISTED_FILES_MAX) {
        error = error.with_detail(format!("changed: {}", sanitize(&file.name)));
    }
    let readers = plan.findings.possible_readers();
    if readers.is_empty() {
        return error;
    }
    let untraced = || readers.iter().take(LISTED_KEPT_MAX);
    let names = Vec::from_iter(untraced().map(|task| format_step_path(task)));
    let names = format_first_names(&names, readers.len() as u64);
    let flags = step_flags(untraced().map(String::as_str));
    error
        .with_detail(format!(
            "kept without a trace, and may have read these files: {names}"
        ))
        .with_help(format!("dagmar retry {run} {flags}    reruns them"))
}

pub(super) fn retry_error(record: &RunRecord, error: RetryError) -> Error {
    let run = &record.run_id;
    let step_help =
        format!("dagmar retry {run} --step NAME    reruns a step and its downstream steps");
    match error {
        RetryError::NoSuchStep { path } => no_such_step(run, &path),
        RetryError::CannotAdopt(error) => mark_error(run, &error),
        RetryError::NotIdempotent { path, advice } => second_run_error(run, &path)
            .with_detail("the step has `idempotent: false`, and its enclosing step would restart")
            .with_help(advice_help(&advice, "rerun it anyway", Some(&path)))
            .with_help("add --keep-successful to ignore changed inputs of successful steps"),
        RetryError::Unwound { function, advice } => {
            let function = format_step_path(&function);
            let message =
                format!("retrying {run} would replay calls that {function} may have undone");
            Error::new(Code::NothingToRetry, message)
                .with_detail(
                    "the function made calls while it unwound, as in `finally` or `except`",
                )
                .with_help(advice_help(&advice, "make all of its calls again", None))
                .with_help(
                    "add --keep-successful to keep the results of its finished calls, and those \
                     of edited steps",
                )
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
                .with_help(step_help)
                .with_help(format!("dagmar run --from {run}    starts a new run"))
        }
        RetryError::NothingToRun => Error::new(
            Code::NothingToRetry,
            format!("no step of {run} would run again"),
        )
        .with_detail(
            "either the run reached `fail` without a failed step, or a non-idempotent \
                     step may have run",
        )
        .with_help(step_help),
    }
}
