//! Read-only view of an interrupted run: replays its log, starts and writes nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::error::Error;
use dagmar_common::ids::Fence;
use dagmar_common::lease::LogPlace;
use dagmar_common::record::follow::LogText;
use dagmar_coordinator::live_runs::InterruptedRuns;
use dagmar_coordinator::raft::opening;
use dagmar_runs::logs::{LiveOutput, Logs};
use dagmar_worker::records::{self, Leftovers, OpenTrial};

use super::live::{LOG, LOGS};
use super::{damage, logs};

/// Opens the view. Output of steps is read from the live directory on demand.
pub fn look(live_dir: &Path) -> Result<InterruptedRuns, Error> {
    replayed(live_dir, left(live_dir)?)
}

/// Checks that the worker's records exist. If they are lost and the user has accepted that, marks
/// all at-most-once steps as possibly started.
pub fn check_records(live_dir: &Path) -> Result<(), Error> {
    let left = left(live_dir)?;
    if left.has_records {
        return Ok(());
    }
    let careful = replayed(live_dir, left)?.guarded_leases();
    if careful.is_empty() {
        return Ok(());
    }
    let path = live_dir.join(records::FILE);
    records::recreate(&path, &careful).map_err(|error| Error::storage("write", &path, &error))
}

fn replayed(live_dir: &Path, left: Leftovers) -> Result<InterruptedRuns, Error> {
    let looked = opening::look(&live_dir.join(LOG));
    let (recovered, state) = looked.map_err(|error| damage::open_log_error(live_dir, &error))?;
    let logs = Arc::new(StoredLogs(live_dir.join(LOGS)));
    let has_begun = |open: &OpenTrial| open.process.is_some() || open.outcome.is_some();
    let begun = left.open.iter().filter(|(_, open)| has_begun(open)).map(|(fence, _)| *fence);
    let asked = |fence| !left.has_records || left.open.contains_key(&fence);
    let still = InterruptedRuns::replay(state, recovered.entries, begun.collect(), asked, logs);
    let still =
        still.map_err(|error| damage::of_log(live_dir, &live_dir.join(LOG), error.message))?;
    if !left.has_records && !still.guarded_leases().is_empty() && !damage::is_given_up(live_dir) {
        return Err(damage::lost_records_error(live_dir));
    }
    Ok(still)
}

fn left(live_dir: &Path) -> Result<Leftovers, Error> {
    Leftovers::read(&live_dir.join(records::FILE))
        .map_err(|error| damage::of_records(live_dir, &error))
}

/// Log segments of a worker that is gone.
pub struct StoredLogs(pub PathBuf);

impl Logs for StoredLogs {
    fn read(
        &self,
        place: &LogPlace,
        take: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        logs::read(&self.0, place, take)
    }

    fn live(&self, _: Fence, _: u64) -> Result<Option<LiveOutput>, Error> {
        Ok(None)
    }
}
