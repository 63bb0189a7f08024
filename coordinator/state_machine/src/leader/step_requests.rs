//! Handles the messages with which a running step adds calls or stream items to its run, and asks
//! for their progress (lease rule L27).
//!
//! The leader proposes the step's requests to the Raft log unchanged, and `apply` validates them.
//! Progress is long-polled: the worker keeps one query open for each such step, and the leader
//! answers it once something has changed. A worker repeats both after it reconnects, so nothing
//! here outlives a session.

use dagmar_types::ids::{Fence, StreamNo};
use dagmar_types::lease::{ProgressAnswer, ProgressQuery, StepRequests, ToWorker};
use dagmar_types::limits::{STEP_REQUESTS_MESSAGE_BYTES_MAX, WORKER_FENCES_MAX};

use super::session::WorkerSession;
use super::{CloseReason, Leader, StateView};
use crate::command::Command;

impl Leader {
    pub(super) fn on_step_requests(&mut self, stream: StreamNo, requests: StepRequests) {
        let session = self.sessions.get(&stream);
        let Some(worker) = session.and_then(WorkerSession::current_worker) else {
            return;
        };
        if requests.requests.is_empty() {
            return;
        }
        if requests.bytes() > STEP_REQUESTS_MESSAGE_BYTES_MAX {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }

        // Outcomes are proposed at the end of the turn, so none can overtake these requests.
        self.propose(Command::StepRequests { worker, requests });
    }

    pub(super) fn on_progress_query(
        &mut self,
        stream: StreamNo,
        query: ProgressQuery,
        state: &impl StateView,
    ) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        session.progress_queries.insert(query.fence, query);
        if session.progress_queries.len() > WORKER_FENCES_MAX {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }
        self.answer_progress_query(stream, query.fence, state);
    }

    /// Does nothing unless the attempt has an open query, and there is news for it.
    pub(super) fn answer_progress_query(
        &mut self,
        stream: StreamNo,
        fence: Fence,
        state: &impl StateView,
    ) {
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        let Some(worker) = session.current_worker() else {
            return;
        };
        let Some(&query) = session.progress_queries.get(&fence) else {
            return;
        };
        let Some(progress) = state.progress_for(worker, query) else {
            return;
        };

        let has_news = ProgressQuery::after(&progress) != query;
        if has_news {
            session.progress_queries.remove(&fence);
            let answer = ProgressAnswer { query, progress };
            session.enqueue_message(ToWorker::Progress(Box::new(answer)));
            self.to_flush.insert(stream);
        }
    }
}
