//! Purges the local data of runs that a coordinator has removed.
//!
//! Removals are numbered. `log_upload` calls this to fetch and apply them in order; asking for the
//! one after N confirms N. Logs are purged here, and other files by the tenant (the part of the
//! worker that runs the namespace).

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_api::client::connection::Connection;
use dagmar_daemon::{clock, tasks};
use dagmar_proto::convert::{digests, from_status, system_time, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence, WorkerId};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::BootTime;
use tokio::sync::oneshot;

use super::cluster_link::{JoinConfig, MESSAGE_BYTES_MAX};
use super::log_upload::LogBacklog;
use super::{DaemonEvent, EventSender};

/// The delay before retrying an incomplete purge. New removals are announced by the coordinator.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long to wait for a tenant's answer. It is short, because no logs are uploaded meanwhile. A
/// later answer is picked up by the next retry.
const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The removals of one coordinator, which tracks which of them this worker has applied.
pub struct Removals {
    service: WorkerServiceClient,
    worker: WorkerId,
    /// Lets a new worker skip earlier removals. It is sent only with the first request.
    first_started_at: Option<BootTime>,
    logs: Arc<LogBacklog>,
    events: EventSender,
    /// The number of the last removal that this process has applied.
    last_applied: u64,
    /// When to apply the removals that the coordinator has announced.
    scheduled_at: Option<Instant>,
    /// The time of the last attempt, if it was incomplete.
    failed_at: Option<Instant>,
    /// The purge that a tenant did not answer within [`PURGE_TIMEOUT`].
    unfinished: Option<Purge>,
}

/// A removal that the tenants were asked to apply.
struct Purge {
    number: u64,
    /// One for each tenant that has yet to answer whether all of its files are gone.
    answers: Vec<oneshot::Receiver<bool>>,
}

impl Removals {
    pub fn new(connection: &Connection, join: &JoinConfig, events: EventSender) -> Removals {
        let service = WorkerServiceClient::new(connection.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        Removals {
            service,
            worker: join.worker,
            first_started_at: join.first_started_at,
            logs: join.logs.clone(),
            events,
            last_applied: 0,
            scheduled_at: None,
            failed_at: None,
            unfinished: None,
        }
    }

    /// Takes note that the coordinator has announced removals, which are due after `delay`.
    pub fn schedule(&mut self, delay: Duration) {
        self.scheduled_at.get_or_insert(Instant::now() + delay);
    }

    /// When [`sync`](Self::sync) should be called next.
    pub fn due_at(&self) -> Option<Instant> {
        let retry_at = self.failed_at.map(|at| at + RETRY_DELAY);
        self.scheduled_at.or(retry_at)
    }

    /// Applies announced removals before they are due.
    pub async fn sync_if_announced(&mut self) {
        if self.scheduled_at.is_some() {
            self.sync().await;
        }
    }

    /// Applies all removals that are new to this worker.
    pub async fn sync(&mut self) {
        self.scheduled_at = None;
        let is_done = self.apply_pending().await.unwrap_or_else(|error| {
            tracing::debug!("cannot delete the data of removed runs: {error}; retrying");
            false
        });
        self.failed_at = (!is_done).then(Instant::now);
    }

    /// Returns false if some data could not be removed yet.
    async fn apply_pending(&mut self) -> Result<bool, Error> {
        loop {
            let started_at = self.first_started_at.take();
            let request = v1::GetNextRemovalRequest {
                worker_id: worker_id_bytes(self.worker),
                after_sequence: self.last_applied,
                data_age_micros: started_at.map(|at| clock::boot().0.saturating_sub(at.0)),
            };
            let removal = self
                .service
                .get_next_removal(request)
                .await
                .map_err(|status| from_status(&status))?
                .into_inner();
            let blobs = digests(&removal.digests)
                .map_err(|malformed| Error::from_cause(Code::Newer, malformed))?;
            let namespace = Namespace::from_field(&removal.namespace)?;
            let number = removal.sequence;
            // The number 0 means that no removal is left.
            if number == 0 {
                return Ok(true);
            }
            let logs = self.logs.clone();
            let owner = namespace.clone();
            tasks::spawn_blocking(move || purge_logs(&logs, &owner, &removal))
                .await
                .map_err(|error| Error::from_cause(Code::Internal, error))??;
            if !self.purge_files(number, namespace, blobs).await {
                return Ok(false);
            }
            self.last_applied = number;
        }
    }

    /// Removes everything except log output. Returns false if some data could not be removed yet.
    async fn purge_files(&mut self, number: u64, namespace: Namespace, blobs: Vec<Digest>) -> bool {
        let (mut purge, timeout) = match self.unfinished.take() {
            // The tenants were asked already. Only check for their answers.
            Some(purge) if purge.number == number => (purge, Duration::ZERO),
            _ => {
                let (reply, answers) = oneshot::channel();
                // This fails only if the daemon is exiting. The next daemon repeats the removal.
                self.events
                    .send(DaemonEvent::RunsRemoved(namespace, blobs, reply));
                let Ok(answers) = answers.await else {
                    return false;
                };
                (Purge { number, answers }, PURGE_TIMEOUT)
            }
        };

        while let Some(answer) = purge.answers.last_mut() {
            let Ok(answer) = tokio::time::timeout(timeout, answer).await else {
                self.unfinished = Some(purge);
                return false;
            };
            if answer != Ok(true) {
                return false;
            }
            purge.answers.pop();
        }
        true
    }
}

fn purge_logs(
    logs: &LogBacklog,
    namespace: &Namespace,
    removal: &v1::Removal,
) -> Result<(), Error> {
    let _files = logs.lock_files();
    let segments = logs.segments();
    let to_error = |detail: String| {
        Error::new(Code::Storage, "cannot remove step logs")
            .at(segments.directory().display().to_string())
            .with_detail(detail)
    };

    if let Some(since) = &removal.earliest_output_time {
        let attempts = removal.fences.iter().copied().map(Fence).collect();
        segments
            .redact_attempts(namespace, &attempts, system_time(since))
            .map_err(|error| to_error(error.to_string()))?;
    }
    Ok(())
}
