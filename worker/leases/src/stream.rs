//! The worker's end of one lease stream: message numbers, heartbeats, and the silence timeout.
//!
//! Each heartbeat carries the message counts and a checksum of the running trials, by which the
//! leader detects that the two ends disagree. The remedy is always a new stream and a new hello.

use std::collections::VecDeque;

use dagmar_types::ids::{Fence, Session, StreamNo};
use dagmar_types::lease::{FromWorker, Heartbeat, Sequenced, ToWorker};
use dagmar_types::limits::{LEADER_SILENCE_TIMEOUT, WORKER_HEARTBEAT_INTERVAL};
use dagmar_types::time::BootTime;

use crate::io::AgentOutput;

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) number: StreamNo,
    /// None until the hello is answered; until then only the hello is sent.
    session: Option<Session>,
    received: u64,
    sent: u64,
    /// The time of the last acknowledgement from the leader.
    last_contact: BootTime,
    next_heartbeat: BootTime,
    /// The XOR of the hashes of all fences that were reported as started and not as ended.
    started_checksum: u64,
    /// Unacknowledged heartbeats, oldest first: message number and time of sending.
    heartbeats: VecDeque<(u64, BootTime)>,
}

impl Stream {
    pub fn open(number: StreamNo, local_session: Option<Session>, now: BootTime) -> Self {
        let next_heartbeat = now + WORKER_HEARTBEAT_INTERVAL;
        Stream {
            number,
            session: local_session,
            received: 0,
            sent: 0,
            last_contact: now,
            next_heartbeat,
            started_checksum: 0,
            heartbeats: VecDeque::new(),
        }
    }

    pub fn is_established(&self) -> bool {
        self.session.is_some()
    }

    /// Records the session. A heartbeat is due at once, because the answer may have come late and
    /// the leader counts the silence since its own start.
    pub fn establish(&mut self, session: Session, now: BootTime) {
        self.session = Some(session);
        self.last_contact = now;
        self.next_heartbeat = now;
    }

    /// Returns when the acknowledged heartbeat was sent; None for a number that was never sent.
    pub fn on_heartbeat_ack(&mut self, number: u64, now: BootTime) -> Option<BootTime> {
        self.last_contact = now;
        while let Some((oldest, sent_at)) = self.heartbeats.front().copied()
            && oldest <= number
        {
            self.heartbeats.pop_front();
            if oldest == number {
                return Some(sent_at);
            }
        }
        None
    }

    /// Checks the number of a message. Returns false if a message was lost or is out of place;
    /// the stream must then be closed.
    pub fn check_sequence(&mut self, message: &Sequenced<ToWorker>) -> bool {
        let is_next = message.sequence == self.received + 1;
        let is_hello_response = matches!(message.message, ToWorker::HelloResponse(_));
        self.received = message.sequence;
        // The first message must be the hello response, and no later one may be.
        let expects_hello_response = !self.is_established();
        is_next && is_hello_response == expects_hello_response
    }

    pub fn send(&mut self, message: FromWorker, out: &mut Vec<AgentOutput>) {
        // The hello is message 0.
        if !matches!(message, FromWorker::Hello(_)) {
            self.sent += 1;
        }
        let message = Sequenced {
            sequence: self.sent,
            message,
        };
        out.push(AgentOutput::Send {
            stream: self.number,
            message,
        });
    }

    /// Adds a fence to the checksum of started trials, or removes it.
    pub fn toggle_started(&mut self, fence: Fence) {
        self.started_checksum ^= fence.hash();
    }

    pub fn has_timed_out(&self, now: BootTime) -> bool {
        now >= self.last_contact + LEADER_SILENCE_TIMEOUT
    }

    pub fn send_heartbeat_if_due(&mut self, now: BootTime, out: &mut Vec<AgentOutput>) {
        if self.is_established() && now >= self.next_heartbeat {
            self.next_heartbeat = now + WORKER_HEARTBEAT_INTERVAL;
            let received = self.received;
            let sent = self.sent;
            let started_checksum = self.started_checksum;
            self.send(
                FromWorker::Heartbeat(Heartbeat {
                    received,
                    sent,
                    started_checksum,
                }),
                out,
            );
            self.heartbeats.push_back((self.sent, now));
        }
    }

    pub fn next_wakeup(&self) -> BootTime {
        let timeout_at = self.last_contact + LEADER_SILENCE_TIMEOUT;
        if self.is_established() {
            timeout_at.min(self.next_heartbeat)
        } else {
            timeout_at
        }
    }

    pub fn check(&self, started_checksum: u64) {
        assert_eq!(
            self.started_checksum, started_checksum,
            "the checksum of started fences"
        );
    }
}
