//! Removal of ended runs, with their output and the blobs that no other run references.
//!
//! This is `dagmar rm`. Runs are named, or selected by a retention policy. Everything that they
//! have stored is a candidate for deletion. The archives go last, so that an interrupted removal
//! can be repeated.

use std::collections::HashSet;

use dagmar_daemon::clock;
use dagmar_history::store::index::SortKey;
use dagmar_proto::convert::{run_status_to_wire, wall_time};
use dagmar_proto::v1;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunStatus, RunSummary};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::{Digest, RunId, check_run_id};
use dagmar_types::time::WallTime;

use crate::blob_deletion::{self, Garbage};
use crate::gc::{oldest_live_submission, unreferenced, without_unlogged_trees};
use crate::lineage::removed_builds;
use crate::results::{marks, protection};
use crate::stored_size::SizeMeter;
use crate::{RunBackend, RunFootprint, deliveries};

const NAMED_SPARED_RUNS_MAX: usize = 10;

pub(crate) fn remove(
    backend: &impl RunBackend,
    request: &v1::RemoveRunsRequest,
) -> Result<v1::RemoveRunsResponse, Error> {
    if request.dry_run {
        return select_and_remove(backend, request);
    }
    backend.with_removal_lock(|| select_and_remove(backend, request))
}

/// The runs that a request names or selects. Adds warnings about those that it spares.
fn requested_runs(
    backend: &impl RunBackend,
    request: &v1::RemoveRunsRequest,
    warnings: &mut Vec<String>,
) -> Result<SortedSet<RunId>, Error> {
    match (&*request.run_ids, &request.policy) {
        ([], policy) => {
            let policy = policy.clone().unwrap_or_default();
            let mut selected = select(backend, &policy)?;
            warnings.extend(spare_undelivered(backend, &mut selected)?);
            warnings.extend(spare_protected(backend, &policy, &mut selected)?);
            Ok(selected)
        }
        (ids, None) => {
            let runs = ids
                .iter()
                .map(|id| check_run_id(id))
                .collect::<Result<_, _>>()?;
            protection::check_unused(backend, &runs)?;
            Ok(runs)
        }
        (_, Some(_)) => Err(Error::new(
            Code::Usage,
            "specify either run ids or a policy, not both",
        )),
    }
}

fn select_and_remove(
    backend: &impl RunBackend,
    request: &v1::RemoveRunsRequest,
) -> Result<v1::RemoveRunsResponse, Error> {
    backend.prepare_deletion()?;
    let mut warnings = Vec::new();
    let runs = requested_runs(backend, request, &mut warnings)?;

    for run in &runs {
        backend.await_archive(run)?;
    }
    warnings.extend(protection::watermark_warnings(backend, &runs));
    let run_ids = runs.iter().map(RunId::to_string).collect();
    let mut response = v1::RemoveRunsResponse {
        run_ids,
        warnings,
        ..Default::default()
    };
    if request.dry_run || runs.is_empty() {
        return Ok(response);
    }

    let mut footprint = collect_footprint(backend, &runs, &mut response.warnings)?;
    removed_builds::keep_lineage(backend, &runs)?;
    let withdrawn = deliveries::withdraw(backend.ledger_store(), &runs)?;
    response.warnings.extend(withdrawn);
    backend.begin_removal(&runs, &mut footprint)?;
    removed_builds::mark_in_pipelines(backend, &runs)?;

    // Delete the blobs first, and then the archives.
    let mut garbage = Garbage::default();
    let remaining = match delete_blobs(backend, &runs, footprint.blobs.clone(), &mut garbage) {
        Ok(()) => {
            response.retained_blob_count = garbage.remaining_file_count() as u64;
            garbage.remaining()
        }
        // Remove the runs anyway. Their blobs are deleted later.
        Err(error) => {
            let warning = format!("cannot delete the files of these runs: {error}");
            response.warnings.push(warning);
            let unchecked = footprint.blobs.difference(&garbage.deleted).copied();
            unchecked.chain(garbage.unfinished()).collect()
        }
    };

    response.deleted_blob_count = garbage.deleted_files().len() as u64;
    let deleted = Vec::from_iter(garbage.deleted);
    let finished = backend.finish_removal(&runs, footprint, &deleted);
    // This must come last, or a second attempt could find the blobs referenced by these very runs.
    // It is needed even after an error, since the runs may be gone nevertheless.
    if !remaining.is_empty() {
        match backend.delete_later(&remaining) {
            Ok(is_arranged) => response.deletes_retained_blobs = is_arranged,
            Err(error) => response
                .warnings
                .push(format!("files remain until `dagmar catalog gc`: {error}")),
        }
    }
    finished?;
    removed_builds::forget_marks(backend, &runs)?;
    tracing::info!(
        runs = runs.len(),
        files = deleted.len(),
        "removed runs on request"
    );
    Ok(response)
}

fn collect_footprint(
    backend: &impl RunBackend,
    runs: &SortedSet<RunId>,
    warnings: &mut Vec<String>,
) -> Result<RunFootprint, Error> {
    let meter = SizeMeter::new(backend)?;
    let mut footprint = RunFootprint::default();
    for run in runs {
        match meter.add_footprint(run, &mut footprint) {
            // Only warn, or a damaged run could never be removed.
            Err(error)
                if matches!(
                    error.code,
                    Code::Damaged | Code::Newer | Code::Older | Code::Storage
                ) =>
            {
                warnings.push(format!("data of {run} may remain: {error}"));
            }
            result => result?,
        }
    }
    Ok(footprint)
}

/// Takes the runs with a pending delivery out of a selection, and returns a warning if there are any.
fn spare_undelivered(
    backend: &impl RunBackend,
    selected: &mut SortedSet<RunId>,
) -> Result<Option<String>, Error> {
    let pending = backend.ledger_store().ledger()?.pending_runs();
    let count = selected.intersection(&pending).count();
    if count == 0 {
        return Ok(None);
    }
    selected.retain(|run| !pending.contains(run));
    let runs = format_count(count as u64, "run");
    Ok(Some(format!(
        "kept {runs} with a pending delivery; see `dagmar deliver --dry-run`"
    )))
}

/// Takes the runs that references need out of a selection, and returns warnings about them.
fn spare_protected(
    backend: &impl RunBackend,
    policy: &v1::RetentionPolicy,
    selected: &mut SortedSet<RunId>,
) -> Result<Vec<String>, Error> {
    // Without a limit, or with `--keep 0`, the user wants all matching runs gone, not only old ones.
    let keeps_newest = match policy.keep_count {
        Some(count) => count > 0,
        None => policy.ended_before.is_some() || policy.keep_bytes.is_some(),
    };
    let spared = if keeps_newest {
        protection::spare(backend, selected)?
    } else {
        protection::spare_used(backend, selected)?
    };
    let mut warnings = Vec::new();
    for (run, protection) in spared.iter().take(NAMED_SPARED_RUNS_MAX) {
        warnings.push(format!("kept {run}: {}", protection.reason()));
    }
    if spared.len() > NAMED_SPARED_RUNS_MAX {
        let others = spared.len() - NAMED_SPARED_RUNS_MAX;
        warnings.push(format!("kept {others} more for such reasons"));
    }
    Ok(warnings)
}

/// Deletes the candidates that no other run references or is about to reference. `garbage` tells
/// how far that got, even after an error.
fn delete_blobs(
    backend: &impl RunBackend,
    removed: &SortedSet<RunId>,
    mut candidates: HashSet<Digest>,
    garbage: &mut Garbage,
) -> Result<(), Error> {
    let now = clock::wall();
    let sweep = backend.begin_sweep()?;
    // Read before the search: a run that has ended by now has recorded all of its blobs.
    let unused_since = oldest_live_submission(&backend.live_outlines()?).unwrap_or(now);

    // Chunks take part in the search, because one may equal a small file of another run.
    blob_deletion::add_chunks(backend, &mut candidates)?;
    let blobs = unreferenced(backend, candidates, removed)?;
    *garbage = Garbage::new(backend, without_unlogged_trees(backend, blobs, removed)?)?;
    garbage.delete(&|blobs| sweep.delete_unused(blobs, unused_since))
}

/// The runs that a policy removes.
fn select(
    backend: &impl RunBackend,
    policy: &v1::RetentionPolicy,
) -> Result<SortedSet<RunId>, Error> {
    if *policy == v1::RetentionPolicy::default() {
        return Err(Error::new(Code::Usage, "no runs selected")
            .with_help("dagmar rm RUN")
            .with_help("dagmar rm --before 30d    removes runs that ended over 30 days ago")
            .with_help("dagmar rm --pipeline night --keep 30    keeps its newest 30 runs")
            .with_help("dagmar rm --keep-size 20GB    keeps the newest runs that fit in 20 GB"));
    }

    let newest_first = candidates(backend, policy)?;
    let kept_by_size = policy
        .keep_bytes
        .map(|bytes| count_fitting(backend, &newest_first, bytes))
        .transpose()?;
    if kept_by_size == Some(0)
        && policy.keep_count.is_none()
        && let Some(newest) = newest_first.first()
    {
        let run = &newest.key.run_id;
        let message =
            format!("nothing was removed: the newest run, {run}, is larger than --keep-size");
        return Err(Error::new(Code::Usage, message)
            .with_detail("all runs would be removed")
            .with_help(format!("dagmar rm {run}    removes only that run"))
            .with_help("add --keep 1    keeps the newest run, whatever its size"));
    }

    let kept_by_count = policy
        .keep_count
        .map(|count| usize::try_from(count).unwrap_or(usize::MAX));
    let before = policy.ended_before.as_ref().map(wall_time);
    let is_old = |run: &Candidate| before.is_none_or(|at| run.ended_at.is_some_and(|e| e < at));
    // A run stays if any rule of the policy keeps it.
    let selected = newest_first
        .into_iter()
        .skip(kept_by_size.max(kept_by_count).unwrap_or(0))
        .filter(is_old);
    Ok(selected.map(|run| run.key.run_id).collect())
}

/// The ended runs that match the filters of a policy, newest first.
fn candidates(
    backend: &impl RunBackend,
    policy: &v1::RetentionPolicy,
) -> Result<Vec<Candidate>, Error> {
    let live = backend.live_outlines()?;
    let live_ids: HashSet<RunId> = live.iter().map(|run| run.run_id.clone()).collect();
    let pipeline = policy.pipeline.clone().unwrap_or_default();
    let query = ListRunsQuery {
        pipeline,
        match_file_names: true,
        ..ListRunsQuery::default()
    };
    // Runs that have ended but are not archived yet are missing from the index.
    let mut ending = live;
    ending.retain(|run| matches(policy, run));
    let mut found = Vec::from_iter(ending.iter().map(Candidate::of));
    let registry = backend.registry()?;
    for run in backend.history()?.indexed()?.index.all(query) {
        let mut run = run?;
        marks::show_in_summary(&registry, &mut run);
        if matches(policy, &run) && !live_ids.contains(&run.run_id) {
            found.push(Candidate::of(&run));
        }
    }

    found.sort_by(|a, b| b.key.cmp(&a.key));
    Ok(found)
}

/// What a policy needs to know of a run. A history can have millions.
struct Candidate {
    key: SortKey,
    ended_at: Option<WallTime>,
}

impl Candidate {
    fn of(run: &RunSummary) -> Self {
        Candidate {
            key: SortKey::of(run),
            ended_at: run.ended_at,
        }
    }
}

/// The length of the longest prefix of `runs` that fits in `limit` bytes. Blobs that runs share
/// count once.
fn count_fitting(
    backend: &impl RunBackend,
    runs: &[Candidate],
    limit: u64,
) -> Result<usize, Error> {
    let meter = SizeMeter::new(backend)?;
    let mut counted = HashSet::<Digest>::new();
    let mut bytes = 0;
    for (index, run) in runs.iter().map(|run| &run.key.run_id).enumerate() {
        bytes += meter.size_of(run, &mut counted)?.unwrap_or(0);
        if bytes > limit {
            return Ok(index);
        }
    }
    Ok(runs.len())
}

/// Whether a run has ended and matches the filters of a policy.
fn matches(policy: &v1::RetentionPolicy, run: &RunSummary) -> bool {
    let status = run_status_to_wire(run.status);
    run.status != RunStatus::Running
        && (policy.statuses.is_empty() || policy.statuses.contains(&status))
        && policy
            .pipeline
            .as_ref()
            .is_none_or(|pipeline| run.is_of_pipeline(pipeline))
        && policy.tag.as_ref().is_none_or(|tag| *tag == run.tag)
        && policy
            .submitted_since
            .as_ref()
            .is_none_or(|since| run.submitted_at >= wall_time(since))
}

/// The error for an attempt to remove a live or interrupted run.
pub fn not_ended_error(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("{run} has not ended")).with_help(format!(
        "dagmar cancel {run}    cancels the run so that it can be removed"
    ))
}
