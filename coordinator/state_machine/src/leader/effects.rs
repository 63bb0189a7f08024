//! Turns the effects of an applied log entry into messages on the workers' streams.
//!
//! Sending is best effort. If a worker has no stream, the message is dropped, and the handshake
//! after its next hello brings it up to date.

use dagmar_state_types::effect::Effect;
use dagmar_types::ids::{Fence, StreamNo, WorkerId, WorkerNo};
use dagmar_types::lease::{BarrierNotice, ToWorker};

use super::Leader;
use super::session::WorkerSession;
use super::state_view::StateView;

impl Leader {
    pub(super) fn perform_effects(&mut self, effects: &[Effect], state: &impl StateView) {
        // Consecutive effects usually concern the same worker, so cache the last lookup.
        let mut last: Option<(WorkerNo, WorkerId)> = None;
        for effect in effects {
            let Some(number) = recipient(effect) else {
                continue;
            };
            if last.is_none_or(|(cached, _)| cached != number) {
                last = state.worker_id(number).map(|id| (number, id));
            }
            if let Some((_, id)) = last {
                self.send_effect(id, effect, state);
            }
        }
    }

    fn send_effect(&mut self, id: WorkerId, effect: &Effect, state: &impl StateView) {
        match *effect {
            Effect::Start { worker, fence } => self.send_start(id, worker, fence, state),
            Effect::Recall { fence, .. } => self.send_to_current(id, ToWorker::Recall, fence),
            Effect::Cancel { fence, .. } => self.send_to_current(id, ToWorker::Cancel, fence),
            Effect::Kill { fence, .. } => self.send_to_current(id, ToWorker::Kill, fence),
            Effect::Recorded { fence, .. } => self.send_to_all(id, ToWorker::Recorded, fence),
            Effect::Refused { fence, .. } => self.send_to_all(id, ToWorker::Rejected, fence),
            Effect::PassBarrier { notice, .. } => self.send_pass(id, notice),
            Effect::Progress { fence, .. } => {
                if let Some(stream) = self.current_stream(id) {
                    self.answer_progress_query(stream, fence, state);
                }
            }
            Effect::Stale { .. } => {
                self.notify_stale(id, state);
                self.check_at_once(id);
            }
            Effect::Event(_)
            | Effect::AwaitsApproval { .. }
            | Effect::Archive { .. }
            | Effect::ResolveReferences { .. }
            | Effect::Decide { .. } => {}
        }
    }

    /// The newest stream over which work may be sent to this worker.
    pub(super) fn current_stream(&self, worker: WorkerId) -> Option<StreamNo> {
        let streams = self.workers.get(&worker)?.streams.iter().rev();
        let is_current = |stream: &StreamNo| {
            let session = self.sessions.get(stream);
            session.and_then(WorkerSession::current_worker).is_some()
        };
        streams.copied().find(is_current)
    }

    fn send_start(
        &mut self,
        worker: WorkerId,
        number: WorkerNo,
        fence: Fence,
        state: &impl StateView,
    ) {
        let Some(stream) = self.current_stream(worker) else {
            // Remember that this trial cannot have started, in case the worker is lost.
            self.workers.entry(worker).or_default().unsent.insert(fence);
            return;
        };
        // None: the same entry already ended the lease.
        let Some(start) = state.start_message(number, fence) else {
            return;
        };
        if let Some(session) = self.sessions.get_mut(&stream) {
            session.send_start(start);
            self.to_flush.insert(stream);
        }
    }

    fn send_pass(&mut self, worker: WorkerId, notice: BarrierNotice) {
        if let Some(stream) = self.current_stream(worker)
            && let Some(session) = self.sessions.get_mut(&stream)
        {
            session.enqueue_message(ToWorker::PassBarrier(notice));
            self.to_flush.insert(stream);
        }
    }

    fn send_to_current(
        &mut self,
        worker: WorkerId,
        kind: fn(Vec<Fence>) -> ToWorker,
        fence: Fence,
    ) {
        let Some(stream) = self.current_stream(worker) else {
            return;
        };
        if let Some(session) = self.sessions.get_mut(&stream) {
            session.send_fence(kind, fence);
            self.to_flush.insert(stream);
        }
    }

    /// Sends an answer to every stream of a worker: the log does not say which stream reported.
    fn send_to_all(&mut self, worker: WorkerId, kind: fn(Vec<Fence>) -> ToWorker, fence: Fence) {
        let Some(known_worker) = self.workers.get(&worker) else {
            return;
        };
        for stream in &known_worker.streams {
            let Some(session) = self.sessions.get_mut(stream) else {
                continue;
            };
            if session.established().is_some() {
                session.acknowledge_report(kind, fence);
                self.to_flush.insert(*stream);
            }
        }
    }

    fn notify_stale(&mut self, worker: WorkerId, state: &impl StateView) {
        let Some(worker_info) = state.worker(worker) else {
            return;
        };
        let Some(known_worker) = self.workers.get(&worker) else {
            return;
        };

        for stream in &known_worker.streams {
            let Some(session) = self.sessions.get_mut(stream) else {
                continue;
            };
            let Some(established) = session.established_mut() else {
                continue;
            };

            let is_obsolete =
                worker_info.is_removed || established.incarnation != worker_info.incarnation;
            if is_obsolete && !established.is_stale {
                established.is_stale = true;
                session.enqueue_message(ToWorker::Stale);
                self.to_flush.insert(*stream);
            }
        }
    }
}

/// Returns the worker that has to be told about an effect, if any.
fn recipient(effect: &Effect) -> Option<WorkerNo> {
    match *effect {
        Effect::Start { worker, .. }
        | Effect::Recall { worker, .. }
        | Effect::Cancel { worker, .. }
        | Effect::Kill { worker, .. }
        | Effect::Recorded { worker, .. }
        | Effect::Refused { worker, .. }
        | Effect::PassBarrier { worker, .. }
        | Effect::Progress { worker, .. }
        | Effect::Stale { worker } => Some(worker),
        Effect::Event(_)
        | Effect::AwaitsApproval { .. }
        | Effect::Archive { .. }
        | Effect::ResolveReferences { .. }
        | Effect::Decide { .. } => None,
    }
}
