//! The interface through which the Raft thread exchanges messages with workers. Each worker has a
//! numbered stream. A cluster implements it with gRPC, and a local run with calls to the worker in
//! its own process.

use dagmar_raft::member::StreamEvent;
use dagmar_types::ids::{Session, StreamNo};
use dagmar_types::lease::{Sequenced, ToWorker};
use dagmar_types::time::BootTime;

/// The transport of worker messages. When something arrives, the transport wakes the driver.
pub trait WorkerTransport {
    /// A new term has given the in-process worker a session on this stream.
    fn on_local_worker_ready(&mut self, stream: StreamNo, session: Session);

    fn send(&mut self, stream: StreamNo, message: Sequenced<ToWorker>);

    fn close(&mut self, stream: StreamNo);

    /// Closes all streams, because this replica is no longer the leader. The default does nothing,
    /// which suits a single coordinator: it never loses the leadership.
    fn close_all(&mut self) {}

    /// Transmits the messages that `send` has queued, and appends the received events to `events`,
    /// in order. An error ends the driver.
    fn exchange(&mut self, events: &mut Vec<(StreamNo, StreamEvent)>) -> std::io::Result<()>;

    /// When `exchange` must be called again without a wake-up.
    fn next_wakeup(&self) -> Option<BootTime>;
}
