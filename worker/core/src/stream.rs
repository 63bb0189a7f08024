//! The worker's end of one lease stream: message numbers, heartbeats, and the silence timeout.

use std::collections::VecDeque;

use dagmar_common::ids::{Fence, Session, StreamNo};
use dagmar_common::lease::{FromWorker, Heartbeat, Sequenced, ToWorker};
use dagmar_common::limits::{LEADER_SILENCE_TIMEOUT, WORKER_HEARTBEAT_INTERVAL};
use dagmar_common::time::BootTime;

use crate::io::AgentOutput;

#[derive(Debug)]
pub(crate) struct Stream {
    pub number: StreamNo,
    /// None until the hello is answered; until then only the hello is sent.
    session: Option<Session>,
    received: u64,
    sent: u64,
    /// The time of the last acknowledgement from the leader.
    last_heard: BootTime,
    next_heartbeat: BootTime,
    /// The XOR of the hashes of all fences that were reported as started and not as ended.
    begun_sum: u64,
    /// Unacknowledged heartbeats: number and time of sending.
    heartbeats: VecDeque<(u64, BootTime)>,
}

impl Stream {
    pub fn open(number: StreamNo, born_ready: Option<Session>, now: BootTime) -> Self {
        let (session, next_heartbeat) = (born_ready, now + WORKER_HEARTBEAT_INTERVAL);
        Stream {
            number,
            session,
            received: 0,
            sent: 0,
            last_heard: now,
            next_heartbeat,
            begun_sum: 0,
            heartbeats: VecDeque::new(),
        }
    }

    pub fn is_answered(&self) -> bool {
        self.session.is_some()
    }

    /// Records the session. A heartbeat is due at once, because the answer may have come late and
    /// the leader counts the silence since its own start.
    pub fn answered(&mut self, session: Session, now: BootTime) {
        self.session = Some(session);
        self.last_heard = now;
        self.next_heartbeat = now;
    }

    /// Returns when the acknowledged heartbeat was sent; None for a number that was never sent.
    pub fn acknowledged(&mut self, number: u64, now: BootTime) -> Option<BootTime> {
        self.last_heard = now;
        while let Some((sent, at)) = self.heartbeats.front().copied()
            && sent <= number
        {
            self.heartbeats.pop_front();
            if sent == number {
                return Some(at);
            }
        }
        None
    }

    /// Checks the number of a message. Returns false if a message was lost or is out of place;
    /// the stream must then be closed.
    pub fn receives(&mut self, message: &Sequenced<ToWorker>) -> bool {
        let next = message.number == self.received + 1;
        let answer = matches!(message.message, ToWorker::HelloAnswer(_));
        self.received = message.number;
        next && answer != self.is_answered()
    }

    pub fn send(&mut self, message: FromWorker, out: &mut Vec<AgentOutput>) {
        if !matches!(message, FromWorker::Hello(_)) {
            self.sent += 1;
        }
        let message = Sequenced { number: self.sent, message };
        out.push(AgentOutput::Send { stream: self.number, message });
    }

    /// Adds a fence to the sum of started trials, or removes it.
    pub fn toggle_begun(&mut self, fence: Fence) {
        self.begun_sum ^= fence.hash();
    }

    pub fn is_silent(&self, now: BootTime) -> bool {
        now >= self.last_heard + LEADER_SILENCE_TIMEOUT
    }

    pub fn send_heartbeat_if_due(&mut self, now: BootTime, out: &mut Vec<AgentOutput>) {
        if self.is_answered() && now >= self.next_heartbeat {
            self.next_heartbeat = now + WORKER_HEARTBEAT_INTERVAL;
            let (received, sent, begun_sum) = (self.received, self.sent, self.begun_sum);
            self.send(FromWorker::Heartbeat(Heartbeat { received, sent, begun_sum }), out);
            self.heartbeats.push_back((self.sent, now));
        }
    }

    pub fn wakes_at(&self) -> BootTime {
        let silent = self.last_heard + LEADER_SILENCE_TIMEOUT;
        if self.is_answered() { silent.min(self.next_heartbeat) } else { silent }
    }

    pub fn check(&self, begun_sum: u64) {
        assert_eq!(self.begun_sum, begun_sum, "the sum of fences told as begun");
    }
}
