//! Reads an interrupted run by replaying its log, without starting any step.
//!
//! A run is interrupted if its process died before archiving it. Its Raft log says which attempts
//! were leased, and the worker's records say which of them really started. That matters for steps
//! that must not run twice.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_environment::host::trial_records::{self, Leftovers, OpenTrial};
use dagmar_history::logs::LogReader;
use dagmar_raft_io::open;
use dagmar_runs::engine::live_runs::InterruptedRuns;
use dagmar_types::error::Error;
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::LogText;

use super::live_directory::{LOG, LOGS};
use super::{corruption, logs, power_loss};

/// Opens a read-only view. Output of steps is read from the live directory on demand.
pub fn open(live_dir: &Path) -> Result<InterruptedRuns, Error> {
    if power_loss::has_rebooted(live_dir) == Ok(true) {
        // If this fails, as on a read-only disk, the readers of the output report any damage.
        let _ = logs::recover_after_reboot(&live_dir.join(LOGS));
    }
    replay(live_dir, read_leftovers(live_dir)?)
}

/// Prepares the worker's records before an engine is opened on the run. If they are lost and steps
/// that must not run twice have leases, this fails until the user has abandoned the records. It
/// then writes new ones, in which all of those steps may have started.
pub fn ensure_records(live_dir: &Path) -> Result<(), Error> {
    let leftovers = read_leftovers(live_dir)?;
    if leftovers.has_records {
        return Ok(());
    }
    let guarded = replay(live_dir, leftovers)?.guarded_leases();
    if guarded.is_empty() {
        return Ok(());
    }
    let path = live_dir.join(trial_records::FILE);
    trial_records::recreate(&path, &guarded).map_err(|error| Error::storage("write", &path, &error))
}

/// Fails if a step that must not run twice has a lease, and the worker's records are lost but not
/// abandoned.
fn replay(live_dir: &Path, leftovers: Leftovers) -> Result<InterruptedRuns, Error> {
    let opened = open::read_only(&live_dir.join(LOG));
    let (recovered, state) =
        opened.map_err(|error| corruption::open_log_error(live_dir, &error))?;
    let logs = Arc::new(StoredLogs(live_dir.join(LOGS)));
    let has_started = |trial: &OpenTrial| trial.process.is_some() || trial.outcome.is_some();
    let started = leftovers
        .open
        .iter()
        .filter(|(_, trial)| has_started(trial))
        .map(|(fence, _)| *fence);
    // Without the worker's records, any leased attempt may have started.
    let was_requested = |fence| !leftovers.has_records || leftovers.open.contains_key(&fence);
    let runs = InterruptedRuns::replay(
        state,
        recovered.entries,
        started.collect(),
        was_requested,
        logs,
    )
    .map_err(|error| corruption::log_error(live_dir, &live_dir.join(LOG), error.message))?;
    if !leftovers.has_records
        && !runs.guarded_leases().is_empty()
        && !corruption::are_records_abandoned(live_dir)
    {
        return Err(corruption::lost_records_error(live_dir));
    }
    Ok(runs)
}

fn read_leftovers(live_dir: &Path) -> Result<Leftovers, Error> {
    let path = live_dir.join(trial_records::FILE);
    let mut leftovers =
        Leftovers::read(&path).map_err(|error| corruption::records_error(live_dir, &error))?;

    // The records are synced before a step that must not run twice starts. If they never were, a
    // power failure can lose them, but then they had nothing that matters.
    if !leftovers.has_records
        && power_loss::has_rebooted(live_dir)?
        && !corruption::are_records_abandoned(live_dir)
    {
        leftovers.has_records = trial_records::synced_length(&path).is_ok_and(|bytes| bytes == 0);
    }
    Ok(leftovers)
}

/// Log segments of a worker that is gone.
pub struct StoredLogs(pub PathBuf);

impl LogReader for StoredLogs {
    fn read(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        logs::read(&self.0, location, visit)
    }
}
