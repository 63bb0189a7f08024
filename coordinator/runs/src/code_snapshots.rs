//! The code snapshots of a run. After a retry or a resume with changed code it has several, because
//! kept steps ran with the earlier ones.

use dagmar_api::RunLog;
use dagmar_common::context::{ReplacedSnapshot, RunContext};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{CodeIdentity, RunRecord};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::code_snapshot;
use dagmar_storage::references::{BlobUse, BlobUses};

use crate::RunBackend;
use crate::blobs;
use crate::steps::for_each_step;

/// How many steps can have a snapshot of their own. With more, all get the last one.
const PINNED_STEPS_MAX: usize = 5_000;

/// Records in the context of a run's next generation which snapshots and commits the earlier ones
/// had.
pub fn inherit(next: &mut RunContext, record: &RunRecord) {
    let last = &record.context;
    let snapshot = next.snapshot();
    // The middle between two generations tolerates the most clock skew of workers.
    let until = WallTime(
        record
            .ended_at
            .unwrap_or(record.submitted_at)
            .0
            .midpoint(clock::wall().0),
    );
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

    let identity = next
        .identity_of(snapshot)
        .or_else(|| last.identity_of(Some(snapshot?)));
    let identity = identity.map(|identity| CodeIdentity {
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

    // Only a directory has imported runs, whose files may be missing.
    if backend.working_tree().is_none() {
        return Ok(());
    }
    for root in all_snapshots(context) {
        let snapshot = code_snapshot::load(backend, root);
        let snapshot = match snapshot
            .and_then(|snapshot| code_snapshot::with_available_files(backend, snapshot))
        {
            Err(error) if error.code == Code::NotFound => return Err(missing_snapshot_error(run)),
            snapshot => snapshot?,
        };

        let mut uses = BlobUses::default();
        for used in snapshot.files().filter_map(|(_, file)| BlobUse::of(file)) {
            uses.insert(used);
        }
        if !uses
            .unsatisfied(&|digests| blobs::missing(backend, digests))?
            .is_empty()
        {
            return Err(missing_snapshot_error(run));
        }
    }
    Ok(())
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
/// false if all steps get the last snapshot.
pub(crate) fn pin_steps(next: &mut RunContext, run_log: RunLog) -> Result<bool, Error> {
    let recorded = run_log.record.context;
    let last = recorded.snapshot();
    let mut pinned = recorded.step_snapshots;
    let replaced = recorded.replaced_snapshots;
    let mut default = last;
    if !replaced.is_empty() {
        // The steps of each snapshot, including the last one.
        let mut paths = vec![Vec::new(); replaced.len() + 1];
        for_each_step(run_log.entries, |step| {
            if step.frame_count == 0 {
                // Results from `--use-cached` have no attempts, and match the first snapshot.
                let started = step.attempts.last().map(|last| last.started_at);
                paths[replaced.partition_point(|entry| entry.until < started)].push(step.path);
            }
            Ok(())
        })?;
        let snapshot = |index: usize| {
            replaced
                .get(index)
                .map_or(last, |entry| entry.snapshot)
                .or(last)
        };

        // The list is shortest if the most common snapshot is the default.
        let common = (0..paths.len())
            .max_by_key(|index| paths[*index].len())
            .unwrap_or_default();
        default = snapshot(common);
        for (index, paths) in paths
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != common)
        {
            pinned.extend(
                paths
                    .iter()
                    .filter_map(|path| Some((path.to_string(), snapshot(index)?))),
            );
        }
    }

    if (pinned.is_empty() && default == last) || pinned.len() > PINNED_STEPS_MAX {
        return Ok(false);
    }
    next.code_snapshot = default;
    next.step_snapshots = pinned;
    Ok(true)
}

/// Every snapshot that attempts of a run had, the latest first.
pub fn all_snapshots(context: &RunContext) -> Vec<Digest> {
    let replaced = context
        .replaced_snapshots
        .iter()
        .filter_map(|entry| entry.snapshot);
    let mut snapshots = Vec::from_iter(context.snapshot());
    for snapshot in replaced.chain(context.step_snapshots.values().copied()) {
        if !snapshots.contains(&snapshot) {
            snapshots.push(snapshot);
        }
    }
    snapshots
}
