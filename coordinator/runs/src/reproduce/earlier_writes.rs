//! Tells the files that a run wrote from the user's edits, in the snapshot of a retry or a resume.
//! That snapshot contains both, and only the modification times distinguish them.
//!
//! For example, a step writes `model.pkl`, the run fails, and the user fixes `train.py` and
//! retries. Both files are new in the retry's snapshot, but a reproduction must start without
//! `model.pkl`. So a file that changed while an attempt was running is recorded as written by the
//! run.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dagmar_api::steps::for_each_step;
use dagmar_daemon::clock;
use dagmar_diff::recorded_run::recorded_inputs::tree_or_empty;
use dagmar_history::Archive;
use dagmar_run_log::AttemptStatus;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::Entry;
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::project_files::is_same;
use crate::RunBackend;

/// How far the times of files can be behind the clock.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(20);

/// How much the recorded end of an attempt can be too early.
const ROUNDING: Duration = Duration::from_millis(2);

/// The limit of the paths that are recorded for one snapshot.
const PATHS_BYTES_MAX: usize = 16 << 10;

/// Records in the context of a retry which files of its new snapshot the run itself has written.
pub(crate) fn record_writes(
    backend: &impl RunBackend,
    archive: &Archive,
    next: &mut RunContext,
) -> Result<(), Error> {
    let before = archive.manifest.record.context.snapshot();
    let after = next.snapshot();
    if before.is_none() || before == after {
        return Ok(());
    }
    let pinned: HashSet<&Path> = next.pinned_modules.iter().map(Path::new).collect();
    // The last entry stands for `before`, and lists what steps wrote until `after` replaced it.
    let replaced = next.replaced_snapshots.last_mut();
    let Some(replaced) = replaced.filter(|replaced| !replaced.has_all_writes) else {
        return Ok(());
    };
    let Some(tree) = backend.working_tree() else {
        return Ok(());
    };

    let attempts = AttemptPeriods::read(archive)?;
    let mut has_all_writes = !attempts.has_lost_attempt;
    let mut bytes = 0;
    for entry in changed_entries(backend, before, after)? {
        // The retry's program has imported this version, whoever wrote it.
        if pinned.contains(&*entry.path) {
            continue;
        }
        let times = change_times(&tree.root().join(&entry.path));
        if !times.into_iter().any(|time| attempts.contains(time)) {
            continue;
        }
        bytes += entry.path.as_os_str().len();
        match entry.path.to_str() {
            Some(path) if bytes <= PATHS_BYTES_MAX => replaced.written_paths.push(path.to_owned()),
            _ => has_all_writes = false,
        }
    }
    replaced.has_all_writes = has_all_writes;
    Ok(())
}

/// When the attempts of a run were running.
struct AttemptPeriods {
    periods: Vec<RangeInclusive<SystemTime>>,
    /// Nobody saw a lost attempt end, so it may have written files after its recorded period.
    has_lost_attempt: bool,
}

impl AttemptPeriods {
    fn read(archive: &Archive) -> Result<Self, Error> {
        let mut periods = Vec::new();
        let mut has_lost_attempt = false;
        for_each_step(archive.run_log()?.entries, |step| {
            let is_composite = step.frame_count > 0;
            if is_composite {
                return Ok(());
            }
            for attempt in &step.attempts {
                has_lost_attempt |= attempt.status == AttemptStatus::Lost;
                let start = clock::system(attempt.started_at);
                let end = start + attempt.duration.as_std();
                periods.push(start - FILE_CLOCK_LAG..=end + ROUNDING);
            }
            Ok(())
        })?;
        Ok(AttemptPeriods {
            periods,
            has_lost_attempt,
        })
    }

    fn contains(&self, time: SystemTime) -> bool {
        self.periods.iter().any(|period| period.contains(&time))
    }
}

/// The paths and hashes of the files that either a step or the user may have written: all that
/// changed between two snapshots for which the list of the run's own writes is incomplete.
pub(super) fn possible_writes(
    blobs: &dyn BlobSource,
    context: &RunContext,
) -> Result<HashSet<(PathBuf, Digest)>, Error> {
    let replaced = &context.replaced_snapshots;
    let mut writes = HashSet::new();
    for (index, before) in replaced.iter().enumerate() {
        if before.has_all_writes {
            continue;
        }
        let after = replaced
            .get(index + 1)
            .map_or(context.snapshot(), |next| next.snapshot);
        let changed = changed_entries(blobs, before.snapshot, after)?.into_iter();
        writes.extend(
            changed.filter_map(|entry| Some((entry.path.to_path_buf(), entry.content()?.hash))),
        );
    }
    Ok(writes)
}

/// The entries of `after` that are new or differ.
fn changed_entries(
    blobs: &dyn BlobSource,
    before: Option<Digest>,
    after: Option<Digest>,
) -> Result<Vec<Entry>, Error> {
    let before = tree_or_empty(blobs, before)?;
    let mut entries = tree_or_empty(blobs, after)?.into_entries();
    entries.retain(|new| {
        !before
            .get(&new.path)
            .is_some_and(|old| is_same(&old.kind, &new.kind))
    });
    Ok(entries)
}

/// When the content and the status of a file last changed. `mv` and `cp -p` set only the second.
fn change_times(path: &Path) -> Vec<SystemTime> {
    let Ok(metadata) = path.symlink_metadata() else {
        return Vec::new();
    };
    let status = Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
    metadata
        .modified()
        .into_iter()
        .chain(SystemTime::UNIX_EPOCH.checked_add(status))
        .collect()
}
