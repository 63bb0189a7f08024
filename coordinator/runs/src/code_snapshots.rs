//! The code snapshots of a run. After a retry or a resume with changed code it has several, because
//! kept steps ran with the earlier ones.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::RunLog;
use dagmar_common::context::{ReplacedSnapshot, RunContext};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::{CodeIdentity, RunRecord};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::code_snapshot;
use dagmar_storage::references::{BlobUse, BlobUses};
use dagmar_storage::{BlobSource, InputFingerprints};

use crate::RunBackend;
use crate::archive::Archive;
use crate::blobs;
use crate::steps::for_each_step;

/// How many steps can have a snapshot of their own. With more, all get the last one.
const PINNED_STEPS_MAX: usize = 5_000;

/// Records in the context of a run's next generation which snapshots and commits the earlier ones
/// had.
pub fn inherit(next: &mut RunContext, record: &RunRecord) {
    let (last, snapshot) = (&record.context, next.snapshot());
    // The middle between two generations tolerates the most clock skew of workers.
    let until =
        WallTime(record.ended_at.unwrap_or(record.submitted_at).0.midpoint(clock::wall().0));
    next.step_snapshots.clear();
    next.replaced_snapshots.clone_from(&last.replaced_snapshots);
    if last.snapshot() != snapshot {
        let replaced = ReplacedSnapshot { until: Some(until), snapshot: last.snapshot() };
        next.replaced_snapshots.push(replaced);
    }
    let identity = next.identity_of(snapshot).or_else(|| last.identity_of(Some(snapshot?)));
    let identity = identity.map(|identity| CodeIdentity { since: until, ..identity.clone() });
    next.code_identities = last.code_identities.iter().cloned().chain(identity).collect();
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
            .and_then(|it| code_snapshot::with_available_files(backend, it))
        {
            Err(error) if error.code == Code::NotFound => return Err(missing_snapshot_error(run)),
            snapshot => snapshot?,
        };
        let mut uses = BlobUses::default();
        snapshot.files().filter_map(|(_, file)| BlobUse::of(file)).for_each(|it| uses.insert(it));
        if !uses.unsatisfied(&|digests| blobs::missing(backend, digests))?.is_empty() {
            return Err(missing_snapshot_error(run));
        }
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
    let last = recorded.snapshot();
    let (mut pinned, replaced) = (recorded.step_snapshots, recorded.replaced_snapshots);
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
        let snapshot =
            |index: usize| replaced.get(index).map_or(last, |entry| entry.snapshot).or(last);
        // The list is shortest if the most common snapshot is the default.
        let common = (0..paths.len()).max_by_key(|index| paths[*index].len()).unwrap_or_default();
        default = snapshot(common);
        for (index, paths) in paths.iter().enumerate().filter(|(index, _)| *index != common) {
            pinned
                .extend(paths.iter().filter_map(|path| Some((path.to_string(), snapshot(index)?))));
        }
    }
    if pinned.is_empty() && default == last || pinned.len() > PINNED_STEPS_MAX {
        return Ok(false);
    }
    (next.code_snapshot, next.step_snapshots) = (default, pinned);
    Ok(true)
}

/// Every snapshot that attempts of a run had, the latest first.
pub fn all_snapshots(context: &RunContext) -> Vec<Digest> {
    let replaced = context.replaced_snapshots.iter().filter_map(|entry| entry.snapshot);
    let mut snapshots = Vec::from_iter(context.snapshot());
    for snapshot in replaced.chain(context.step_snapshots.values().copied()) {
        if !snapshots.contains(&snapshot) {
            snapshots.push(snapshot);
        }
    }
    snapshots
}

/// The versions of the project from which the steps of an ended run got their results.
pub struct SourceHistory {
    /// That of the last generation is first.
    versions: Vec<InputFingerprints>,
    /// Indices into `versions`, by task. A task that is absent ran in the first.
    by_task: BTreeMap<String, BTreeSet<usize>>,
}

impl SourceHistory {
    pub fn of(archive: &Archive, store: &dyn BlobSource) -> Result<Self, Error> {
        let read =
            |snapshot| blobs::snapshot_fingerprints(snapshot, store).map(Option::unwrap_or_default);
        let newest = &archive.manifest.record;
        let last = &newest.context;
        // Everything differs from a snapshot that is gone.
        let mut versions = vec![read(last.code_snapshot).unwrap_or_default()];
        let mut by_task = BTreeMap::<_, BTreeSet<_>>::new();
        let mut indices = BTreeMap::from([(last.code_snapshot, 0)]);
        let mut index_of = |snapshot: Option<Digest>, versions: &mut Vec<InputFingerprints>| {
            *indices.entry(snapshot).or_insert_with(|| {
                versions.push(read(snapshot).unwrap_or_default());
                versions.len() - 1
            })
        };
        // When each version came into use, newest first.
        let mut since = Vec::new();
        let older = archive.earlier_generations()?;
        let older = older.iter().map(|older| &older.manifest.record);
        let mut records = std::iter::once(newest).chain(older).peekable();
        while let Some(record) = records.next() {
            let context = &record.context;
            let index = index_of(context.code_snapshot, &mut versions);
            since.push((record.submitted_at, index));
            for (path, snapshot) in &context.step_snapshots {
                let index = index_of(Some(*snapshot), &mut versions);
                by_task.entry(wildcard_path(path)).or_default().insert(index);
            }
            let previous = records.peek();
            let was_transferred =
                previous.map_or(0, |older_record| older_record.generation + 1) < record.generation;
            if was_transferred && let Some(transfer) = &context.transfer {
                since.push((
                    previous.and_then(|older_record| older_record.ended_at).unwrap_or(WallTime(0)),
                    versions.len(),
                ));
                let edited = transfer.edited_files.iter().map(String::as_str);
                versions.push(versions[index].clone().with_edited(edited));
            }
        }
        if versions.len() > 1 || all_snapshots(last).len() > 1 {
            for_each_step(archive.entries(), |step| {
                // A run that was fetched has no archives of its earlier generations.
                let recorded = step.code_snapshot(last, None);
                let recorded = recorded.map(|snapshot| index_of(Some(snapshot), &mut versions));
                let archived = step.attempts.last().map(|attempt| {
                    let version = since.iter().find(|(since, _)| *since <= attempt.started_at);
                    version.map_or(recorded.unwrap_or(0), |(_, index)| *index)
                });
                for index in recorded.into_iter().chain(archived) {
                    by_task.entry(wildcard_path(&step.path)).or_default().insert(index);
                }
                Ok(())
            })?;
        }
        // Steps that ran in place have recorded their files themselves, for all generations.
        versions[0].merge_earlier(archive.sources()?);
        Ok(SourceHistory { versions, by_task })
    }

    pub fn versions(&self) -> &[InputFingerprints] {
        &self.versions
    }

    pub(crate) fn latest(&self) -> &InputFingerprints {
        &self.versions[0]
    }

    /// Calls `compare` with the index of each version in which a task ran, and merges the results.
    pub(crate) fn compare(
        &self,
        path: &str,
        compare: impl Fn(usize) -> Vec<String>,
    ) -> Vec<String> {
        let Some(indices) = self.by_task.get(path) else { return compare(0) };
        let merged: BTreeSet<String> = indices.iter().flat_map(|index| compare(*index)).collect();
        merged.into_iter().collect()
    }
}
