//! The code snapshots of a run. After a retry with changed code it has several, because kept steps
//! ran in the earlier ones.

use dagmar_api::RunLog;
use dagmar_common::context::{ReplacedSnapshot, RunContext};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::RunRecord;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::references::BlobUses;

use crate::RunBackend;
use crate::blobs;
use crate::steps::for_each_step;

/// How many steps can have a snapshot of their own. With more, all get the last one.
const PINNED_STEPS_MAX: usize = 5_000;

/// Records in the context of a run's next generation which snapshots the earlier ones had.
pub(crate) fn inherit(next: &mut RunContext, record: &RunRecord) {
    let snapshot = record.context.code_snapshot;
    next.step_snapshots.clear();
    next.replaced_snapshots.clone_from(&record.context.replaced_snapshots);
    if snapshot.is_some() && snapshot != next.code_snapshot {
        // The middle between two generations tolerates the most clock skew of workers.
        let until = record.ended_at.unwrap_or(record.submitted_at).0.midpoint(clock::wall().0);
        next.replaced_snapshots.push(ReplacedSnapshot { until: Some(WallTime(until)), snapshot });
    }
}

/// Makes steps run in the recorded code of `run`: its own snapshots, or the one that was exported
/// with it. With neither, they run in place.
pub fn use_recorded(
    backend: &impl RunBackend,
    run: &RunId,
    context: &mut RunContext,
) -> Result<(), Error> {
    // Only a directory has imported runs, whose files may be missing.
    if backend.working_tree().is_none() {
        return Ok(());
    }
    let is_complete = |snapshot| {
        let uses = BlobUses::collect(backend, |references| references.tree(snapshot))?;
        Ok::<_, Error>(uses.unsatisfied(&|digests| blobs::missing(backend, digests))?.is_empty())
    };
    for snapshot in all_snapshots(context) {
        if !is_complete(snapshot)? {
            return Err(missing_snapshot_error(run));
        }
    }
    if let (None, Some(exported)) = (context.code_snapshot, context.in_place_snapshot) {
        context.code_snapshot = is_complete(exported)?.then_some(exported);
    }
    Ok(())
}

pub(crate) fn missing_snapshot_error(run: &RunId) -> Error {
    Error::new(Code::FilesMissing, format!("the code snapshot of {run} is not available"))
        .with_detail("the run was imported without its files")
        .with_help(format!(
            "dagmar export {run}    on the original machine, then import the file here"
        ))
}

/// Gives each step of a new run the snapshot in which it last ran according to `run_log`. Returns
/// false if all steps get the last snapshot.
pub(crate) fn pin_steps(next: &mut RunContext, run_log: RunLog) -> Result<bool, Error> {
    let recorded = run_log.record.context;
    let (mut pinned, replaced) = (recorded.step_snapshots, recorded.replaced_snapshots);
    let mut default = recorded.code_snapshot;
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
            replaced.get(index).map_or(recorded.code_snapshot, |entry| entry.snapshot)
        };
        // The list is shortest if the most common snapshot is the default.
        let common = (0..paths.len()).max_by_key(|index| paths[*index].len()).unwrap_or_default();
        default = snapshot(common);
        for (index, paths) in paths.iter().enumerate().filter(|(index, _)| *index != common) {
            pinned
                .extend(paths.iter().filter_map(|path| Some((path.to_string(), snapshot(index)?))));
        }
    }
    if pinned.is_empty() || pinned.len() > PINNED_STEPS_MAX {
        return Ok(false);
    }
    (next.code_snapshot, next.step_snapshots) = (default, pinned);
    Ok(true)
}

/// Every snapshot in which steps of a run ran.
pub fn all_snapshots(context: &RunContext) -> Vec<Digest> {
    let replaced = context.replaced_snapshots.iter().filter_map(|entry| entry.snapshot);
    let mut snapshots = Vec::from_iter(context.code_snapshot);
    for snapshot in replaced.chain(context.step_snapshots.values().copied()) {
        if !snapshots.contains(&snapshot) {
            snapshots.push(snapshot);
        }
    }
    snapshots
}
