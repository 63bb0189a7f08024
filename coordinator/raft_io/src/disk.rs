//! The disk thread: one durable write at a time, so that the driver collects commands meanwhile.
//!
//! The driver sends a write of the Raft log, and gets `DriverInput::Persisted` once it is durable.
//! This thread also fsyncs the `Watermark` file, which detects a log that was rolled back.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_raft::replica::PersistRequest;
use dagmar_types::ids::LogIndex;
use metrics::histogram;

use crate::handle::{DriverHandle, DriverInput};
use crate::store::{RaftLogStore, StoreError};

/// The capacity of the queue; the driver sends one write and waits for it to finish before the
/// next.
const REQUESTS_MAX: usize = 4;
/// The histogram of durable write latency.
pub const WRITE_SECONDS: &str = "dagmar_raft_write_duration_seconds";
/// The longest time after a write until the watermark is fsynced too, however many writes follow.
const WATERMARK_SYNC_DELAY: Duration = Duration::from_secs(1);

/// An open log, or the function that creates one with its first write.
pub enum LogTarget {
    Open(Box<dyn RaftLogStore>),
    New(CreateLog),
}

pub type CreateLog =
    Box<dyn FnOnce(&PersistRequest) -> Result<Box<dyn RaftLogStore>, StoreError> + Send>;

enum DiskRequest {
    Persist(PersistRequest),
    TruncateBefore(LogIndex),
}

pub struct DiskThread {
    requests: Option<Sender<DiskRequest>>,
    thread: Option<JoinHandle<()>>,
}

impl DiskThread {
    pub fn start(log: LogTarget, driver: DriverHandle) -> std::io::Result<DiskThread> {
        let (requests, receiver) = bounded::<DiskRequest>(REQUESTS_MAX);
        let work = move || {
            // Stop at the first error: the disk's contents are unknown after it.
            if let Err(error) = serve(log, &receiver, &driver) {
                // A driver that has stopped needs no report.
                let _ = driver.send(DriverInput::DiskFailed(error.to_string()));
            }
        };

        let thread = std::thread::Builder::new()
            .name("disk".to_owned())
            .spawn(work)?;
        Ok(DiskThread {
            requests: Some(requests),
            thread: Some(thread),
        })
    }

    pub fn persist(&self, persist: PersistRequest) {
        self.send(DiskRequest::Persist(persist));
    }

    pub fn truncate_before(&self, index: LogIndex) {
        self.send(DiskRequest::TruncateBefore(index));
    }

    fn send(&self, request: DiskRequest) {
        if let Some(requests) = &self.requests {
            // A failed disk thread has reported its error, and the driver stops.
            let _ = requests.send(request);
        }
    }
}

impl Drop for DiskThread {
    /// Waits for the last write, so that the store's lock is free when this returns.
    fn drop(&mut self) {
        // Closing the channel ends the thread's loop.
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // The thread panics only if the store does, and then nothing is left to save.
            let _ = thread.join();
        }
    }
}

fn serve(
    log: LogTarget,
    receiver: &Receiver<DiskRequest>,
    driver: &DriverHandle,
) -> Result<(), StoreError> {
    // Exactly one of the two is set. The first write to a new log turns `create` into `store`.
    let (mut store, mut create) = match log {
        LogTarget::Open(store) => (Some(store), None),
        LogTarget::New(create) => (None, Some(create)),
    };

    // The time of the first write that the fsynced watermark does not cover.
    let mut unsynced_since: Option<Instant> = None;
    loop {
        match receiver.recv_timeout(WATERMARK_SYNC_DELAY) {
            Ok(DiskRequest::Persist(persist)) => {
                let started_at = Instant::now();
                if let Some(store) = &mut store {
                    store.persist(&persist)?;
                } else if let Some(create) = create.take() {
                    store = Some(create(&persist)?);
                }
                histogram!(WRITE_SECONDS).record(started_at.elapsed());
                tracing::debug!(token = ?persist.token, "log write is durable");
                unsynced_since.get_or_insert_with(Instant::now);
                report_persisted(driver, persist.token);
            }
            Ok(DiskRequest::TruncateBefore(index)) => {
                if let Some(store) = &mut store {
                    store.truncate_before(index)?;
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }

        let is_due = unsynced_since.is_some_and(|since| since.elapsed() >= WATERMARK_SYNC_DELAY);
        if is_due && let Some(store) = &mut store {
            store.sync_watermark()?;
            unsynced_since = None;
        }
    }
}

fn report_persisted(driver: &DriverHandle, token: dagmar_raft::replica::WriteToken) {
    // A driver that stopped meanwhile finds the write in its log at the next start.
    let _ = driver.send(DriverInput::Persisted(token));
}
