//! The coordinator's state for the log streams of workers.
//!
//! It has the step output that is not in the store yet, the reports of workers whose hosts cannot
//! run steps, the queries about running attempts, and the tombstones that tell workers what to
//! delete after runs were removed.

pub mod inspections;
pub(crate) mod latest_metrics;
pub mod tail;
pub mod tombstones;

use std::path::{Path, PathBuf};

use dagmar_daemon::clock;
use dagmar_storage::files;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::LogText;
use dagmar_types::time::{BootTime, Span};
use parking_lot::Mutex;

use self::inspections::InspectionRouter;
use self::latest_metrics::LatestMetricsCache;
use self::tail::OutputTail;
use self::tombstones::{Tombstone, Tombstones};
use crate::logs::{InspectionQueries, Inspections, LogReader};

const TOMBSTONES_DIR: &str = "notices";
/// Has a file for each worker, with the number of the last removal that it has applied.
const APPLIED_DIR: &str = "applied";
/// Added to the age that a worker reports, because its request may have been delayed.
const WORKER_AGE_MARGIN: Span = Span::from_secs(60);

pub struct WorkerLogs {
    pub tail: OutputTail,
    pub inspections: InspectionRouter,
    pub(crate) latest_metrics: LatestMetricsCache,
    /// Tombstones that tell workers what to delete.
    pub tombstones: Tombstones,
    applied_dir: PathBuf,
    /// Why workers currently cannot start steps or store their files.
    faults: Mutex<SortedMap<WorkerId, String>>,
}

impl WorkerLogs {
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        let directory = data_dir.join(TOMBSTONES_DIR);
        Ok(WorkerLogs {
            tail: OutputTail::default(),
            inspections: InspectionRouter::default(),
            latest_metrics: LatestMetricsCache::default(),
            tombstones: Tombstones::open(&directory)?,
            applied_dir: directory.join(APPLIED_DIR),
            faults: Mutex::default(),
        })
    }

    pub fn fault_guard(&self, worker: WorkerId) -> FaultGuard<'_> {
        FaultGuard { logs: self, worker }
    }

    /// Records why a worker cannot work. An empty string clears the fault.
    pub fn set_fault(&self, worker: WorkerId, reason: String) {
        if reason.is_empty() {
            self.faults.lock().remove(&worker);
        } else {
            self.faults.lock().insert(worker, reason);
        }
    }

    /// The last removal that a worker can skip, because its data directory is younger.
    pub fn last_removal_before(&self, data_age: Span) -> Option<u64> {
        let age = data_age.0.saturating_add(WORKER_AGE_MARGIN.0);
        let created_at = BootTime(clock::boot().0.checked_sub(age)?);
        self.tombstones.last_before(created_at)
    }

    /// The next removal that a worker must apply; `applied` is the last one that it has completed.
    pub fn next_removal(
        &self,
        worker: WorkerId,
        applied: u64,
    ) -> Result<Option<(u64, Tombstone)>, Error> {
        let path = self.applied_dir.join(format!("{:016x}", worker.short().0));
        let recorded: u64 = files::read_if_exists(&path)?
            .and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok())
            .unwrap_or(0);
        if applied > recorded {
            files::create_dir_all(&self.applied_dir)?;
            files::replace(&path, applied.to_string().as_bytes())?;
        }
        self.tombstones.next_after(applied.max(recorded))
    }
}

/// Forgets the fault of a worker when its last stream ends, so that the faults of workers that have
/// left do not pile up. A worker reports its fault again on each new stream.
pub struct FaultGuard<'a> {
    logs: &'a WorkerLogs,
    worker: WorkerId,
}

impl Drop for FaultGuard<'_> {
    fn drop(&mut self) {
        // Lock first, so that a new stream cannot report between the check and the removal.
        let mut faults = self.logs.faults.lock();
        if !self.logs.tail.is_connected(self.worker.short()) {
            faults.remove(&self.worker);
        }
    }
}

/// The reader for calls that are not about one run, which need no output. Output is stored by
/// run, so it is read with `ClusterHistory::output_of`.
impl LogReader for WorkerLogs {
    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        self.faults
            .lock()
            .iter()
            .map(|(worker, reason)| (Some(*worker), reason.clone()))
            .collect()
    }

    fn inspect(&self, queries: InspectionQueries) -> Inspections {
        self.inspections.inspect(queries)
    }

    fn read(&self, _: &LogRange, _: &mut dyn FnMut(LogText<&[u8]>) -> bool) -> Result<(), Error> {
        Ok(())
    }
}
