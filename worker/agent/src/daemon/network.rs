//! Starts the async tasks of a worker, which talk to the coordinators and watch for signals.

use std::sync::Arc;

use dagmar_api::client::connection::WorkerConnections;
use dagmar_daemon::tasks;
use dagmar_types::error::{Code, Error};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::cluster_link::{ClusterLink, JoinConfig};
use super::{DaemonEvent, EventSender, lease_stream, log_upload};
use crate::executor::preemption::Preemption;

/// The tasks run until the returned runtime is dropped.
pub fn start(
    join: JoinConfig,
    preemption: Arc<Preemption>,
    events: EventSender,
) -> Result<Runtime, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Error::wrap(Code::Internal, "cannot start the network threads", error))?;
    let handle = runtime.handle();
    tasks::spawn_on(handle, forward_signals(preemption, events.clone()));
    tasks::spawn_on(handle, log_upload::announce_output(join.logs.clone()));
    tasks::spawn_on(
        handle,
        log_upload::delete_stored(join.logs.clone(), events.clone()),
    );
    tasks::spawn_on(handle, run_connections(join, events));
    Ok(runtime)
}

/// Keeps the lease stream and the log streams of one worker open, until nobody receives its events.
/// Dropping the future closes them.
pub async fn run_connections(join: JoinConfig, events: EventSender) {
    let link = Arc::new(ClusterLink {
        connections: WorkerConnections::new(join.endpoints.clone(), join.credentials.clone()),
        assigned_delay: watch::Sender::default(),
        join,
        events,
    });
    tokio::select! {
        () = lease_stream::stay_connected(&link) => {}
        () = log_upload::upload_to_all(&link) => {}
    }
}

async fn forward_signals(preemption: Arc<Preemption>, events: EventSender) {
    let (Ok(mut terminate), Ok(mut interrupt)) = (
        signal(SignalKind::terminate()),
        signal(SignalKind::interrupt()),
    ) else {
        return;
    };
    loop {
        let event = tokio::select! {
            _ = terminate.recv() => DaemonEvent::Terminate,
            _ = interrupt.recv() => DaemonEvent::Interrupt,
        };
        // A scheduler such as Slurm signals all processes of a job at once. We record that we were
        // signalled, so that steps that die now are not blamed for it.
        preemption.start();
        if !events.send(event) {
            return;
        }
    }
}
