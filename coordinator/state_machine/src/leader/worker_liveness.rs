//! Worker liveness: acknowledges heartbeats, suspends workers or declares them lost, and closes
//! streams.
//!
//! A check compares the readiness of one worker in the state with its live streams. It happens
//! after every entry that may have changed that readiness, and whenever a stream of the worker ends
//! or falls silent. A check that cannot decide yet sets a time for the next one. So a healthy
//! worker costs only its heartbeats, and a lost or removed one costs nothing.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Session, StreamNo, WorkerId};
use dagmar_types::lease::{ReturnedLease, ToWorker};
use dagmar_types::limits::{RECONNECT_GRACE, WORKER_HEARTBEAT_INTERVAL, WORKER_HEARTBEAT_TIMEOUT};
use dagmar_types::time::BootTime;

use super::known_worker::{Disconnection, KnownWorker};
use super::session::{SessionPhase, WorkerSession};
use super::state_view::{StateView, WorkerInfo};
use super::{CloseReason, Leader, LeaderOutput};
use crate::command::Command;

impl Leader {
    /// Acknowledges a heartbeat once its quorum round is complete, only on the ready session, and
    /// only while no pending command ends that readiness. Of several heartbeats, the last is
    /// answered.
    pub(super) fn acknowledge_heartbeats(&mut self, state: &impl StateView) {
        let mut settled = SortedMap::new();
        while let Some(heartbeat) = self.pending_heartbeats.front()
            && self.rounds.is_settled(heartbeat.round)
        {
            settled.insert(heartbeat.stream, heartbeat.number);
            self.pending_heartbeats.pop_front();
        }

        for (stream, number) in settled {
            let Some(session) = self.sessions.get_mut(&stream) else {
                continue;
            };
            let Some(established) = session.established() else {
                continue;
            };

            let ready = state
                .worker(established.worker)
                .and_then(|worker| worker.ready_session);
            let known_worker = self.workers.get(&established.worker);
            let ends_readiness =
                known_worker.is_none_or(|known_worker| known_worker.ending_readiness > 0);
            let is_ready = ready == Some(established.number);
            // An acknowledgement extends the life of the worker's exclusive processes, which is
            // unsafe if its leases may be about to go to another worker.
            if self.is_up && is_ready && !ends_readiness {
                session.enqueue_message(ToWorker::HeartbeatAck { number });
                self.to_flush.insert(stream);
            }
        }
    }

    /// Notes a sign of life on a stream.
    pub(super) fn restart_timeout(&mut self, stream: StreamNo, now: BootTime) {
        if let Some(session) = self.sessions.get_mut(&stream) {
            session.last_contact = now;
            self.stream_checks
                .set(stream, now + WORKER_HEARTBEAT_TIMEOUT);
        }
    }

    pub(super) fn check_at_once(&mut self, worker: WorkerId) {
        self.worker_checks.set(worker, self.now.boot);
    }

    fn check_later(&mut self, worker: WorkerId) {
        self.worker_checks
            .set(worker, self.now.boot + WORKER_HEARTBEAT_INTERVAL);
    }

    /// Performs the checks that are due.
    pub(super) fn check_workers(&mut self, state: &impl StateView) {
        if !self.is_up {
            return;
        }
        if std::mem::take(&mut self.must_check_all) {
            for worker in state.workers() {
                self.check_at_once(worker.id);
            }
        }

        while let Some(stream) = self.stream_checks.pop_due(self.now.boot) {
            // The stream may have to stay open for now. If it is closed, that removes this time.
            self.stream_checks
                .set(stream, self.now.boot + WORKER_HEARTBEAT_INTERVAL);
            match self.sessions.get(&stream).and_then(WorkerSession::worker) {
                Some((worker, _)) => self.check_at_once(worker),
                None => self.close_if_silent(stream, state),
            }
        }
        while let Some(worker) = self.worker_checks.pop_due(self.now.boot) {
            self.check_worker(worker, state);
        }
    }

    fn check_worker(&mut self, id: WorkerId, state: &impl StateView) {
        match state.worker(id).filter(|worker| !worker.is_removed) {
            Some(worker) => match worker.ready_session {
                Some(session) => self.suspend_if_overdue(&worker, session),
                None => self.declare_lost_if_overdue(&worker),
            },
            None => self.forget_if_gone(id),
        }
        for stream in self.streams_of(id) {
            self.close_if_silent(stream, state);
        }
    }

    /// Forgets a worker that was removed or never accepted, once nothing refers to it.
    fn forget_if_gone(&mut self, worker: WorkerId) {
        let Some(known_worker) = self.workers.get(&worker) else {
            return;
        };
        if known_worker.has_pending_commands() {
            self.check_later(worker);
        } else if known_worker.streams.is_empty() {
            self.workers.remove(&worker);
        }
    }

    fn suspend_if_overdue(&mut self, worker: &WorkerInfo, session: Session) {
        let known_worker = self.workers.get(&worker.id);
        // The state is about to change, so leave the decision to a later check.
        if known_worker.is_some_and(KnownWorker::has_pending_commands)
            || self.has_pending_hello(worker)
        {
            self.check_later(worker.id);
            return;
        }

        match self.contact_deadline(worker.id, session) {
            Some(deadline) if self.now.boot < deadline => {
                // A connected worker is checked when its stream ends or falls silent.
                if self.connected_session(worker.id, session).is_none() {
                    self.worker_checks.set(worker.id, deadline);
                }
            }
            _ => {
                self.return_unsent(worker);
                self.propose(Command::WorkerSuspended {
                    worker: worker.id,
                    session,
                });
            }
        }
    }

    /// The time by which a worker that is ready under `session` must be heard from: with a
    /// heartbeat while it is connected, or with a new hello after its stream broke. None if the
    /// session is neither the current one nor the last that broke.
    fn contact_deadline(&self, worker: WorkerId, session: Session) -> Option<BootTime> {
        if let Some(current) = self.connected_session(worker, session) {
            return Some(current.last_contact + WORKER_HEARTBEAT_TIMEOUT);
        }
        let disconnected = self.workers.get(&worker)?.disconnected?;
        (disconnected.session == session).then(|| disconnected.at + RECONNECT_GRACE)
    }

    /// The session with this number, if work is sent to the worker over it.
    fn connected_session(&self, worker: WorkerId, session: Session) -> Option<&WorkerSession> {
        let current = self.sessions.get(&self.current_stream(worker)?)?;
        (current.established()?.number == session).then_some(current)
    }

    /// Returns the leases granted after the stream broke, which the worker never received.
    fn return_unsent(&mut self, worker: &WorkerInfo) {
        let Some(known_worker) = self.workers.get_mut(&worker.id) else {
            return;
        };
        let unsent = std::mem::take(&mut known_worker.unsent).into_iter();
        let started = false;
        let returned: Vec<ReturnedLease> = unsent
            .map(|fence| ReturnedLease::new(fence, started))
            .collect();
        if !returned.is_empty() {
            let incarnation = worker.incarnation;
            self.propose(Command::Returned {
                worker: worker.id,
                incarnation,
                returned,
            });
        }
    }

    fn declare_lost_if_overdue(&mut self, worker: &WorkerInfo) {
        // A worker without leases has nothing to lose, and gets none before it is ready again.
        let Some(at) = worker.lost_at else {
            return;
        };
        // Log time need not advance like the leader's own clock, so this keeps checking.
        self.check_later(worker.id);
        if self.now.log < at {
            return;
        }

        // A worker with a live stream is about to be ready again, and keeps its leases.
        let is_connected =
            self.has_pending_hello(worker) || self.current_stream(worker.id).is_some();
        let known_worker = self.workers.entry(worker.id).or_default();
        if is_connected || known_worker.has_pending_commands() {
            return;
        }

        let started = known_worker.running.fences().collect();
        let unsent = known_worker.unsent.iter().copied().collect();
        self.propose(Command::WorkerLost {
            worker: worker.id,
            started,
            unsent,
        });
    }

    /// Whether a hello of this worker waits for its answer.
    fn has_pending_hello(&self, worker: &WorkerInfo) -> bool {
        let has_hello = |stream: &StreamNo| {
            let session = self
                .sessions
                .get(stream)
                .filter(|candidate| candidate.established().is_none());
            session.and_then(WorkerSession::worker) == Some((worker.id, worker.incarnation))
        };
        self.workers
            .get(&worker.id)
            .is_some_and(|known_worker| known_worker.streams.iter().any(has_hello))
    }

    /// Closes the stream if its heartbeats have timed out. The stream of a ready worker stays open
    /// until that worker is suspended. A stream whose hello is not answered yet stays open too,
    /// because there the worker is waiting for the leader, and has a timeout of its own.
    fn close_if_silent(&mut self, stream: StreamNo, state: &impl StateView) {
        let session = self.sessions.get(&stream);
        if session.is_some_and(|session| self.is_silent(session, state)) {
            self.close(stream, CloseReason::Silent);
        }
    }

    fn is_silent(&self, session: &WorkerSession, state: &impl StateView) -> bool {
        if self.now.boot < session.last_contact + WORKER_HEARTBEAT_TIMEOUT {
            return false;
        }
        match &session.phase {
            SessionPhase::Open => true,
            SessionPhase::HelloReceived(_) => false,
            SessionPhase::Established(established) => state
                .worker(established.worker)
                .is_none_or(|worker| worker.ready_session != Some(established.number)),
        }
    }

    pub(super) fn close_streams_of(&mut self, worker: WorkerId, reason: CloseReason) {
        for stream in self.streams_of(worker) {
            self.close(stream, reason);
        }
    }

    fn streams_of(&self, worker: WorkerId) -> Vec<StreamNo> {
        let known_worker = self.workers.get(&worker);
        known_worker.map_or_else(Vec::new, |known_worker| known_worker.streams.clone())
    }

    pub(super) fn close(&mut self, stream: StreamNo, reason: CloseReason) {
        if self.sessions.contains_key(&stream) {
            self.remove_stream(stream);
            self.outputs
                .push(LeaderOutput::CloseStream { stream, reason });
        }
    }

    /// Drops a closed stream; what is known of its worker stays.
    pub(super) fn remove_stream(&mut self, stream: StreamNo) {
        let Some(mut session) = self.sessions.remove(&stream) else {
            return;
        };
        // The queues of hellos, heartbeats and messages skip a stream that no longer exists.
        self.stream_checks.remove(&stream);

        let Some((worker, _)) = session.worker() else {
            return;
        };
        self.check_at_once(worker);
        let known_worker = self.workers.entry(worker).or_default();
        self.running.note_worker(worker);
        known_worker.streams.retain(|other| *other != stream);
        if let Some(established) = session.established()
            && !established.is_stale
        {
            known_worker.disconnected = Some(Disconnection {
                session: established.number,
                at: self.now.boot,
            });
            known_worker.running = session.take_running();
        }
    }

    /// Panics if an invariant between two turns is broken.
    pub fn check(&self) {
        for (stream, session) in &self.sessions {
            assert!(
                self.stream_checks.get(stream).is_some(),
                "stream {stream} has no timeout"
            );
            if let Some(established) = session.established() {
                assert!(
                    !established.awaits_readiness() || !established.awaited_reports.is_empty(),
                    "nothing will make the worker of stream {stream} ready"
                );
            }

            let Some((worker, _)) = session.worker() else {
                continue;
            };
            let known_worker = &self.workers[&worker];
            assert!(known_worker.streams.contains(stream));
            if let Some(hello) = session.queued_hello(*stream) {
                assert!(
                    self.pending_hellos.contains(&hello) || known_worker.has_pending_commands(),
                    "nothing will answer the hello of stream {stream}"
                );
            }
        }
        assert_eq!(self.stream_checks.by_key().len(), self.sessions.len());

        for known_worker in self.workers.values() {
            assert!(known_worker.ending_readiness <= known_worker.proposed);
            assert!(known_worker.outcomes.is_empty() && known_worker.returned.is_empty());
            assert!(
                known_worker
                    .streams
                    .iter()
                    .all(|stream| self.sessions.contains_key(stream))
            );
        }
        assert!(self.outputs.is_empty());
        assert!(self.to_flush.is_empty() && self.workers_with_reports.is_empty());
    }
}
