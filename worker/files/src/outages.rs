//! What a trial does while the cluster's store is unavailable.
//!
//! Transfers give up after a few seconds, and this module decides what happens then. A trial that
//! has not started is returned to the coordinator, which counts nothing against it and prefers
//! another worker. A trial that has ended stays here until its results are stored, because nobody
//! else has them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use dagmar_environment::host::error_text::error_text;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::{Code, Error};
use dagmar_types::lease::TrialName;
use tracing::warn;

use super::workspaces::{Workspaces, is_transient};

/// The pause before a result is sent again.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// The pause after a failed download. Each returned trial costs the coordinators two writes, so a
/// worker must not return the items of a large map as fast as it gets them.
const REFETCH_DELAY: Duration = Duration::from_secs(2);
/// How long a failed download is reported. Its step may have moved to another worker, in which case
/// this one never learns that the wait is over.
const FETCH_FAILURE_TTL: Duration = Duration::from_secs(30);

/// Why trials wait for the store, for `dagmar why` and the worker's health checks.
#[derive(Default)]
pub struct StoreWaits {
    /// The reason of each result that waits. The waiting thread owns the text, so an entry ends
    /// with its wait.
    uploads: Mutex<Vec<Weak<String>>>,
    last_fetch: Mutex<Option<FetchFailure>>,
    last_outage: Mutex<Option<Outage>>,
}

/// A download that has found the store unavailable.
struct Outage {
    error: Error,
    seen_at: Instant,
}

struct FetchFailure {
    trial: TrialName,
    reason: String,
    failed_at: Instant,
}

impl StoreWaits {
    pub fn upload_reason(&self) -> Option<String> {
        let reason = lock(&self.uploads).iter().find_map(Weak::upgrade)?;
        Some(String::clone(&reason))
    }

    pub fn fetch_reason(&self) -> Option<String> {
        lock(&self.last_fetch)
            .as_ref()
            .filter(|failure| failure.failed_at.elapsed() < FETCH_FAILURE_TTL)
            .map(|failure| failure.reason.clone())
    }

    /// Reports that a trial lacks its inputs, and blocks until it makes sense to try again.
    pub fn pause_after_failed_fetch(&self, trial: &TrialName, error: &Error) {
        let reason = error_text("could not fetch the files of a step, which waits", error);
        self.report_and_pause(trial, reason);
    }

    /// Reports that a running step cannot store an argument of a call or an item, and blocks until
    /// it makes sense to try again.
    pub fn pause_after_failed_upload(&self, trial: &TrialName, error: &Error) {
        let reason = error_text("could not store the values of a step, which waits", error);
        self.report_and_pause(trial, reason);
    }

    fn report_and_pause(&self, trial: &TrialName, reason: String) {
        if self.fetch_reason().is_none() {
            warn!("{reason}");
        }
        *lock(&self.last_fetch) = Some(FetchFailure {
            trial: trial.clone(),
            reason,
            failed_at: Instant::now(),
        });
        thread::sleep(REFETCH_DELAY);
    }

    /// Takes note of the error of a download or a lookup, and returns the error for its caller.
    pub fn note_read_error(&self, mut error: Error) -> Error {
        // A coordinator is busy when its requests to the store pile up.
        if error.code == Code::Busy {
            error.code = Code::StoreUnavailable;
        }
        if is_outage(&error) {
            *lock(&self.last_outage) = Some(Outage {
                error: error.clone(),
                seen_at: Instant::now(),
            });
        }
        error
    }

    /// Fails if a download has found the store unavailable since this time.
    pub fn check_available_since(&self, time: Instant) -> Result<(), Error> {
        match &*lock(&self.last_outage) {
            Some(outage) if outage.seen_at >= time => Err(outage.error.clone()),
            _ => Ok(()),
        }
    }

    /// Ends the report about this step, if there is one.
    pub fn note_fetched(&self, trial: &TrialName) {
        lock(&self.last_fetch)
            .take_if(|failure| failure.trial.run == trial.run && failure.trial.path == trial.path);
    }

    /// Reports that a result waits, until the returned text is dropped.
    fn report_upload(&self, error: &Error) -> Arc<String> {
        let reason = Arc::new(error_text("cannot upload artifacts", error));
        let mut uploads = lock(&self.uploads);
        uploads.retain(|earlier| earlier.strong_count() > 0);
        uploads.push(Arc::downgrade(&reason));
        reason
    }
}

/// Whether a store, or the coordinator in front of it, is unavailable. Such an error says nothing
/// about the step or its files.
pub fn is_outage(error: &Error) -> bool {
    matches!(error.code, Code::StoreUnavailable | Code::Unreachable)
}

impl Workspaces {
    /// Repeats a request for a trial that has ended, until the store answers it or the trial is
    /// abandoned. This can take hours, so the caller must hold no lock that other trials need.
    pub(super) fn wait_for_store<T>(
        &self,
        is_awaited: &AtomicBool,
        request: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.repeat_while(is_transient, is_awaited, request)
    }

    /// Like [`wait_for_store`](Self::wait_for_store), for work that also does other things than
    /// requests. Its other errors, such as a lack of memory, may never go away.
    pub(super) fn repeat_during_outage<T>(
        &self,
        is_awaited: &AtomicBool,
        work: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.repeat_while(is_outage, is_awaited, work)
    }

    fn repeat_while<T>(
        &self,
        is_retryable: fn(&Error) -> bool,
        is_awaited: &AtomicBool,
        mut work: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut report = None;
        loop {
            let error = match work() {
                Err(error) if self.remote.is_some() && is_awaited.load(Ordering::Relaxed) => error,
                result => return result,
            };

            if is_retryable(&error) {
                let reason = self.store_waits.report_upload(&error);
                if report.is_none() {
                    warn!("{reason}; retrying until the store is back");
                }
                report = Some(reason);
            } else {
                // Withdraw this trial's report first. `is_crowded_out` looks for any waiting
                // upload, and would otherwise find our own and keep this trial retrying.
                report = None;
                if !self.is_crowded_out(&error) {
                    return Err(error);
                }
            }
            thread::sleep(RESEND_DELAY);
        }
    }

    /// Whether a trial whose inputs failed with this error has to wait for the store.
    pub(super) fn must_await_store(&self, error: &Error) -> bool {
        self.remote.is_some() && (is_outage(error) || self.is_crowded_out(error))
    }

    /// Whether the results that wait for the store may have caused this error, by taking the disk
    /// space or the memory.
    fn is_crowded_out(&self, error: &Error) -> bool {
        matches!(error.code, Code::Storage | Code::Busy)
            && self.store_waits.upload_reason().is_some()
    }
}
