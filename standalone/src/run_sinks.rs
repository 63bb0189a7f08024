//! Delivery of ended local runs to their sinks.
//!
//! A sink is an outside system that the run's configuration names, such as an SQL run log store or
//! MLflow. What is owed to it is in the project's ledger. No daemon serves that, so attempts are
//! made when the run ends, when a later run reaches the same destination, and by `dagmar deliver`.

use std::fs::File;
use std::mem;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use dagmar_history::threads::concurrently;
use dagmar_history::{Archive, LedgerStore};
use dagmar_integrations::destinations::{Destination, Destinations, SinkKind};
use dagmar_run_log::delivery::{DeliveryChange, DeliveryKey, DestinationId, OwedDelivery};
use dagmar_runs::deliveries::{self, for_sinks};
use dagmar_storage::{BlobSource, BlobStore};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};
use parking_lot::Mutex;

use crate::archiving::undelivered_warning;
use crate::interrupted::StoredLogs;
use crate::{Project, private_files};

/// After this time, a run that has ended starts no further deliveries of earlier runs.
const CATCH_UP_TIME: Duration = Duration::from_secs(30);
/// The most destinations that are served at once.
const THREADS_MAX: usize = 16;

/// Downloads a blob if necessary, and returns the path of its content.
pub type BlobLocator = dyn Fn(Digest) -> Result<PathBuf, Error> + Send + Sync;

struct LocatedBlobs(Box<BlobLocator>);

impl BlobSource for LocatedBlobs {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let path = (self.0)(blob)?;
        File::open(&path).map_err(|error| Error::storage("read", &path, &error))
    }

    fn locate_blob(&self, blob: Digest) -> Result<Option<PathBuf>, Error> {
        (self.0)(blob).map(Some)
    }
}

/// Makes attempts at the deliveries of a project.
pub struct LocalSinks<'a> {
    project: &'a Project,
    destinations: Destinations,
    blobs: LocatedBlobs,
    /// What the sinks have to tell the user about deliveries that succeeded.
    remarks: Mutex<Vec<String>>,
}

impl<'a> LocalSinks<'a> {
    pub fn new(project: &'a Project) -> Self {
        // Opened on first use, because most runs have no sink.
        let catalog = project.catalog();
        let store = OnceLock::new();
        let locate_blob = move |blob| {
            store
                .get_or_init(|| BlobStore::open(&catalog))
                .as_ref()
                .map_err(Error::clone)?
                .locate(blob)
        };
        LocalSinks::with_blobs(project, Box::new(locate_blob))
    }

    /// For runs whose files are not in the project's catalog.
    pub fn with_blobs(project: &'a Project, locate_blob: Box<BlobLocator>) -> Self {
        LocalSinks {
            project,
            destinations: Destinations::local(project.root()),
            blobs: LocatedBlobs(locate_blob),
            remarks: Mutex::default(),
        }
    }

    pub fn take_remarks(&self) -> Vec<String> {
        mem::take(&mut self.remarks.lock())
    }

    /// Delivers a run that has just been archived, and returns a warning for each failure. A
    /// destination that takes the run then also gets the earlier runs that it has missed.
    pub fn after_archiving(&self, run: &RunId) -> Vec<String> {
        let failures = for_each_destination(self.project, Some(run), |destination| {
            let run = run.clone();
            self.attempt(&DeliveryKey { run, destination })?;
            if let Err(error) = self.catch_up(destination) {
                tracing::warn!(%error, "cannot deliver earlier runs");
            }
            Ok(())
        });

        let mut warnings = self.take_remarks();
        for error in &failures {
            let warning = undelivered_warning(deliveries::failure_text(error));
            warnings.push(format!("{warning}; repeat with `dagmar deliver {run}`"));
        }
        if let Err(error) = self.send_event(run, SinkKind::Traces) {
            warnings.push(undelivered_warning(error));
        }
        warnings
    }

    /// Tries all that is owed for an archived run, and returns every failure. The caller must trust the
    /// run's record.
    pub fn deliver_owed(&self, run: &RunId) -> Vec<Error> {
        for_each_destination(self.project, Some(run), |destination| {
            let run = run.clone();
            self.attempt(&DeliveryKey { run, destination })
        })
    }

    /// Makes the first attempt at the deliveries of a run, or of all runs, that have been requested
    /// again. Failures of sinks are not returned, because the ledger has them.
    pub fn attempt_requested(&self, run: Option<&RunId>) -> Result<(), Error> {
        loop {
            let mut errors = for_each_destination(self.project, run, |destination| {
                for owed in pending_for(self.project, destination)? {
                    if owed.failure.is_none() && run.is_none_or(|run| owed.key.run == *run) {
                        self.attempt_if_own(&owed);
                    }
                }
                Ok(())
            });
            if let Some(error) = errors.pop() {
                return Err(error);
            }
            if run.is_some() {
                return Ok(());
            }

            // The ledger lists a limited number of deliveries, and may now have room for more.
            let ledger = self.project.ledger()?;
            if !deliveries::relist(self.project, &ledger, &self.project.history())? {
                return Ok(());
            }
        }
    }

    /// Sends the notification and the trace of an archived run that was exported, and so has no outbox.
    pub fn send_events(&self, run: &RunId) -> Vec<Error> {
        [SinkKind::Notifier, SinkKind::Traces]
            .into_iter()
            .filter_map(|kind| self.send_event(run, kind).err())
            .collect()
    }

    fn send_event(&self, run: &RunId, kind: SinkKind) -> Result<(), Error> {
        let Some(archive) = Archive::newest(&self.project.history(), run)? else {
            return Ok(());
        };
        let record = &archive.manifest.record;
        let is_wanted = kind != SinkKind::Notifier || record.status.is_notified(&record.context);
        // A reproduction is a check, which must not look like a new result.
        if !is_wanted || record.context.reproduction.is_some() {
            return Ok(());
        }
        let destination = self.destinations.select(kind, &record.context)?;
        self.send(&archive, destination)
    }

    /// Delivers the earlier runs that a destination has missed, for up to [`CATCH_UP_TIME`].
    fn catch_up(&self, destination: DestinationId) -> Result<(), Error> {
        let deadline = Instant::now() + CATCH_UP_TIME;
        for owed in pending_for(self.project, destination)? {
            if Instant::now() >= deadline {
                break;
            }
            // A run with a live directory is delivered by its own process.
            if !self.project.live_dir(&owed.key.run).exists() {
                self.attempt_if_own(&owed);
            }
        }
        Ok(())
    }

    /// Attempts a delivery if the run is the user's own, and otherwise records a failure. The
    /// ledger may have come with somebody else's project, so being listed does not make a run
    /// trusted.
    fn attempt_if_own(&self, owed: &OwedDelivery) {
        let run = &owed.key.run;
        let result = if self.project.is_own(run) {
            self.attempt(&owed.key)
        } else {
            deliveries::record_attempt(self.project, owed, &Err(deliveries::foreign_run_error(run)))
        };
        // The delivery stays in the ledger, where `show` and `doctor` find it.
        if let Err(error) = result {
            tracing::debug!(%run, %error, "not delivered");
        }
    }

    /// Makes one attempt, and records its result.
    fn attempt(&self, key: &DeliveryKey) -> Result<(), Error> {
        let _lock = lock(self.project, key)?;
        let ledger = self.project.ledger()?;
        let Some(owed) = ledger.get(key) else {
            // Another process has delivered or removed the run meanwhile.
            return Ok(());
        };
        let Some(archive) = deliveries::archive_for(&self.project.history(), owed).transpose()
        else {
            // The process that writes the archive will deliver it.
            return Ok(());
        };

        let result = archive.and_then(|archive| {
            let destination = deliveries::destination_for(&self.destinations, owed, &archive)?;
            self.send(&archive, destination)
        });
        deliveries::record_attempt(self.project, owed, &result)?;
        result
    }

    fn send(&self, archive: &Archive, destination: Option<Destination>) -> Result<(), Error> {
        let Some(destination) = destination else {
            return Ok(());
        };
        let logs = StoredLogs(archive.logs());
        let run = for_sinks(archive, &self.blobs, &logs)?;
        destination.sink.deliver(&run)?;

        let mut remarks = self.remarks.lock();
        remarks.extend(run.remarks.take());
        Ok(())
    }
}

/// Enters all deliveries of an archived run in the ledger. The caller must trust its record.
pub fn owe(project: &Project, run: &RunId) -> Result<(), Error> {
    match deliveries::owed_by(&project.history(), run)? {
        Some(owed) => project.change_ledger(DeliveryChange::Owe(owed)),
        None => Ok(()),
    }
}

/// Calls `serve` for each destination to which a run, or any run, owes something. Each has a thread,
/// so that one that hangs delays no other.
fn for_each_destination(
    project: &Project,
    run: Option<&RunId>,
    serve: impl Fn(DestinationId) -> Result<(), Error> + Sync,
) -> Vec<Error> {
    let ledger = match project.ledger() {
        Ok(ledger) => ledger,
        Err(error) => return vec![error],
    };
    let destinations: SortedSet<DestinationId> = ledger
        .iter()
        .filter(|owed| run.is_none_or(|run| owed.key.run == *run))
        .map(|owed| owed.key.destination)
        .collect();

    let results = concurrently(&Vec::from_iter(destinations), THREADS_MAX, |id| serve(*id));
    results.into_iter().filter_map(Result::err).collect()
}

/// The pending deliveries to a destination, oldest first.
fn pending_for(project: &Project, destination: DestinationId) -> Result<Vec<OwedDelivery>, Error> {
    let ledger = project.ledger()?;
    let mut pending: Vec<OwedDelivery> = ledger
        .iter()
        .filter(|owed| owed.is_pending() && owed.key.destination == destination)
        .cloned()
        .collect();
    pending.sort_by_key(|owed| owed.ended_at);
    Ok(pending)
}

/// Keeps two processes from writing the same run to a destination at once.
fn lock(project: &Project, key: &DeliveryKey) -> Result<File, Error> {
    let name = format!(".delivery-{}.lock", key.destination.kind as u8);
    let path = project.history().run_directory(&key.run)?.join(name);
    let lock_error = |error| Error::storage("lock", &path, &error);
    let file = private_files::open(&path).map_err(lock_error)?;
    file.lock().map_err(lock_error)?;
    Ok(file)
}
