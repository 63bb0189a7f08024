//! Worker liveness: acknowledges heartbeats, suspends workers or declares them lost, and closes
//! streams.
//!
//! Level-triggered: the readiness in the state is compared with the live streams after every entry
//! that may have changed it, whenever a stream ends, and every few seconds.

use dagmar_common::ids::{Session, StreamNo, WorkerId};
use dagmar_common::lease::{ReturnedLease, ToWorker};
use dagmar_common::limits::{RECONNECT_GRACE, WORKER_HEARTBEAT_INTERVAL, WORKER_HEARTBEAT_TIMEOUT};
use dagmar_common::time::BootTime;

use super::known_worker::{Disconnection, KnownWorker};
use super::session::{SessionPhase, WorkerSession};
use super::state_view::{StateView, WorkerInfo};
use super::{CloseReason, Leader, LeaderOutput};
use crate::command::Command;

impl Leader {
    /// Acknowledges a heartbeat once its quorum round is settled, only on the ready session, and
    /// only while no pending command ends that readiness. Of several heartbeats, the last is
    /// answered.
    pub(super) fn acknowledge_heartbeats(&mut self, state: &impl StateView) {
        let heartbeats: Vec<StreamNo> = self.pending_heartbeats.iter().copied().collect();
        for stream in heartbeats {
            let Some(session) = self.sessions.get_mut(&stream) else {
                continue;
            };
            let settled = session
                .pending_heartbeats
                .iter()
                .rposition(|heartbeat| self.rounds.is_settled(heartbeat.round));
            let Some(index) = settled else { continue };
            let number = session.pending_heartbeats[index].number;
            session.pending_heartbeats.drain(..=index);
            if session.pending_heartbeats.is_empty() {
                self.pending_heartbeats.remove(&stream);
            }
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

    pub(super) fn check_workers(&mut self, state: &impl StateView, out: &mut Vec<LeaderOutput>) {
        if !self.is_up || self.now.boot < self.next_check {
            return;
        }
        self.next_check = self.now.boot + WORKER_HEARTBEAT_INTERVAL;
        for worker in state.workers() {
            match worker.ready_session {
                Some(session) => self.suspend_if_overdue(&worker, session, out),
                None => self.declare_lost_if_overdue(&worker, out),
            }
        }
        self.close_silent(state, out);
    }

    fn suspend_if_overdue(
        &mut self,
        worker: &WorkerInfo,
        session: Session,
        out: &mut Vec<LeaderOutput>,
    ) {
        let known_worker = self.workers.get(&worker.id);
        // The state is about to change, so leave the decision to a later check.
        if known_worker.is_some_and(KnownWorker::has_pending_commands)
            || self.has_pending_hello(worker)
        {
            return;
        }

        match self.contact_deadline(worker.id, session) {
            Some(deadline) if self.now.boot < deadline => {
                self.next_check = self.next_check.min(deadline)
            }
            _ => {
                self.return_unsent(worker, out);
                self.propose(
                    Command::WorkerSuspended {
                        worker: worker.id,
                        session,
                    },
                    out,
                );
            }
        }
    }

    /// The time by which a worker that is ready under `session` must be heard from: with a
    /// heartbeat while it is connected, or with a new hello after its stream broke. None if the
    /// session is neither the current one nor the last that broke.
    fn contact_deadline(&self, worker: WorkerId, session: Session) -> Option<BootTime> {
        if let Some(stream) = self.current_stream(worker)
            && let Some(current) = self.sessions.get(&stream)
            && let Some(established) = current.established()
            && established.number == session
        {
            return Some(current.last_contact + WORKER_HEARTBEAT_TIMEOUT);
        }
        let disconnected = self.workers.get(&worker)?.disconnected?;
        (disconnected.session == session).then(|| disconnected.at + RECONNECT_GRACE)
    }

    /// Returns the leases granted after the stream broke, which the worker never received.
    fn return_unsent(&mut self, worker: &WorkerInfo, out: &mut Vec<LeaderOutput>) {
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
            self.propose(
                Command::Returned {
                    worker: worker.id,
                    incarnation,
                    returned,
                },
                out,
            );
        }
    }

    fn declare_lost_if_overdue(&mut self, worker: &WorkerInfo, out: &mut Vec<LeaderOutput>) {
        if worker.lost_at.is_none_or(|at| self.now.log < at) {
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
        self.propose(
            Command::WorkerLost {
                worker: worker.id,
                started,
                unsent,
            },
            out,
        );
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

    /// Closes the streams whose heartbeats have timed out. The stream of a ready worker stays open
    /// until that worker is suspended. A stream whose hello is not answered yet stays open too,
    /// because there the worker is waiting for the leader, and has a timeout of its own.
    fn close_silent(&mut self, state: &impl StateView, out: &mut Vec<LeaderOutput>) {
        let silent: Vec<StreamNo> = self
            .sessions
            .iter()
            .filter(|(_, session)| self.is_silent(session, state))
            .map(|(stream, _)| *stream)
            .collect();
        for stream in silent {
            self.close(stream, CloseReason::Silent, out);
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

    pub(super) fn close_streams_of(
        &mut self,
        worker: WorkerId,
        reason: CloseReason,
        out: &mut Vec<LeaderOutput>,
    ) {
        let streams = self
            .workers
            .get(&worker)
            .map(|known_worker| known_worker.streams.clone());
        for stream in streams.into_iter().flatten() {
            self.close(stream, reason, out);
        }
    }

    pub(super) fn close(
        &mut self,
        stream: StreamNo,
        reason: CloseReason,
        out: &mut Vec<LeaderOutput>,
    ) {
        if self.sessions.contains_key(&stream) {
            self.remove_stream(stream);
            out.push(LeaderOutput::CloseStream { stream, reason });
        }
    }

    /// Drops a closed stream; what is known of its worker stays.
    pub(super) fn remove_stream(&mut self, stream: StreamNo) {
        let Some(mut session) = self.sessions.remove(&stream) else {
            return;
        };
        for set in [
            &mut self.pending_hellos,
            &mut self.not_ready,
            &mut self.pending_heartbeats,
            &mut self.to_flush,
        ] {
            set.remove(&stream);
        }

        let Some((worker, _)) = session.worker() else {
            return;
        };
        let known_worker = self.workers.entry(worker).or_default();
        known_worker.streams.retain(|other| *other != stream);
        if let Some(established) = session.established()
            && !established.is_stale
        {
            known_worker.disconnected = Some(Disconnection {
                session: established.number,
                at: self.now.boot,
            });
            known_worker.running = session.take_running();
            self.next_check = self.now.boot;
        }
    }

    /// Panics if an invariant between two turns is broken.
    #[cfg(any(test, debug_assertions))]
    pub fn check(&self) {
        for (stream, session) in &self.sessions {
            let hello_received = matches!(session.phase, SessionPhase::HelloReceived(_));
            assert_eq!(
                hello_received,
                self.pending_hellos.contains(stream),
                "pending hello {stream}"
            );

            let awaits_reports = session
                .established()
                .is_some_and(|established| !established.is_stale && !established.is_ready_proposed);
            assert_eq!(
                awaits_reports,
                self.not_ready.contains(stream),
                "not_ready {stream}"
            );
            assert_eq!(
                !session.pending_heartbeats.is_empty(),
                self.pending_heartbeats.contains(stream),
                "heartbeats {stream}"
            );

            if let Some((worker, _)) = session.worker() {
                let known_worker = self.workers.get(&worker);
                assert!(
                    known_worker.is_some_and(|known_worker| known_worker.streams.contains(stream))
                );
            }
        }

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
        assert!(self.to_flush.is_empty() && self.workers_with_reports.is_empty());
    }
}
