//! The thread that opens new namespaces, and passes each [`LeaderTask`] (such as "archive this
//! run") to the threads of its namespace.
//!
//! The tasks come from the Raft thread. It cannot dispatch them itself, because opening a namespace
//! waits for the disk.

use std::collections::VecDeque;
use std::sync::{PoisonError, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dagmar_daemon::panics::isolated;
use dagmar_raft_io::leader_queues::{LeaderTask, TaskQueue};
use dagmar_runs::engine::background::spawn_error;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;

use super::NamespaceRegistry;

/// How often the thread looks for new namespaces, and retries what has failed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Serves until the driver or the registry is gone.
pub(super) fn serve(registry: &Weak<NamespaceRegistry>, tasks: &Receiver<(Namespace, LeaderTask)>) {
    let mut backlogs = SortedMap::<Namespace, VecDeque<LeaderTask>>::new();
    while let Some(registry) = registry.upgrade() {
        let Ok(namespaces) = registry.existing() else {
            return;
        };
        // This also opens namespaces without tasks, whose schedules must run all the same.
        for namespace in namespaces {
            flush(
                &registry,
                &namespace,
                backlogs.entry(namespace.clone()).or_default(),
            );
        }

        let next_poll = Instant::now() + POLL_INTERVAL;
        while Instant::now() < next_poll {
            let (namespace, task) = match tasks.recv_deadline(next_poll) {
                Ok(received) => received,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let backlog = backlogs.entry(namespace.clone()).or_default();
            backlog.push_back(task);
            // A longer backlog means that the last flush failed. Leave the retry to the next poll.
            if backlog.len() == 1 {
                flush(&registry, &namespace, backlog);
            }
        }
    }
}

/// Opens a namespace, and hands the backlog to its threads. After a failure, the rest stays queued.
fn flush(registry: &NamespaceRegistry, namespace: &Namespace, backlog: &mut VecDeque<LeaderTask>) {
    let flushed: Result<(), Error> = isolated(|| {
        let services = registry.open(namespace)?;
        let mut threads = services
            .tasks
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        while let Some(task) = backlog.front() {
            threads
                .enqueue(namespace, task.clone())
                .map_err(|error| spawn_error(&error))?;
            backlog.pop_front();
        }
        Ok(())
    });
    if let Err(error) = flushed {
        tracing::error!(%namespace, "cannot serve the namespace, will retry: {error}");
    }
}
