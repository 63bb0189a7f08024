//! Worker liveness: acknowledges heartbeats, suspends workers or declares them lost, and closes
//! streams.
//!
//! Level-triggered: the readiness in the state is compared with the live streams after every entry
//! that may have changed it, whenever a stream ends, and every few seconds.

use dagmar_common::ids::{StreamNo, WorkerId};
use dagmar_common::lease::{Returned, ToWorker};
use dagmar_common::limits::{RECONNECT_GRACE, WORKER_HEARTBEAT_INTERVAL, WORKER_HEARTBEAT_TIMEOUT};

use super::facts::{Facts, WorkerFacts};
use super::known_worker::KnownWorker;
use super::session::{Phase, Session};
use super::{CloseReason, Leader, LeaderOutput};
use crate::command::Command;

impl Leader {
    /// Acknowledges a heartbeat once its quorum round is settled, only on the ready session, and
    /// only while no pending command ends that readiness. Of several heartbeats, the last is
    /// answered.
    pub(super) fn acknowledge(&mut self, state: &impl Facts) {
        let heartbeats: Vec<StreamNo> = self.heartbeats.iter().copied().collect();
        for stream in heartbeats {
            let Some(session) = self.sessions.get_mut(&stream) else { continue };
            let settled = session.beats.iter().rposition(|beat| self.rounds.is_settled(beat.1));
            let Some(index) = settled else { continue };
            let (number, _) = session.beats[index];
            session.beats.drain(..=index);
            if session.beats.is_empty() {
                self.heartbeats.remove(&stream);
            }
            let Some(answered) = session.answered() else { continue };
            let ready = state.worker(answered.worker).and_then(|worker| worker.ready);
            let known = self.workers.get(&answered.worker);
            let ends = known.is_none_or(|known| known.ending > 0);
            let is_ready = ready == Some(answered.number);
            if self.is_up && is_ready && !ends {
                session.enqueue_message(ToWorker::HeartbeatAcknowledged { number });
                self.to_flush.insert(stream);
            }
        }
    }

    pub(super) fn check_workers(&mut self, state: &impl Facts, out: &mut Vec<LeaderOutput>) {
        if !self.is_up || self.now.boot < self.next_check {
            return;
        }
        self.next_check = self.now.boot + WORKER_HEARTBEAT_INTERVAL;
        for worker in state.workers() {
            match worker.ready {
                Some(_) => self.check_ready(&worker, out),
                None => self.check_disconnected(&worker, out),
            }
        }
        self.close_silent(state, out);
    }

    fn check_ready(&mut self, worker: &WorkerFacts, out: &mut Vec<LeaderOutput>) {
        let Some(session) = worker.ready else { return };
        let known = self.workers.get(&worker.id);
        if known.is_some_and(KnownWorker::is_busy) || self.has_pending_hello(worker) {
            return;
        }
        let disconnected = known
            .and_then(|known| known.disconnected)
            .filter(|(disconnected, _)| *disconnected == session)
            .map(|(_, at)| at);
        let live = self.current_stream(worker.id).and_then(|stream| self.sessions.get(&stream));
        let live = live
            .filter(|live| live.answered().is_some_and(|answered| answered.number == session))
            .map(|live| live.last_heard + WORKER_HEARTBEAT_TIMEOUT);
        let until = live.or(disconnected.map(|at| at + RECONNECT_GRACE));
        match until {
            Some(until) if self.now.boot < until => self.next_check = self.next_check.min(until),
            _ => {
                self.return_unsent(worker, out);
                self.propose(Command::WorkerSuspended { worker: worker.id, session }, out);
            }
        }
    }

    /// Returns the leases granted after the stream broke, which the worker never received.
    fn return_unsent(&mut self, worker: &WorkerFacts, out: &mut Vec<LeaderOutput>) {
        let Some(known) = self.workers.get_mut(&worker.id) else { return };
        let unsent = std::mem::take(&mut known.unsent).into_iter();
        let returned: Vec<Returned> = unsent.map(|fence| Returned::new(fence, false)).collect();
        if !returned.is_empty() {
            let incarnation = worker.incarnation;
            self.propose(Command::Returned { worker: worker.id, incarnation, returned }, out);
        }
    }

    fn check_disconnected(&mut self, worker: &WorkerFacts, out: &mut Vec<LeaderOutput>) {
        let is_early = |at| self.now.log < at;
        if worker.lost_at.is_none_or(is_early) {
            return;
        }
        // A worker with a live stream is about to be ready again, and keeps its leases.
        let is_connected =
            self.has_pending_hello(worker) || self.current_stream(worker.id).is_some();
        let known = self.workers.entry(worker.id).or_default();
        if is_connected || known.is_busy() {
            return;
        }
        let started = known.begun.fences().collect();
        let unsent = known.unsent.iter().copied().collect();
        self.propose(Command::WorkerLost { worker: worker.id, started, unsent }, out);
    }

    /// Whether a hello of this worker waits for its answer.
    fn has_pending_hello(&self, worker: &WorkerFacts) -> bool {
        let has_hello = |stream: &StreamNo| {
            let session = self.sessions.get(stream).filter(|one| one.answered().is_none());
            session.and_then(Session::worker) == Some((worker.id, worker.incarnation))
        };
        self.workers.get(&worker.id).is_some_and(|known| known.streams.iter().any(has_hello))
    }

    /// Closes silent streams, except ready sessions, which are suspended first, and those whose
    /// hello waits for an answer: that worker gives up by itself.
    fn close_silent(&mut self, state: &impl Facts, out: &mut Vec<LeaderOutput>) {
        let late =
            |session: &Session| self.now.boot >= session.last_heard + WORKER_HEARTBEAT_TIMEOUT;
        let is_ready = |worker: WorkerId, number| {
            state.worker(worker).is_some_and(|facts| facts.ready == Some(number))
        };
        let is_silent = |session: &Session| match &session.phase {
            Phase::Open => late(session),
            Phase::HelloReceived(_) => false,
            Phase::Answered(answered) => {
                late(session) && !is_ready(answered.worker, answered.number)
            }
        };
        let silent: Vec<StreamNo> = self
            .sessions
            .iter()
            .filter(|(_, session)| is_silent(session))
            .map(|(stream, _)| *stream)
            .collect();
        silent.into_iter().for_each(|stream| self.close(stream, CloseReason::Silent, out));
    }

    pub(super) fn close_all_of(&mut self, worker: WorkerId, out: &mut Vec<LeaderOutput>) {
        let streams = self.workers.get(&worker).map(|known| known.streams.clone());
        for stream in streams.into_iter().flatten() {
            self.close(stream, CloseReason::NotProposed, out);
        }
    }

    pub(super) fn close(
        &mut self,
        stream: StreamNo,
        why: CloseReason,
        out: &mut Vec<LeaderOutput>,
    ) {
        if self.sessions.contains_key(&stream) {
            self.forget(stream);
            out.push(LeaderOutput::CloseStream { stream, why });
        }
    }

    /// Drops a closed stream; what is known of its worker stays.
    pub(super) fn forget(&mut self, stream: StreamNo) {
        let Some(mut session) = self.sessions.remove(&stream) else { return };
        for set in [&mut self.hellos, &mut self.not_ready, &mut self.heartbeats, &mut self.to_flush]
        {
            set.remove(&stream);
        }
        let Some((worker, _)) = session.worker() else { return };
        let known = self.workers.entry(worker).or_default();
        known.streams.retain(|other| *other != stream);
        if let Some(number) = session.answered().filter(|one| !one.is_stale).map(|one| one.number) {
            known.disconnected = Some((number, self.now.boot));
            known.begun = session.take_running();
            self.next_check = self.now.boot;
        }
    }

    /// Panics if an invariant between two turns is broken.
    pub fn check(&self) {
        for (stream, session) in &self.sessions {
            let hello_received = matches!(session.phase, Phase::HelloReceived(_));
            assert_eq!(hello_received, self.hellos.contains(stream), "greeted {stream}");
            let reports =
                session.answered().is_some_and(|one| !one.is_stale && !one.is_ready_proposed);
            assert_eq!(reports, self.not_ready.contains(stream), "not_ready {stream}");
            assert_eq!(
                !session.beats.is_empty(),
                self.heartbeats.contains(stream),
                "beats {stream}"
            );
            if let Some((worker, _)) = session.worker() {
                let known = self.workers.get(&worker);
                assert!(known.is_some_and(|known| known.streams.contains(stream)));
            }
        }
        for known in self.workers.values() {
            assert!(known.ending <= known.proposed);
            assert!(known.outcomes.is_empty() && known.returned.is_empty());
            assert!(known.streams.iter().all(|stream| self.sessions.contains_key(stream)));
        }
        assert!(self.to_flush.is_empty() && self.with_reports.is_empty());
    }
}
