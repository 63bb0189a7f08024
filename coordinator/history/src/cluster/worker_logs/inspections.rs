//! Asks workers about their running attempts, over the streams on which they upload their logs.
//!
//! Workers report nothing by themselves, so this costs the leader only while somebody is looking.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use dagmar_proto::v1;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::ShortWorkerId;
use dagmar_types::limits::STACKS_TIMEOUT;
use parking_lot::Mutex;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::logs::{InspectionQueries, Inspections};

/// How long a worker may take to answer, besides the time for reading stacks.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Queries that wait for one worker. Further ones get no answer.
const QUEUED_MAX: usize = 16;

/// The open streams of each worker. It can have a direct one, and one through another coordinator.
#[derive(Default)]
pub struct InspectionRouter(Mutex<SortedMap<ShortWorkerId, Vec<Sender<PendingQuery>>>>);

pub struct PendingQuery {
    pub query: v1::InspectionQuery,
    worker: ShortWorkerId,
    deadline: Instant,
    answers: mpsc::Sender<(ShortWorkerId, v1::Inspection)>,
}

/// The queries for one stream. The stream takes the next one when the last has been answered.
pub struct QueryQueue<'a> {
    router: &'a InspectionRouter,
    worker: ShortWorkerId,
    queries: Receiver<PendingQuery>,
}

impl InspectionRouter {
    pub fn connect(&self, worker: ShortWorkerId) -> QueryQueue<'_> {
        let (sender, queries) = channel(QUEUED_MAX);
        self.0.lock().entry(worker).or_default().push(sender);
        QueryQueue {
            router: self,
            worker,
            queries,
        }
    }

    /// Asks all workers at once. Those that are disconnected or slow are missing from the result.
    pub fn inspect(&self, queries: InspectionQueries) -> Inspections {
        let mut deadline = Instant::now() + ANSWER_TIMEOUT;
        if queries.values().any(|query| query.stacks_bytes_max > 0) {
            deadline += STACKS_TIMEOUT.as_std();
        }

        let (answers, arrived) = mpsc::channel();
        for (worker, query) in queries {
            if let Some(stream) = self.0.lock().get(&worker).and_then(|open| open.last()) {
                let _ = stream.try_send(PendingQuery {
                    query,
                    worker,
                    deadline,
                    answers: answers.clone(),
                });
            }
        }
        // The channel closes once every query has been answered or dropped.
        drop(answers);
        let next = || arrived.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        std::iter::from_fn(|| next().ok()).collect()
    }
}

impl QueryQueue<'_> {
    /// Skips the queries for which nobody waits any more.
    pub async fn next(&mut self) -> Option<PendingQuery> {
        loop {
            let pending = self.queries.recv().await?;
            if Instant::now() < pending.deadline {
                return Some(pending);
            }
        }
    }
}

impl Drop for QueryQueue<'_> {
    fn drop(&mut self) {
        self.queries.close();
        let mut streams = self.router.0.lock();
        let mut open = streams.remove(&self.worker).unwrap_or_default();
        open.retain(|stream| !stream.is_closed());
        if !open.is_empty() {
            streams.insert(self.worker, open);
        }
    }
}

impl PendingQuery {
    pub fn answer(self, inspection: v1::Inspection) {
        // The caller may have given up.
        let _ = self.answers.send((self.worker, inspection));
    }
}
