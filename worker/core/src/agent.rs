//! The agent: the worker's side of the lease protocol, as a function from inputs to outputs.

mod hello;
mod outbox;

use std::sync::Arc;

use dagmar_common::graph::Function;
use dagmar_common::ids::{Fence, Session, StreamNo};
use dagmar_common::lease::{
    Begun, Ending, ExitReason, FromWorker, HeldFence, HelloAnswer, Outcome, Sequenced, Start,
    ToWorker, Verdict,
};
use dagmar_common::limits::{
    EXCLUSIVE_LEASE_TIME, EXCLUSIVE_LEFT_MIN, OUTCOME_BATCH_DELAY, OUTCOME_BYTES_MAX,
};
use dagmar_common::time::{BootTime, Now, WallTime};

use crate::admission::Admission;
pub use hello::Identity;
use outbox::Outbox;

use crate::fence_table::{FenceTable, Lease, Phase, RecoveredLease, RecoveredState, TrialKey};
use crate::io::{AgentInput, AgentOutput, Leaving, Stop};
use crate::stream::Stream;

/// The time until which exclusive processes may live on this worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExclusiveDeadline {
    /// No heartbeat was acknowledged yet: no exclusive process may start.
    NotGranted,
    Until(BootTime),
    /// The worker lives in the process of its only coordinator, and they die together.
    Unlimited,
}

/// One worker's side of the lease protocol, from its first hello to its last outcome.
#[derive(Debug)]
pub struct Agent {
    identity: Identity,
    now: Now,
    stream: Option<Stream>,
    held: FenceTable,
    admission: Admission,
    is_leaving: bool,
    /// Why this worker takes no leases, and since when.
    unhealthy: Option<(String, BootTime)>,
    outbox: Outbox,
    exclusive_deadline: ExclusiveDeadline,
    /// The time since which outcomes wait in the outbox.
    outcomes_wait_since: Option<BootTime>,
    /// The leader knows a newer incarnation of this worker; this one starts nothing new.
    stale: bool,
    rejoins: bool,
    /// Shared by every outcome that has no last lines.
    no_lines: Arc<str>,
}

impl Agent {
    pub fn new(identity: Identity) -> Self {
        let admission = Admission::new(identity.cpu_millis);
        Agent {
            identity,
            now: Now::default(),
            stream: None,
            held: FenceTable::default(),
            admission,
            is_leaving: false,
            unhealthy: None,
            outbox: Outbox::default(),
            exclusive_deadline: ExclusiveDeadline::NotGranted,
            outcomes_wait_since: None,
            stale: false,
            rejoins: false,
            no_lines: Arc::from(""),
        }
    }

    /// Restores the fences that an earlier daemon of this worker recorded. Call it before the
    /// first stream is connected, so that the first hello lists them.
    pub fn remember(&mut self, records: impl IntoIterator<Item = RecoveredLease>) {
        for record in records {
            let phase = match record.state {
                RecoveredState::Running { stopping } => Phase::Running { began: None, stopping },
                RecoveredState::Finished(outcome) => Phase::Finished(Box::new(bounded(outcome))),
                RecoveredState::Gone { started } => Phase::Gone { started },
            };
            let trial = TrialKey::new(record.run, record.path);
            let mut lease = Lease::new(Some(trial), record.cpu_millis, phase);
            lease.recorded = true;
            let runs = lease.is_running();
            if self.held.insert(record.fence, lease) && runs {
                self.admission.take(record.cpu_millis);
            }
        }
    }

    /// Processes all inputs since the last turn. Drains `inputs` and appends to `out`.
    pub fn turn(&mut self, now: Now, inputs: &mut Vec<AgentInput>, out: &mut Vec<AgentOutput>) {
        self.now = now;
        for input in inputs.drain(..) {
            self.take(input, out);
        }
        let deadline = self.exclusive_deadline;
        let may = |start: &Start| !start.task.care.exclusive || deadline.allows_start(now.boot);
        while let Some(start) = self.admission.next(may) {
            if let Some(lease) = self.held.get_mut(start.fence) {
                lease.phase = Phase::DISPATCHED;
                lease.recorded = true;
            }
            out.push(AgentOutput::Run(start));
        }
        self.send_outbox(out);
        if self.stale && self.held.is_empty() && !self.rejoins {
            self.rejoins = true;
            out.push(AgentOutput::Rejoin);
        }
    }

    /// The time of the next turn if no input comes before it; None without a stream.
    pub fn wakes_at(&self) -> Option<BootTime> {
        let held = self.outcomes_wait_since.map(|since| since + OUTCOME_BATCH_DELAY);
        let stream = self.stream.as_ref().map(Stream::wakes_at);
        held.into_iter().chain(stream).min()
    }

    /// Every fence that the leader has not acknowledged, as a hello lists them.
    pub fn held(&self) -> Vec<HeldFence> {
        let held =
            |(fence, lease): (Fence, &Lease)| HeldFence { fence, state: lease.phase.as_held() };
        self.held.iter().map(held).collect()
    }

    /// Whether every outcome was answered and no trial waits or runs.
    pub fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    fn take(&mut self, input: AgentInput, out: &mut Vec<AgentOutput>) {
        match input {
            AgentInput::Connected { stream, born_ready } => self.connected(stream, born_ready, out),
            AgentInput::Disconnected { stream } => {
                if self.is_current(stream) {
                    self.stream = None;
                }
            }
            AgentInput::Received { stream, message } => {
                if self.is_current(stream) {
                    self.received(message, out);
                }
            }
            AgentInput::ProcessStarted { fence, at } => self.process_started(fence, at),
            AgentInput::ProcessEnded(outcome) => self.process_ended(outcome),
            AgentInput::ProcessNotStarted { fence } => self.process_gone(fence, false),
            AgentInput::StagingFailed { fence, reason } => {
                if self.leaves_executor(fence).is_some() {
                    self.transition(fence, Phase::NotStaged(reason.into()));
                }
            }
            AgentInput::HealthChecked { fault } => self.health_checked(fault, out),
            AgentInput::ProcessStopped { fence } => self.process_gone(fence, true),
            AgentInput::Leaving => self.return_all(out),
            AgentInput::Retiring => self.retire(out),
        }
    }

    fn is_current(&self, stream: StreamNo) -> bool {
        self.stream.as_ref().is_some_and(|current| current.number == stream)
    }

    /// Opens a stream and sends the hello on it. Nothing more is read from an older stream.
    fn connected(&mut self, number: StreamNo, born: Option<Session>, out: &mut Vec<AgentOutput>) {
        self.leave(Leaving::Replaced, out);
        if born.is_some() {
            self.exclusive_deadline = ExclusiveDeadline::Unlimited;
        }
        let mut stream = Stream::open(number, born, self.now.boot);
        for (fence, lease) in self.held.iter_mut() {
            lease.start_reported = lease.is_running();
            if lease.start_reported {
                stream.toggle_begun(fence);
            }
        }
        if born.is_none() {
            let hello = self.hello();
            stream.send(FromWorker::Hello(Box::new(hello)), out);
        }
        self.stream = Some(stream);
        if born.is_some() {
            self.report_ended();
        }
    }

    fn leave(&mut self, why: Leaving, out: &mut Vec<AgentOutput>) {
        if let Some(stream) = self.stream.take() {
            out.push(AgentOutput::Close { stream: stream.number, why });
        }
    }

    fn received(&mut self, message: Sequenced<ToWorker>, out: &mut Vec<AgentOutput>) {
        let now = self.now.boot;
        let Some(stream) = &mut self.stream else { return };
        if !stream.receives(&message) {
            self.leave(Leaving::OutOfOrder, out);
            return;
        }
        match message.message {
            ToWorker::HelloAnswer(answer) => self.hello_answered(answer, out),
            ToWorker::HeartbeatAcknowledged { number } => {
                let sent = stream.acknowledged(number, now);
                sent.into_iter().for_each(|sent| self.extend(sent, out));
            }
            ToWorker::Start(starts) => {
                self.outbox.outcomes.reserve(starts.len());
                starts.into_iter().for_each(|start| self.start(start));
            }
            ToWorker::Recorded(fences) | ToWorker::Refused(fences) => self.answered(fences, out),
            ToWorker::Cancel(fences) => {
                fences.into_iter().for_each(|fence| self.cancel(fence, out));
            }
            ToWorker::Kill(fences) => fences.into_iter().for_each(|fence| self.kill(fence, out)),
            ToWorker::Recall(fences) => self.recall(fences, out),
            ToWorker::Stale => self.become_stale(),
        }
    }

    /// Extends the exclusive deadline after a heartbeat sent at `sent` was acknowledged.
    /// Acknowledgements of earlier heartbeats change nothing.
    fn extend(&mut self, sent: BootTime, out: &mut Vec<AgentOutput>) {
        let until = sent + EXCLUSIVE_LEASE_TIME;
        let is_later = match self.exclusive_deadline {
            ExclusiveDeadline::NotGranted => true,
            ExclusiveDeadline::Until(before) => before < until,
            ExclusiveDeadline::Unlimited => false,
        };
        if is_later {
            self.exclusive_deadline = ExclusiveDeadline::Until(until);
            out.push(AgentOutput::Deadline(until));
        }
    }

    /// Carries out the leader's verdicts, then reports every fence that is finished or gone.
    fn hello_answered(&mut self, answer: HelloAnswer, out: &mut Vec<AgentOutput>) {
        if let Some(stream) = &mut self.stream {
            stream.answered(answer.session, self.now.boot);
        }
        for (fence, verdict) in answer.verdicts {
            match verdict {
                Verdict::Keep | Verdict::Report => {}
                Verdict::Kill => self.kill(fence, out),
                Verdict::Cancel => self.cancel(fence, out),
            }
        }
        self.report_ended();
    }

    /// Reports every fence that is finished or gone on a new stream.
    fn report_ended(&mut self) {
        // Rebuilt from scratch, since a verdict of a hello may have put a fence into it already.
        self.outbox = Outbox::default();
        let mut over = Vec::new();
        for (fence, lease) in self.held.iter() {
            match lease.phase {
                // The hello has no times, and the trial may have been queued by then.
                Phase::Running { began: Some(at), .. } => {
                    self.outbox.begun.push(Begun { fence, at });
                }
                Phase::Queued | Phase::Running { .. } => {}
                _ => over.push(fence),
            }
        }
        over.into_iter().for_each(|fence| self.report(fence));
    }

    fn start(&mut self, start: Start) {
        let (fence, cpu_millis) = (start.fence, start.task.resources.cpu_millis);
        if self.held.get(fence).is_some() {
            // A repeated start is answered with the state of the first one (lease rule L10).
            self.report(fence);
            return;
        }
        if self.stale || self.is_leaving || self.unhealthy.is_some() {
            self.held.insert(fence, Lease::new(None, 0, Phase::Gone { started: false }));
            self.report(fence);
            return;
        }
        if start.task.function == Function::Noop {
            self.held.insert(fence, Lease::new(None, 0, Phase::NoOp(self.now.wall)));
            self.report(fence);
            return;
        }
        let trial = TrialKey::of(&start.name);
        let others: Vec<Fence> = self.held.fences_of(&trial).collect();
        let is_older = others.last().is_some_and(|newest| *newest > fence);
        if is_older {
            // This worker has seen a newer lease of the trial, so this one must not start.
            let lease = Lease::new(Some(trial), cpu_millis, Phase::Gone { started: false });
            self.held.insert(fence, lease);
            self.report(fence);
            return;
        }
        for older in others {
            self.return_queued(older);
        }
        let has_process = self.held.running_of(&trial).is_some();
        self.held.insert(fence, Lease::new(Some(trial.clone()), cpu_millis, Phase::Queued));
        if has_process {
            self.admission.park(trial, start);
        } else {
            self.admission.wait(start);
        }
    }

    /// Forgets fences that the leader answered. A trial that still runs or waits is kept.
    fn answered(&mut self, mut fences: Vec<Fence>, out: &mut Vec<AgentOutput>) {
        fences.retain(|fence| {
            let over = self.held.get(*fence).is_some_and(|lease| lease.phase.is_over());
            over && self.held.remove(*fence).is_some_and(|lease| lease.recorded)
        });
        if !fences.is_empty() {
            out.push(AgentOutput::Forget(fences));
        }
    }

    fn cancel(&mut self, fence: Fence, out: &mut Vec<AgentOutput>) {
        match self.held.get(fence).map(|lease| &lease.phase) {
            Some(Phase::Running { .. }) => self.stop(fence, Stop::Cancelled, out),
            Some(Phase::Queued) => self.return_queued(fence),
            Some(_) => {}
            None => {
                // The start never arrived, and the leader will not send it after a cancel.
                self.held.insert(fence, Lease::new(None, 0, Phase::Gone { started: false }));
                self.report(fence);
            }
        }
    }

    fn kill(&mut self, fence: Fence, out: &mut Vec<AgentOutput>) {
        match self.held.get(fence).map(|lease| &lease.phase) {
            Some(Phase::Running { .. }) => self.stop(fence, Stop::NotLeased, out),
            Some(Phase::Queued) => {
                self.admission.drop(fence);
                self.held.remove(fence);
            }
            // Outcomes and returned fences are kept until the leader has answered them.
            Some(_) | None => {}
        }
    }

    /// Asks for a stop once for each reason. A lost lease outweighs a cancelled run.
    fn stop(&mut self, fence: Fence, why: Stop, out: &mut Vec<AgentOutput>) {
        let Some(lease) = self.held.get_mut(fence) else { return };
        let Phase::Running { stopping, .. } = &mut lease.phase else { return };
        if stopping.is_none_or(|already| already < why) {
            *stopping = Some(why);
            out.push(AgentOutput::Stop { fence, why });
        }
    }

    /// Returns trials that have not started. For dispatched ones, only the supervisor can tell.
    fn recall(&mut self, fences: Vec<Fence>, out: &mut Vec<AgentOutput>) {
        let mut dispatched = Vec::new();
        for fence in fences {
            match self.held.get(fence).map(|lease| &lease.phase) {
                Some(Phase::Queued) => self.return_queued(fence),
                Some(Phase::Running { began: None, .. }) => dispatched.push(fence),
                _ => {}
            }
        }
        if !dispatched.is_empty() {
            out.push(AgentOutput::TakeBack(dispatched));
        }
    }

    fn return_queued(&mut self, fence: Fence) {
        let Some(lease) = self.held.get_mut(fence) else { return };
        if matches!(lease.phase, Phase::Queued) {
            lease.phase = Phase::Gone { started: false };
            self.admission.drop(fence);
            self.report(fence);
        }
    }

    /// Drops the queue without a report: the newer incarnation's hello has ended those leases.
    fn become_stale(&mut self) {
        self.stale = true;
        let queued = |lease: &Lease| matches!(lease.phase, Phase::Queued);
        let queued: Vec<Fence> =
            self.held.iter().filter(|(_, lease)| queued(lease)).map(|(fence, _)| fence).collect();
        for fence in queued {
            self.admission.drop(fence);
            self.held.remove(fence);
        }
    }

    fn process_started(&mut self, fence: Fence, at: WallTime) {
        let Some(lease) = self.held.get_mut(fence) else { return };
        if let Phase::Running { began, .. } = &mut lease.phase {
            *began = Some(at);
            self.outbox.begun.push(Begun { fence, at });
        }
    }

    fn process_ended(&mut self, mut outcome: Outcome) {
        let fence = outcome.fence;
        let Some(stopping) = self.leaves_executor(fence) else { return };
        match stopping {
            Some(Stop::NotLeased) => {
                self.transition(fence, Phase::Gone { started: true });
                return;
            }
            // Even if it exits 0 on TERM, since its work may be half done.
            Some(Stop::Cancelled) => outcome.ending = Ending::Cancelled,
            None => {}
        }
        self.transition(fence, Phase::Finished(Box::new(bounded(outcome))));
    }

    fn process_gone(&mut self, fence: Fence, started: bool) {
        if self.leaves_executor(fence).is_some() {
            self.transition(fence, Phase::Gone { started });
        }
    }

    /// Frees the CPUs of a trial that left the executor, and returns why it was being stopped.
    /// None if the executor did not have this fence.
    fn leaves_executor(&mut self, fence: Fence) -> Option<Option<Stop>> {
        let lease = self.held.get(fence)?;
        let Phase::Running { stopping, .. } = lease.phase else { return None };
        self.admission.release(lease.cpu_millis, lease.trial.as_ref());
        Some(stopping)
    }

    fn transition(&mut self, fence: Fence, phase: Phase) {
        if let Some(lease) = self.held.get_mut(fence) {
            lease.phase = phase;
            self.report(fence);
        }
    }

    /// Asserts the invariants that hold between any two turns.
    pub fn check(&self) {
        self.held.check();
        let queued = self.held.iter().filter(|(_, lease)| matches!(lease.phase, Phase::Queued));
        let queued: Vec<Fence> = queued.map(|(fence, _)| fence).collect();
        let running = self.held.iter().filter(|(_, lease)| lease.is_running());
        self.admission.check(&queued, running.map(|(_, lease)| lease.cpu_millis));
        if let Some(stream) = &self.stream {
            let reported = self.held.iter().filter(|(_, lease)| lease.start_reported);
            stream.check(reported.fold(0, |sum, (fence, _)| sum ^ fence.hash()));
        }
        assert!(!self.stale || queued.is_empty(), "a stale worker has a queue");
        assert_eq!(self.admission.capacity_millis(), self.identity.cpu_millis);
    }
}

impl ExclusiveDeadline {
    /// Whether a process that starts now has enough time left to work and to be stopped.
    fn allows_start(self, now: BootTime) -> bool {
        match self {
            ExclusiveDeadline::NotGranted => false,
            ExclusiveDeadline::Until(until) => now + EXCLUSIVE_LEFT_MIN <= until,
            ExclusiveDeadline::Unlimited => true,
        }
    }
}

/// Replaces outputs over the limit by an error. A success becomes a failure, since later steps
/// would miss the outputs.
fn bounded(outcome: Outcome) -> Outcome {
    if outcome.bytes() <= OUTCOME_BYTES_MAX {
        return outcome;
    }
    let bytes: usize = outcome.outputs.iter().map(|output| output.value.spelled().len()).sum();
    let why = format!("outputs of {bytes} bytes; all that a step writes may have 64 KiB");
    let ending = match outcome.ending {
        Ending::Succeeded => Ending::Failed(ExitReason::BadOutput),
        other => other,
    };
    Outcome { ending, outputs: Vec::new(), last_lines: why.into(), ..outcome }
}

impl Agent {
    /// Returns all trials that have not started, and any that arrive from now on.
    fn return_all(&mut self, out: &mut Vec<AgentOutput>) {
        self.is_leaving = true;
        let held = self.held.iter().map(|(fence, _)| fence).collect();
        self.recall(held, out);
    }

    /// Offers no CPUs from the next hello on, so that the leader grants nothing more. Running
    /// trials continue.
    fn retire(&mut self, out: &mut Vec<AgentOutput>) {
        self.identity.cpu_millis = 0;
        self.leave(Leaving::Retires, out);
    }
}
