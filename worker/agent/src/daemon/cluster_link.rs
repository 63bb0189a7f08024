//! The configuration and state that all of a worker's connections to its cluster share.
//!
//! `network` creates one [`ClusterLink`]. It is used by the lease stream, on which the leader
//! assigns steps to the worker, and by the log streams, which upload the output of those steps.

use std::sync::Arc;
use std::time::Duration;

use dagmar_api::client::connection::{AddressList, Credentials, WorkerConnections};
use dagmar_types::ids::WorkerId;
use dagmar_types::time::BootTime;
use tokio::sync::watch;

use super::known_coordinators::KnownCoordinators;
use super::{EventSender, LogBacklog};
use crate::executor::inspector::Inspector;

/// The delay after a coordinator has refused this worker. The worker does not exit, because the
/// cause may be a wrong clock, and a restart would only repeat the attempt sooner.
pub const REFUSAL_DELAY: Duration = Duration::from_secs(15);
/// The size limit of one message, which can name many removed attempts.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Everything that the worker's connections need to join a cluster.
#[derive(Clone)]
pub struct JoinConfig {
    /// The addresses of the coordinators.
    pub endpoints: AddressList,
    /// The list of coordinators that is saved on disk for the worker's next start.
    pub coordinators: KnownCoordinators,
    pub credentials: Credentials,
    pub worker: WorkerId,
    pub name: String,
    /// When this daemon started, if no other has used its data directory before.
    pub first_started_at: Option<BootTime>,
    /// The output of steps that is kept on this host until the cluster has stored it.
    pub logs: Arc<LogBacklog>,
    pub inspector: Arc<Inspector>,
    /// Why this host cannot start steps or store their files; None if it can.
    pub fault: watch::Receiver<Option<String>>,
}

pub struct ClusterLink {
    pub(crate) join: JoinConfig,
    pub(crate) events: EventSender,
    pub(crate) connections: Arc<WorkerConnections>,
    /// Set whenever a lease stream opens. See [`ClusterLink::delay`].
    pub(crate) assigned_delay: watch::Sender<Duration>,
}

impl ClusterLink {
    /// How long this worker waits before it reacts to something that all workers see at once, such
    /// as the loss of a coordinator. The leader gives each worker a different delay. They are a few
    /// milliseconds in a small cluster, and up to 30 seconds in a very large one.
    pub fn delay(&self) -> Duration {
        *self.assigned_delay.borrow()
    }

    /// Shortens a backoff by up to a half, depending on the worker's random id. This separates the
    /// retries of workers that were started together, and have not reached a leader yet.
    pub fn with_jitter(&self, backoff: Duration) -> Duration {
        let thousandths = 1_000 - (self.join.worker.0 % 500) as u32;
        backoff * thousandths / 1_000
    }
}
