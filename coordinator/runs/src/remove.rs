//! Removal of ended runs, with their output and the blobs that no other run references.
//!
//! This is `dagmar rm`. Runs are named, or selected by a retention policy. Their *footprint*, which
//! is everything that they have stored, gives the candidates for deletion. The archives go last, so
//! that an interrupted removal can be repeated.

use std::collections::{BTreeSet, HashSet};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId, check_run_id};
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_proto::convert::{run_status_to_wire, wall_time};
use dagmar_proto::v1;

use crate::archive::Archive;
use crate::gc::{BATCH_BLOBS, oldest_live_submission, unreferenced};
use crate::history::index::SortKey;
use crate::retention::UnloggedRoots;
use crate::{RunBackend, RunFootprint, RunHistory};

/// Scans of all runs for one removal. Each concurrent submission invalidates the current scan.
const SCANS_MAX: u32 = 3;

pub(crate) fn remove(
    backend: &impl RunBackend,
    request: &v1::RemoveRunsRequest,
) -> Result<v1::RemoveRunsResponse, Error> {
    backend.prepare_deletion()?;
    let runs: BTreeSet<RunId> = match (&*request.run_ids, &request.policy) {
        ([], policy) => select(backend, &policy.clone().unwrap_or_default())?,
        (ids, None) => ids
            .iter()
            .map(|id| check_run_id(id))
            .collect::<Result<_, _>>()?,
        (_, Some(_)) => {
            return Err(Error::new(
                Code::Usage,
                "specify either run ids or a policy, not both",
            ));
        }
    };

    for run in &runs {
        backend.await_archive(run)?;
    }
    let run_ids = runs.iter().map(RunId::to_string).collect();
    let mut response = v1::RemoveRunsResponse {
        run_ids,
        ..Default::default()
    };
    if request.dry_run || runs.is_empty() {
        return Ok(response);
    }

    let history = backend.history()?;
    let unlogged = UnloggedRoots::load(backend)?;
    let mut footprint = RunFootprint::default();
    for run in &runs {
        match add_footprint(backend, &*history, &unlogged, run, &mut footprint) {
            // Only warn, or a damaged run could never be removed.
            Err(error) if matches!(error.code, Code::Damaged | Code::Newer | Code::Storage) => {
                response
                    .warnings
                    .push(format!("data of {run} may remain: {error}"));
            }
            result => result?,
        }
    }

    backend.begin_removal(&runs, &mut footprint)?;
    let mut deleted = Vec::new();
    match delete_blobs_of(backend, &runs, footprint.blobs.clone(), &mut deleted) {
        Ok(retained) => response.retained_blob_count = retained as u64,
        // Remove the runs anyway. Garbage collection deletes their blobs later.
        Err(error) => response
            .warnings
            .push(format!("cannot delete the files of these runs: {error}")),
    }

    response.deleted_blob_count = deleted.len() as u64;
    backend.finish_removal(&runs, footprint, &deleted)?;
    tracing::info!(
        runs = runs.len(),
        files = deleted.len(),
        "removed runs on request"
    );
    Ok(response)
}

/// Adds the archived generations and the checkpoints of a run.
fn add_footprint(
    backend: &impl RunBackend,
    history: &dyn RunHistory,
    unlogged: &UnloggedRoots,
    run: &RunId,
    footprint: &mut RunFootprint,
) -> Result<(), Error> {
    footprint.add_trees(unlogged.of(run), backend)?;
    for archive in Archive::all_generations(history, run)? {
        footprint.add(archive.run_log()?, archive.entries(), backend)?;
    }
    Ok(())
}

/// Deletes the candidates that no other run references or is about to reference. Returns the number
/// that had to be retained although they may be unreferenced.
fn delete_blobs_of(
    backend: &impl RunBackend,
    removed: &BTreeSet<RunId>,
    mut candidates: HashSet<Digest>,
    deleted: &mut Vec<Digest>,
) -> Result<usize, Error> {
    for _ in 0..SCANS_MAX {
        let now = clock::wall();
        let mut submissions = 0;
        backend.block_submissions(&mut |count| {
            submissions = count;
            Ok(())
        })?;

        // Read before the scan: a run that has ended by now has recorded all of its blobs.
        let live_since = oldest_live_submission(&backend.live_outlines()?);
        // A worker that finds a blob in a shared store relies on it without recording the use, so
        // no blob can be deleted while a run is live.
        if live_since.is_some() && backend.has_shared_store() {
            break;
        }

        candidates = unreferenced(backend, candidates, removed)?;
        // Submissions were not blocked during the scan. A run that has arrived since may reference
        // a candidate, so scan again if their count has changed.
        let mut is_stale = false;
        for batch in Vec::from_iter(candidates.clone()).chunks(BATCH_BLOBS) {
            backend.block_submissions(&mut |count| {
                is_stale = count != submissions;
                if !is_stale {
                    let unused = backend.delete_unused(batch, live_since.unwrap_or(now))?;
                    for blob in unused {
                        if candidates.remove(&blob) {
                            deleted.push(blob);
                        }
                    }
                }
                Ok(())
            })?;
            if is_stale {
                break;
            }
        }

        if !is_stale {
            break;
        }
    }
    Ok(candidates.len())
}

fn select(
    backend: &impl RunBackend,
    policy: &v1::RetentionPolicy,
) -> Result<BTreeSet<RunId>, Error> {
    if *policy == v1::RetentionPolicy::default() {
        return Err(Error::new(Code::Usage, "no runs selected")
            .with_help("dagmar rm RUN")
            .with_help("dagmar rm --before 30d    removes runs that ended over 30 days ago")
            .with_help("dagmar rm --pipeline night --keep 30    keeps its newest 30 runs")
            .with_help("dagmar rm --keep-size 20GB    keeps the newest runs that fit in 20 GB"));
    }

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
    let mut newest_first = Vec::from_iter(ending.iter().map(Candidate::of));
    for run in backend.history()?.indexed()?.index.all(query) {
        let run = run?;
        if matches(policy, &run) && !live_ids.contains(&run.run_id) {
            newest_first.push(Candidate::of(&run));
        }
    }

    newest_first.sort_by(|a, b| b.key.cmp(&a.key));
    let fitting = policy
        .keep_bytes
        .map(|bytes| count_fitting(backend, &newest_first, bytes))
        .transpose()?;
    if let (Some(0), None, Some(newest)) = (fitting, policy.keep_count, newest_first.first()) {
        let run = &newest.key.run_id;
        let message =
            format!("nothing was removed: the newest run, {run}, is larger than --keep-size");
        return Err(Error::new(Code::Usage, message)
            .with_detail("all runs would be removed")
            .with_help(format!("dagmar rm {run}    removes only that run"))
            .with_help("add --keep 1    keeps the newest run, whatever its size"));
    }

    let keep = policy
        .keep_count
        .map(|count| usize::try_from(count).unwrap_or(usize::MAX));
    let before = policy.ended_before.as_ref().map(wall_time);
    let is_old = |run: &Candidate| before.is_none_or(|at| run.ended_at.is_some_and(|e| e < at));
    // A run stays if any rule of the policy keeps it.
    let selected = newest_first
        .into_iter()
        .skip(fitting.max(keep).unwrap_or(0))
        .filter(is_old);
    Ok(selected.map(|run| run.key.run_id).collect())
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
    let history = backend.history()?;
    let unlogged = UnloggedRoots::load(backend)?;
    let mut counted = HashSet::new();
    let mut bytes = 0;
    for (index, run) in runs.iter().map(|run| &run.key.run_id).enumerate() {
        if !backend.await_archive(run)? {
            continue;
        }
        let mut footprint = RunFootprint::default();
        add_footprint(backend, &*history, &unlogged, run, &mut footprint)?;
        let new: Vec<_> = footprint
            .blobs
            .into_iter()
            .filter(|blob| counted.insert(*blob))
            .collect();
        bytes += backend
            .blob_sizes(&new)?
            .iter()
            .map(|(_, size)| size)
            .sum::<u64>();
        bytes += history.bytes_of(run)?;

        // The archives of a directory contain the output; those of a cluster do not.
        if Archive::newest(&*history, run)?.is_some_and(|archive| archive.manifest.logs.is_empty())
        {
            bytes += footprint.output_bytes;
        }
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
