//! Delivers audit records to the leader when there is no command to commit them with. That is so
//! for refusals, and for changes outside the replicated state, such as a transfer of leadership.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dagmar_daemon::tasks;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::audit_service_client::AuditServiceClient;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::peers::{LeaderLocation, PeerAccess};
use dagmar_state_machine::audit::{AuditOutcome, AuditRecord};
use dagmar_state_machine::command::Command;
use dagmar_types::error::{Code, Error};
use metrics::{counter, describe_counter};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::refusal_limiter::RefusalLimiter;
use super::segments;

const DENIED_CALLS: &str = "dagmar_denied_requests_total";

/// The window of the [`RefusalLimiter`].
const WINDOW: Duration = Duration::from_secs(10);
const QUEUED_RECORDS_MAX: usize = 10_000;
/// Even with the longest details, a batch fits into one Raft entry.
const BATCH_RECORDS_MAX: usize = 32;
/// How long a response waits for its record. The delivery continues afterwards.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

struct QueuedRecord {
    record: AuditRecord,
    /// Nothing is ever sent. Dropping this once the record is committed wakes the waiting call.
    pending: oneshot::Sender<()>,
}

#[derive(Clone)]
pub struct Outbox {
    queue: mpsc::Sender<QueuedRecord>,
    limiter: Arc<Mutex<RefusalLimiter>>,
}

impl Outbox {
    /// `peers` is None for a coordinator without peers.
    pub fn start(driver: DriverHandle, peers: Option<PeerAccess>, runtime: &Handle) -> Outbox {
        describe_counter!(
            DENIED_CALLS,
            "Number of requests without valid credentials or a role"
        );
        // Export both series at zero, so that the first refusal shows as an increase.
        for authenticated in ["true", "false"] {
            counter!(DENIED_CALLS, "authenticated" => authenticated).increment(0);
        }

        let (queue, queued) = mpsc::channel(QUEUED_RECORDS_MAX);
        let outbox = Outbox {
            queue,
            limiter: Arc::default(),
        };
        tasks::spawn_on(runtime, deliver_all(queued, driver, peers));
        tasks::spawn_on(runtime, outbox.clone().report_counts());
        outbox
    }

    pub async fn record_success(&self, record: AuditRecord) {
        let committed = self.enqueue(record).await;
        let _ = timeout(RESPONSE_DELAY_MAX, committed).await;
    }

    pub async fn record_refusal(&self, refusal: AuditRecord) {
        if refusal.outcome == AuditOutcome::Denied {
            let authenticated = (!refusal.caller.is_empty()).to_string();
            counter!(DENIED_CALLS, "authenticated" => authenticated).increment(1);
        }
        // The queue can fill up while there is no leader. Anybody can cause refusals, so count this
        // one for the next summary instead of waiting for room.
        let Ok(permit) = self.queue.try_reserve() else {
            return self.limiter().count(refusal);
        };
        let Some(refusal) = self.limiter().admit(refusal) else {
            return;
        };

        log_if_denied(&refusal);
        let (pending, committed) = oneshot::channel();
        permit.send(QueuedRecord {
            record: refusal,
            pending,
        });
        let _ = timeout(RESPONSE_DELAY_MAX, committed).await;
    }

    async fn report_counts(self) {
        loop {
            sleep(WINDOW).await;
            let summaries = self.limiter().end_window();
            for summary in summaries {
                log_if_denied(&summary);
                drop(self.enqueue(summary).await);
            }
        }
    }

    /// Waits for room in the queue. The returned receiver resolves when the record is committed.
    async fn enqueue(&self, record: AuditRecord) -> oneshot::Receiver<()> {
        let (pending, committed) = oneshot::channel();
        // This cannot fail, because `deliver_all` runs as long as the runtime.
        let _ = self.queue.send(QueuedRecord { record, pending }).await;
        committed
    }

    fn limiter(&self) -> MutexGuard<'_, RefusalLimiter> {
        self.limiter.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_if_denied(record: &AuditRecord) {
    let AuditRecord {
        caller,
        address,
        method,
        reason,
        count,
        ..
    } = record;
    if record.outcome == AuditOutcome::Denied {
        tracing::info!(caller, address, method, count, "refused: {reason}");
    }
}

async fn deliver_all(
    mut queued: mpsc::Receiver<QueuedRecord>,
    driver: DriverHandle,
    peers: Option<PeerAccess>,
) {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, BATCH_RECORDS_MAX).await > 0 {
        let mut records = Vec::new();
        let mut waiting_calls = Vec::new();
        for QueuedRecord { record, pending } in batch.drain(..) {
            records.push(record);
            waiting_calls.push(pending);
        }

        while let Err(error) = deliver(&records, &driver, peers.as_ref()).await {
            tracing::debug!("cannot commit audit records; will retry: {error}");
            sleep(RETRY_INTERVAL).await;
        }
        drop(waiting_calls);
    }
}

async fn deliver(
    records: &[AuditRecord],
    driver: &DriverHandle,
    peers: Option<&PeerAccess>,
) -> Result<(), Error> {
    let no_leader = || Error::new(Code::Unreachable, "the leader is unreachable");
    match peers.map(|peers| (peers.roster.leader(), &peers.network)) {
        None | Some((LeaderLocation::Local, _)) => {
            block_in_place(|| driver.propose_durably(&Command::Audit(records.to_vec())))
        }
        Some((LeaderLocation::Remote(address), network)) => {
            let mut leader = AuditServiceClient::new(network.forwarding_channel(&address).await?);
            let request = v1::AppendAuditRecordsRequest {
                segment: segments::encode(records),
            };
            let response = timeout(PEER_TIMEOUT, leader.append_audit_records(request)).await;
            response
                .map_err(|_| no_leader())?
                .map(drop)
                .map_err(|status| from_status(&status))
        }
        Some((LeaderLocation::Unknown, _)) => Err(no_leader()),
    }
}
