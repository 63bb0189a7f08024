//! The code snapshots of a run. After a retry or a resume with changed code it has several, because
//! kept steps ran with the earlier ones.
//!
//! A snapshot is the stored tree of the project's files. The run's context lists each replaced
//! snapshot with the time until which it applied, so the start time of an attempt tells which code
//! it ran. A step can also be pinned to a snapshot other than the run's default.

use std::sync::Arc;

use dagmar_api::steps::for_each_step;
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_daemon::clock;
use dagmar_history::blobs::all_snapshots;
use dagmar_run_log::RunRecord;
use dagmar_storage::code_snapshot;
use dagmar_storage::references::{BlobUse, BlobUses};
use dagmar_types::context::{CodeIdentity, ReplacedSnapshot, RunContext};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use crate::RunBackend;
use crate::retention::missing_blobs;

/// How many steps can have a snapshot of their own. With more, all get the last one.
const PINNED_STEPS_MAX: usize = 5_000;

/// Records in the context of a run's next generation which snapshots and commits the earlier ones
/// had.
pub fn inherit(next: &mut RunContext, record: &RunRecord) {
    let last = &record.context;
    let snapshot = next.snapshot();
    // Attempts are matched to snapshots by their start times. A boundary halfway between the two
    // generations tolerates the most clock skew of workers.
    let ended_at = record.ended_at.unwrap_or(record.submitted_at);
    let until = WallTime(ended_at.0.midpoint(clock::wall().0));

    next.project_edits.clone_from(&last.project_edits);
    next.end_edits(until);
    next.step_snapshots.clear();
    next.replaced_snapshots.clone_from(&last.replaced_snapshots);
    if last.snapshot() != snapshot {
        let replaced = ReplacedSnapshot {
            until: Some(until),
            snapshot: last.snapshot(),
            has_all_writes: last.code_snapshot.is_some() || last.fresh_directory.is_some(),
            written_paths: Vec::new(),
        };
        next.replaced_snapshots.push(replaced);
    }

    // If the new generation names no commit for its snapshot, an earlier generation with the same
    // snapshot may have recorded one.
    let identity = next
        .identity_of(snapshot)
        .or_else(|| last.identity_of(Some(snapshot?)))
        .map(|identity| CodeIdentity {
            since: until,
            ..identity.clone()
        });
    next.code_identities = last
        .code_identities
        .iter()
        .cloned()
        .chain(identity)
        .collect();
}

/// Makes steps run in copies of the recorded code of `run`. Without a snapshot, they run in place.
pub fn use_recorded(
    backend: &impl RunBackend,
    run: &RunId,
    context: &mut RunContext,
) -> Result<(), Error> {
    if context.snapshot().is_none() {
        context.clear_code();
    }
    context.code_snapshot = context.snapshot();

    // A run that was imported into a directory may lack its files. A cluster has no imported runs,
    // so it needs no check.
    if backend.working_tree().is_none() {
        return Ok(());
    }
    for root in all_snapshots(context) {
        if !is_snapshot_stored(backend, root)? {
            return Err(missing_snapshot_error(run));
        }
    }
    Ok(())
}

/// Whether the backend has the listing of a snapshot, and the blobs that the listing refers to.
fn is_snapshot_stored(backend: &impl RunBackend, root: Digest) -> Result<bool, Error> {
    let loaded = code_snapshot::load(backend, root)
        .and_then(|snapshot| code_snapshot::with_available_files(backend, snapshot));
    let snapshot = match loaded {
        Ok(snapshot) => snapshot,
        Err(error) if error.code == Code::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };

    let mut uses = BlobUses::default();
    for used in snapshot.files().filter_map(|(_, file)| BlobUse::of(file)) {
        uses.insert(used);
    }
    let missing = uses.unsatisfied(&|digests| missing_blobs(backend, digests))?;
    Ok(missing.is_empty())
}

pub(crate) fn missing_snapshot_error(run: &RunId) -> Error {
    Error::new(
        Code::FilesMissing,
        format!("the code snapshot of {run} is not available"),
    )
    .with_detail("the run was imported without its files")
    .with_help(format!(
        "dagmar export {run}    on the original machine, then import the file here"
    ))
}

/// Gives each step of a new run the snapshot in which it last ran according to `run_log`. Returns
/// false, and leaves `next` unchanged, if all steps ran in the last snapshot or too many need a
/// pin.
pub(crate) fn pin_steps(next: &mut RunContext, run_log: RunLog) -> Result<bool, Error> {
    let recorded = run_log.record.context;
    let last = recorded.snapshot();
    let mut pinned = recorded.step_snapshots;
    let replaced = recorded.replaced_snapshots;
    let mut default = last;
    if !replaced.is_empty() {
        let mut groups = group_steps(run_log.entries, &replaced, last)?;
        // The snapshot with the most steps becomes the default, so the fewest steps need a pin.
        let largest = (0..groups.len())
            .max_by_key(|index| groups[*index].paths.len())
            .unwrap_or_default();
        default = groups.remove(largest).snapshot;

        for group in groups {
            let Some(snapshot) = group.snapshot else {
                continue;
            };
            for path in group.paths {
                pinned.insert(path.to_string(), snapshot);
            }
        }
    }

    let all_use_last = pinned.is_empty() && default == last;
    if all_use_last || pinned.len() > PINNED_STEPS_MAX {
        return Ok(false);
    }
    next.code_snapshot = default;
    next.step_snapshots = pinned;
    Ok(true)
}

/// The steps that last ran in one snapshot.
struct StepGroup {
    snapshot: Option<Digest>,
    paths: Vec<Arc<str>>,
}

/// Returns a group for each replaced snapshot, followed by a group for `last`, which also stands in
/// for any snapshot that was not recorded.
fn group_steps(
    entries: RunLogEntries,
    replaced: &[ReplacedSnapshot],
    last: Option<Digest>,
) -> Result<Vec<StepGroup>, Error> {
    let mut groups: Vec<StepGroup> = replaced
        .iter()
        .map(|entry| entry.snapshot.or(last))
        .chain([last])
        .map(|snapshot| StepGroup {
            snapshot,
            paths: Vec::new(),
        })
        .collect();

    for_each_step(entries, |step| {
        let contains_steps = step.frame_count > 0;
        if !contains_steps {
            // `replaced` is in chronological order. A result from `--use-cached` has no attempts,
            // and `None` sorts before every time, so it lands in the first group.
            let started_at = step.attempts.last().map(|attempt| attempt.started_at);
            let index = replaced.partition_point(|entry| entry.until < started_at);
            groups[index].paths.push(step.path);
        }
        Ok(())
    })?;
    Ok(groups)
}
