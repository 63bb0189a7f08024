//! The leader's end of one stream: message numbers, started trials and messages to send.

use std::collections::BTreeSet;

use dagmar_common::ids::{Fence, Incarnation, Session as SessionNo, StreamNo, WorkerId};
use dagmar_common::lease::{FromWorker, Heartbeat, Hello, Sequenced, Start, ToWorker};
use dagmar_common::time::{BootTime, WallTime};

use super::LeaderOutput;
use crate::ask;

#[derive(Debug)]
pub(crate) struct Session {
    pub phase: Phase,
    pub last_heard: BootTime,
    received: u64,
    sent: u64,
    begun: ask::RunningTrials,
    /// Trials whose end is reported and not in the log yet: still shown as running.
    unanswered: ask::RunningTrials,
    begun_sum: u64,
    /// Numbers of unacknowledged heartbeats, each with the quorum round that it waits for.
    pub beats: Vec<(u64, u64)>,
    outbox: Vec<ToWorker>,
}

/// The phases of a stream: `Open → HelloReceived → Answered`, never back.
#[derive(Debug)]
pub(crate) enum Phase {
    Open,
    HelloReceived(Box<PendingHello>),
    Answered(Answered),
}

/// A hello that waits for its quorum round and for every pending command about its worker.
#[derive(Debug)]
pub(crate) struct PendingHello {
    pub hello: Hello,
    pub round: u64,
    /// `Command::Hello` was proposed once; if the state still differs, it was refused.
    pub is_proposed: bool,
    /// Messages that followed the hello; they are processed once it is answered.
    pub behind: Vec<Sequenced<FromWorker>>,
}

#[derive(Debug)]
pub(crate) struct Answered {
    pub number: SessionNo,
    pub worker: WorkerId,
    pub incarnation: Incarnation,
    /// The stream belongs to an older incarnation: it may report, and gets no work.
    pub is_stale: bool,
    /// Fences whose outcome or return must be applied before the worker is ready.
    pub expected: BTreeSet<Fence>,
    /// Leases that were taken from the worker while it still runs them: it gets them back with its
    /// readiness, unless it reports their end first.
    pub regains: BTreeSet<Fence>,
    pub is_ready_proposed: bool,
}

impl Session {
    pub fn open(now: BootTime) -> Self {
        Session {
            phase: Phase::Open,
            last_heard: now,
            received: 0,
            sent: 0,
            begun: ask::RunningTrials::default(),
            unanswered: ask::RunningTrials::default(),
            begun_sum: 0,
            beats: Vec::new(),
            outbox: Vec::new(),
        }
    }

    pub fn worker(&self) -> Option<(WorkerId, Incarnation)> {
        match &self.phase {
            Phase::Open => None,
            Phase::HelloReceived(pending) => {
                Some((pending.hello.worker, pending.hello.incarnation))
            }
            Phase::Answered(answered) => Some((answered.worker, answered.incarnation)),
        }
    }

    pub fn answered(&self) -> Option<&Answered> {
        match &self.phase {
            Phase::Answered(answered) => Some(answered),
            _ => None,
        }
    }

    pub fn answered_mut(&mut self) -> Option<&mut Answered> {
        match &mut self.phase {
            Phase::Answered(answered) => Some(answered),
            _ => None,
        }
    }

    /// Whether work may be sent over this stream.
    pub fn is_current(&self) -> bool {
        self.answered().is_some_and(|answered| !answered.is_stale)
    }

    /// Counts a message; false if it is out of sequence.
    pub fn receives(&mut self, message: &Sequenced<FromWorker>) -> bool {
        let is_hello = matches!(message.message, FromWorker::Hello(_));
        let is_open = matches!(self.phase, Phase::Open);
        let number = if is_hello { 0 } else { self.received + 1 };
        self.received = message.number;
        is_hello == is_open && message.number == number
    }

    pub fn has_begun(&mut self, fence: Fence, at: Option<WallTime>) {
        if self.begun.insert(fence, at) {
            self.begun_sum ^= fence.hash();
        }
    }

    /// Adds the trials to show as running. Reported ones are included until their end is in the
    /// log; otherwise the step would briefly appear to be waiting.
    pub fn add_running(&self, begun: &mut ask::RunningTrials) {
        begun.extend(&self.begun);
        begun.extend(&self.unanswered);
    }

    pub fn reported(&mut self, fence: Fence) {
        if let Phase::Answered(answered) = &mut self.phase {
            answered.regains.remove(&fence);
        }
        if self.begun.is_empty() {
            return;
        }
        let at = self.begun.at(fence);
        if self.begun.remove(fence) {
            self.begun_sum ^= fence.hash();
            self.unanswered.insert(fence, at);
        }
    }

    /// Takes the trials that started and were not reported: `WorkerLost` names them.
    pub fn take_running(&mut self) -> ask::RunningTrials {
        std::mem::take(&mut self.begun)
    }

    /// Whether both ends agree on messages and started trials. The heartbeat is itself a numbered
    /// message, so `sent` must match exactly, while `received` may lag behind what was sent.
    pub fn agrees(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.sent + 1 == self.received
            && heartbeat.received <= self.sent
            && heartbeat.begun_sum == self.begun_sum
    }

    pub fn enqueue_message(&mut self, message: ToWorker) {
        self.outbox.push(message);
    }

    pub fn send_start(&mut self, start: Start) {
        match self.outbox.last_mut() {
            Some(ToWorker::Start(starts)) => starts.push(start),
            _ => self.outbox.push(ToWorker::Start(vec![start])),
        }
    }

    /// Answers a report that the log has recorded or permanently refused.
    pub fn answers(&mut self, kind: fn(Vec<Fence>) -> ToWorker, fence: Fence) {
        self.unanswered.remove(fence);
        self.send_fence(kind, fence);
    }

    /// Queues a fence, joined to the last message if that is of the same kind: order is kept.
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
            let message = Sequenced { number: self.sent, message };
            out.push(LeaderOutput::Send { stream, message });
        }
    }
}

fn fences_in(message: &mut ToWorker) -> Option<&mut Vec<Fence>> {
    match message {
        ToWorker::Recorded(fences)
        | ToWorker::Refused(fences)
        | ToWorker::Cancel(fences)
        | ToWorker::Kill(fences)
        | ToWorker::Recall(fences) => Some(fences),
        _ => None,
    }
}
