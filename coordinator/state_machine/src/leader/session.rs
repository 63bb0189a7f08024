//! The leader's end of one stream: message numbers, started trials and messages to send.
//!
//! Both ends number their messages, and keep a checksum of the started trials: the XOR of the
//! hashes of their fences (lease numbers). Heartbeats carry both. On any mismatch the stream is
//! closed, and the worker's next hello resynchronises the two ends.

use dagmar_interpreter::query;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, Incarnation, Session, StreamNo, WorkerId};
use dagmar_types::lease::{
    FromWorker, Heartbeat, Hello, ProgressQuery, Sequenced, StartTrial, ToWorker,
};
use dagmar_types::time::{BootTime, WallTime};

use super::LeaderOutput;

#[derive(Debug, Default)]
pub(crate) struct WorkerSession {
    pub(crate) phase: SessionPhase,
    pub(crate) last_contact: BootTime,
    /// The unanswered queries of the running steps that add work to their runs.
    pub(crate) progress_queries: SortedMap<Fence, ProgressQuery>,
    /// The number of the last message received. The hello has the number 0.
    received: u64,
    /// The number of the last message sent. The first has the number 1.
    sent: u64,
    running: query::RunningTrials,
    /// Trials whose end is reported and not in the log yet: still shown as running.
    unacknowledged: query::RunningTrials,
    started_checksum: u64,
    outbox: Vec<ToWorker>,
}

/// A heartbeat that is acknowledged once its quorum round is complete.
#[derive(Debug)]
pub(crate) struct PendingHeartbeat {
    pub(crate) stream: StreamNo,
    pub(crate) number: u64,
    pub(crate) round: u64,
}

/// A stream whose hello is looked at once this quorum round is complete. It sorts by the round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuedHello {
    pub(crate) round: u64,
    pub(crate) stream: StreamNo,
}

/// The phases of a stream: `Open → HelloReceived → Established`, never back.
#[derive(Debug, Default)]
pub(crate) enum SessionPhase {
    #[default]
    Open,
    HelloReceived(Box<PendingHello>),
    Established(Established),
}

/// A hello that waits for its quorum round and for every pending command about its worker.
#[derive(Debug)]
pub(crate) struct PendingHello {
    pub(crate) hello: Hello,
    pub(crate) round: u64,
    /// `Command::Hello` was proposed once; if the state still differs, it was refused.
    pub(crate) is_proposed: bool,
    /// Messages that followed the hello; they are processed once it is answered.
    pub(crate) backlog: Vec<Sequenced<FromWorker>>,
    pub(crate) backlog_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Established {
    pub(crate) number: Session,
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
    /// The stream belongs to an older incarnation: it may report, and gets no work.
    pub(crate) is_stale: bool,
    /// Fences whose outcome or return must be applied before the worker is ready.
    pub(crate) awaited_reports: SortedSet<Fence>,
    /// Expired leases whose trials the worker still runs. `WorkerReady` asks to give them back to
    /// the worker, except for those whose end it has reported by then.
    pub(crate) reacquire: SortedSet<Fence>,
    pub(crate) is_ready_proposed: bool,
}

impl Established {
    /// Whether `WorkerReady` has yet to be proposed for this session.
    pub fn awaits_readiness(&self) -> bool {
        !self.is_stale && !self.is_ready_proposed
    }
}

impl WorkerSession {
    pub fn open(now: BootTime) -> Self {
        WorkerSession {
            last_contact: now,
            ..WorkerSession::default()
        }
    }

    pub fn worker(&self) -> Option<(WorkerId, Incarnation)> {
        match &self.phase {
            SessionPhase::Open => None,
            SessionPhase::HelloReceived(pending) => {
                Some((pending.hello.worker, pending.hello.incarnation))
            }
            SessionPhase::Established(established) => {
                Some((established.worker, established.incarnation))
            }
        }
    }

    pub fn established(&self) -> Option<&Established> {
        match &self.phase {
            SessionPhase::Established(established) => Some(established),
            _ => None,
        }
    }

    pub fn established_mut(&mut self) -> Option<&mut Established> {
        match &mut self.phase {
            SessionPhase::Established(established) => Some(established),
            _ => None,
        }
    }

    /// The hello of this session as the leader queues it; None unless it waits for its answer.
    pub fn queued_hello(&self, stream: StreamNo) -> Option<QueuedHello> {
        let SessionPhase::HelloReceived(pending) = &self.phase else {
            return None;
        };
        let round = pending.round;
        Some(QueuedHello { round, stream })
    }

    /// The worker, if work may be sent over this stream.
    pub fn current_worker(&self) -> Option<WorkerId> {
        let established = self.established()?;
        (!established.is_stale).then_some(established.worker)
    }

    /// Counts a message; false if it is out of sequence.
    pub fn check_sequence(&mut self, message: &Sequenced<FromWorker>) -> bool {
        let is_hello = matches!(message.message, FromWorker::Hello(_));
        let is_open = matches!(self.phase, SessionPhase::Open);
        let expected = if is_hello { 0 } else { self.received + 1 };
        self.received = message.sequence;
        // The first message must be a hello, and no later one may be.
        is_hello == is_open && message.sequence == expected
    }

    pub fn mark_started(&mut self, fence: Fence, started_at: Option<WallTime>) {
        if self.running.insert(fence, started_at) {
            self.started_checksum ^= fence.hash();
        }
    }

    /// The trials to show as running. Reported ones are included until their end is in the
    /// log; otherwise the step would briefly appear to be waiting.
    pub fn reported_starts(&self) -> [&query::RunningTrials; 2] {
        [&self.running, &self.unacknowledged]
    }

    /// The number of trials that the worker has reported as started, and whose end is not recorded.
    pub fn started_count(&self) -> usize {
        self.running.len() + self.unacknowledged.len()
    }

    pub fn mark_reported(&mut self, fence: Fence) {
        self.progress_queries.remove(&fence);
        if let SessionPhase::Established(established) = &mut self.phase {
            established.reacquire.remove(&fence);
        }
        if self.running.is_empty() {
            return;
        }
        let started_at = self.running.started_at(fence);
        if self.running.remove(fence) {
            self.started_checksum ^= fence.hash();
            self.unacknowledged.insert(fence, started_at);
        }
    }

    /// Takes the trials that started and were not reported: `WorkerLost` names them.
    pub fn take_running(&mut self) -> query::RunningTrials {
        std::mem::take(&mut self.running)
    }

    /// Whether both ends agree on messages and started trials. `heartbeat.sent` does not count the
    /// heartbeat itself, which `self.received` does. The worker may have received fewer messages
    /// than were sent to it, because some can still be on their way.
    pub fn is_in_sync(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.sent + 1 == self.received
            && heartbeat.received <= self.sent
            && heartbeat.started_checksum == self.started_checksum
    }

    pub fn enqueue_message(&mut self, message: ToWorker) {
        self.outbox.push(message);
    }

    pub fn send_start(&mut self, start: StartTrial) {
        match self.outbox.last_mut() {
            Some(ToWorker::Start(starts)) => starts.push(start),
            _ => self.outbox.push(ToWorker::Start(vec![start])),
        }
    }

    /// Answers a report that the log has recorded or permanently refused.
    pub fn acknowledge_report(&mut self, kind: fn(Vec<Fence>) -> ToWorker, fence: Fence) {
        self.unacknowledged.remove(fence);
        self.send_fence(kind, fence);
    }

    /// Queues a message about a fence; `kind` is a variant such as `ToWorker::Cancel`. If the last
    /// queued message is of that kind, the fence is added to it. Adding it to an earlier one would
    /// change the order.
    pub fn send_fence(&mut self, kind: fn(Vec<Fence>) -> ToWorker, fence: Fence) {
        let mut message = kind(Vec::new());
        if let Some(last) = self.outbox.last_mut()
            && std::mem::discriminant(last) == std::mem::discriminant(&message)
            && let Some(fences) = fences_in(last)
        {
            fences.push(fence);
        } else if let Some(fences) = fences_in(&mut message) {
            fences.push(fence);
            self.outbox.push(message);
        }
    }

    pub fn flush(&mut self, stream: StreamNo, out: &mut Vec<LeaderOutput>) {
        for message in self.outbox.drain(..) {
            self.sent += 1;
            let message = Sequenced {
                sequence: self.sent,
                message,
            };
            out.push(LeaderOutput::Send { stream, message });
        }
    }
}

fn fences_in(message: &mut ToWorker) -> Option<&mut Vec<Fence>> {
    match message {
        ToWorker::Recorded(fences)
        | ToWorker::Rejected(fences)
        | ToWorker::Cancel(fences)
        | ToWorker::Kill(fences)
        | ToWorker::Recall(fences) => Some(fences),
        _ => None,
    }
}
