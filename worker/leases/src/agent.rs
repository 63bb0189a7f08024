//! The agent: the worker's side of the lease protocol, as a function from inputs to outputs.
//!
//! The leader grants a lease for each trial, named by its fence. The agent queues the trial, has
//! the daemon run it, and keeps the outcome until the leader answers. It does not retransmit after
//! a timeout: after any fault it reconnects, and its hello lists every fence that it holds. The
//! numbered lease rules are in `docs/reference/leases.md`.

mod barriers;
mod hello;
mod outbox;
mod resident_release;
mod step_requests;

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Function;
use dagmar_types::ids::{Fence, Session, StreamNo};
use dagmar_types::lease::{
    FromWorker, HeldFence, HelloResponse, LeaseVerdict, Outcome, ResidentFunction, Sequenced,
    StartTrial, StartedTrial, ToWorker, TrialStatus,
};
use dagmar_types::limits::{
    EXCLUSIVE_LEASE_TIME, EXCLUSIVE_REMAINING_MIN, OUTCOME_BATCH_DELAY, OUTCOME_BYTES_MAX,
};
use dagmar_types::time::{BootTime, Now, WallTime};
pub use hello::WorkerIdentity;
use outbox::Outbox;
use resident_release::Residents;
use step_requests::UnansweredMessages;

use crate::admission::Admission;
use crate::fence_table::{FenceTable, Lease, LeasePhase, RecoveredLease, RecoveredState, TrialKey};
use crate::io::{AgentInput, AgentOutput, DisconnectReason, StopCause};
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

/// A trial that has just left the executor.
struct ReleasedProcess {
    /// Why the agent was stopping it, if it was.
    stopping: Option<StopCause>,
}

/// One worker's side of the lease protocol, from its first hello to its last outcome.
#[derive(Debug)]
pub struct Agent {
    identity: WorkerIdentity,
    now: Now,
    stream: Option<Stream>,
    fences: FenceTable,
    admission: Admission,
    is_shutting_down: bool,
    /// Why this worker takes no leases, and since when.
    unhealthy: Option<(String, BootTime)>,
    outbox: Outbox,
    residents: Residents,
    /// Has an entry for each running process that adds work to its run.
    unanswered: SortedMap<Fence, UnansweredMessages>,
    exclusive_deadline: ExclusiveDeadline,
    /// The time since which outcomes wait in the outbox.
    outcomes_wait_since: Option<BootTime>,
    /// The leader knows a newer incarnation of this worker; this one starts nothing new.
    is_stale: bool,
    /// Whether `AgentOutput::Rejoin` has been emitted.
    is_rejoining: bool,
    /// Shared by every outcome that has no last lines.
    no_lines: Arc<str>,
}

impl Agent {
    pub fn new(identity: WorkerIdentity) -> Self {
        let admission = Admission::new(identity.cpu_millis);
        Agent {
            identity,
            now: Now::default(),
            stream: None,
            fences: FenceTable::default(),
            admission,
            is_shutting_down: false,
            unhealthy: None,
            outbox: Outbox::default(),
            residents: Residents::default(),
            unanswered: SortedMap::new(),
            exclusive_deadline: ExclusiveDeadline::NotGranted,
            outcomes_wait_since: None,
            is_stale: false,
            is_rejoining: false,
            no_lines: Arc::from(""),
        }
    }

    /// Restores the fences that an earlier daemon of this worker recorded. Call it before the
    /// first stream is connected, so that the first hello lists them.
    pub fn restore(&mut self, records: impl IntoIterator<Item = RecoveredLease>) {
        for record in records {
            let phase = match record.state {
                RecoveredState::Running { stopping } => LeasePhase::Running {
                    started_at: None,
                    stopping,
                },
                RecoveredState::Finished(outcome) => finished(outcome),
                RecoveredState::Gone { started } => LeasePhase::Gone { started },
            };

            let trial = TrialKey::new(record.run, record.path);
            let mut lease = Lease::new(Some(trial), record.cpu_millis, phase);
            lease.tenant = record.tenant.clone();
            lease.may_be_exclusive = true;
            lease.is_recorded = true;
            if record.sequential_process.is_some() {
                lease.process = record.sequential_process;
                lease.cpu_millis = 0;
            }
            let is_running = lease.is_running();
            if !self.fences.insert(record.fence, lease) || !is_running {
                continue;
            }
            match record.sequential_process {
                Some(id) => self
                    .admission
                    .adopt_process(id, record.tenant, record.cpu_millis),
                None => self.admission.charge(record.tenant, record.cpu_millis),
            }
        }
    }

    /// Processes all inputs since the last turn. Drains `inputs` and appends to `out`.
    pub fn turn(&mut self, now: Now, inputs: &mut Vec<AgentInput>, out: &mut Vec<AgentOutput>) {
        self.now = now;
        for input in inputs.drain(..) {
            self.handle(input, out);
        }
        self.stop_unanswerable(out);
        self.abandon_barriers_if_stale(out);
        self.dispatch_queued(out);
        self.check_residents(out);
        self.send_outbox(out);
        // Take a new id only after everything held under the old one has been reported.
        if self.is_stale && self.fences.is_empty() && !self.is_rejoining {
            self.is_rejoining = true;
            out.push(AgentOutput::Rejoin);
        }
    }

    /// The time of the next turn if no input comes before it; None without a stream.
    pub fn next_wakeup(&self) -> Option<BootTime> {
        let flush_at = self
            .outcomes_wait_since
            .map(|since| since + OUTCOME_BATCH_DELAY);
        let stream = self.stream.as_ref().map(Stream::next_wakeup);
        let check_at = if self.has_session() {
            self.residents.next_check()
        } else {
            None
        };
        flush_at.into_iter().chain(stream).chain(check_at).min()
    }

    /// Every fence that the leader has not acknowledged, as a hello lists them.
    pub fn fences(&self) -> Vec<HeldFence> {
        self.fences
            .iter()
            .map(|(fence, lease)| HeldFence {
                fence,
                state: lease.phase.as_held(),
            })
            .collect()
    }

    /// Whether every outcome was answered and no trial waits or runs.
    pub fn is_idle(&self) -> bool {
        self.fences.is_empty()
    }

    /// Whether a trial may have to be stopped if this worker stays without a leader.
    pub fn has_exclusive_trials(&self) -> bool {
        self.fences
            .iter()
            .any(|(_, lease)| lease.may_be_exclusive && !lease.phase.has_ended())
    }

    /// Whether the leader has answered the last hello.
    pub fn has_session(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::is_established)
    }

    fn handle(&mut self, input: AgentInput, out: &mut Vec<AgentOutput>) {
        match input {
            AgentInput::Connected {
                stream,
                local_session,
            } => self.on_connected(stream, local_session, out),
            AgentInput::Disconnected { stream } => {
                if self.is_current(stream) {
                    self.stream = None;
                }
            }
            AgentInput::Received { stream, message } => {
                if self.is_current(stream) {
                    self.on_received(message, out);
                }
            }
            AgentInput::UndecodableStart(outcome) => self.on_undecodable_start(outcome),
            AgentInput::ProcessStarted { fence, at } => self.on_process_started(fence, at),
            AgentInput::AtBarrier(notice) => self.on_barrier_reached(notice),
            AgentInput::Requests(requests) => self.on_step_requests(requests, out),
            AgentInput::QueryProgress(query) => self.on_progress_query(query, out),
            AgentInput::CpusFreed { fence } => self.on_cpus_freed(fence),
            AgentInput::ProcessEnded(outcome) => self.on_process_ended(outcome),
            AgentInput::ProcessNotStarted { fence } => {
                self.end_without_outcome(fence, LeasePhase::Gone { started: false })
            }
            AgentInput::StagingFailed { fence, reason } => {
                self.end_without_outcome(fence, LeasePhase::NotStaged(reason.into()));
            }
            AgentInput::HealthChecked { unhealthy_reason } => {
                self.on_health_checked(unhealthy_reason, out)
            }
            AgentInput::GpusCounted(count) => self.on_gpus_counted(count, out),
            AgentInput::ProcessStopped { fence } => {
                self.end_without_outcome(fence, LeasePhase::Gone { started: true })
            }
            AgentInput::ShutDown => self.shut_down(out),
            AgentInput::Drain => self.drain(out),
            AgentInput::StopAll(reason) => self.stop_all(reason, out),
        }
    }

    /// Passes queued trials to the executor, for as long as it has room.
    fn dispatch_queued(&mut self, out: &mut Vec<AgentOutput>) {
        let now = self.now.boot;
        let deadline = self.exclusive_deadline;
        let is_eligible =
            |start: &StartTrial| !start.task.guarantees.exclusive || deadline.allows_start(now);
        while let Some(start) = self.admission.next(is_eligible) {
            if let Some(lease) = self.fences.get_mut(start.fence) {
                lease.phase = LeasePhase::DISPATCHED;
                lease.is_recorded = true;
            }
            out.push(AgentOutput::Run(start));
        }
    }

    fn is_current(&self, stream: StreamNo) -> bool {
        self.stream
            .as_ref()
            .is_some_and(|current| current.number == stream)
    }

    /// Opens a stream and sends the hello on it. Nothing more is read from an older stream.
    fn on_connected(
        &mut self,
        number: StreamNo,
        local_session: Option<Session>,
        out: &mut Vec<AgentOutput>,
    ) {
        self.disconnect(DisconnectReason::Replaced, out);
        if local_session.is_some() {
            self.exclusive_deadline = ExclusiveDeadline::Unlimited;
        }
        let mut stream = Stream::open(number, local_session, self.now.boot);
        // The leader starts its checksum from the running trials in the hello, so do the same.
        for (fence, lease) in self.fences.iter_mut() {
            lease.start_reported = lease.is_running();
            if lease.start_reported {
                stream.toggle_started(fence);
            }
        }

        if local_session.is_none() {
            let hello = self.hello();
            stream.send(FromWorker::Hello(Box::new(hello)), out);
        }
        self.stream = Some(stream);
        // A local session gets no hello response, which would otherwise trigger the reports.
        if local_session.is_some() {
            self.rebuild_outbox();
            self.resend_unanswered(out);
        }
    }

    fn disconnect(&mut self, reason: DisconnectReason, out: &mut Vec<AgentOutput>) {
        if let Some(stream) = self.stream.take() {
            out.push(AgentOutput::Close {
                stream: stream.number,
                reason,
            });
        }
    }

    fn on_received(&mut self, message: Sequenced<ToWorker>, out: &mut Vec<AgentOutput>) {
        let now = self.now.boot;
        let Some(stream) = &mut self.stream else {
            return;
        };
        if !stream.check_sequence(&message) {
            self.disconnect(DisconnectReason::OutOfOrder, out);
            return;
        }

        match message.message {
            ToWorker::HelloResponse(response) => self.on_hello_response(response, out),
            ToWorker::HeartbeatAck { number } => {
                let sent = stream.on_heartbeat_ack(number, now);
                if let Some(sent) = sent {
                    self.extend_exclusive_deadline(sent, out);
                }
            }
            ToWorker::Start(starts) => {
                self.outbox.outcomes.reserve(starts.len());
                for start in starts {
                    self.start(start, out);
                }
            }
            ToWorker::Recorded(fences) | ToWorker::Rejected(fences) => {
                self.on_acknowledged(fences, out)
            }
            ToWorker::Cancel(fences) => {
                for fence in fences {
                    self.cancel(fence, out);
                }
            }
            ToWorker::Kill(fences) => {
                for fence in fences {
                    self.kill(fence, out);
                }
            }
            ToWorker::Recall(fences) => self.recall(fences, out),
            ToWorker::PassBarrier(notice) => self.on_barrier_opened(notice, out),
            ToWorker::Progress(answer) => self.on_progress(*answer, out),
            ToWorker::Stale => self.become_stale(),
            ToWorker::Release(function) => self.on_release(function, out),
        }
    }

    /// Extends the exclusive deadline after a heartbeat sent at `sent_at` was acknowledged.
    /// Acknowledgements of earlier heartbeats change nothing.
    fn extend_exclusive_deadline(&mut self, sent_at: BootTime, out: &mut Vec<AgentOutput>) {
        // Count from the sending, so that a delayed answer cannot extend the deadline beyond what
        // the leader assumes.
        let until = sent_at + EXCLUSIVE_LEASE_TIME;
        let is_later = match self.exclusive_deadline {
            ExclusiveDeadline::NotGranted => true,
            ExclusiveDeadline::Until(previous) => previous < until,
            ExclusiveDeadline::Unlimited => false,
        };
        if is_later {
            self.exclusive_deadline = ExclusiveDeadline::Until(until);
            out.push(AgentOutput::ExclusiveDeadline(until));
        }
    }

    /// Carries out the leader's verdicts, then reports every fence that is finished or gone.
    fn on_hello_response(&mut self, response: HelloResponse, out: &mut Vec<AgentOutput>) {
        if let Some(stream) = &mut self.stream {
            stream.establish(response.session, self.now.boot);
        }
        for (fence, verdict) in response.verdicts {
            match verdict {
                LeaseVerdict::Keep | LeaseVerdict::Report => {}
                LeaseVerdict::Kill => self.kill(fence, out),
                LeaseVerdict::Cancel => self.cancel(fence, out),
            }
        }
        self.rebuild_outbox();
        self.resend_unanswered(out);
    }

    /// Reports on a new stream when each running process started, and every fence that has ended.
    fn rebuild_outbox(&mut self) {
        // Carrying out a verdict may have reported a fence already, which must not be sent twice.
        self.outbox = Outbox::default();
        self.repeat_barriers();
        let mut ended = Vec::new();
        for (fence, lease) in self.fences.iter() {
            match lease.phase {
                // The hello has no start times, and may even have listed this trial as queued.
                LeasePhase::Running {
                    started_at: Some(at),
                    ..
                } => {
                    self.outbox.started.push(StartedTrial {
                        fence,
                        started_at: at,
                    });
                }
                LeasePhase::Queued | LeasePhase::Running { .. } => {}
                _ => ended.push(fence),
            }
        }

        for fence in ended {
            self.report(fence);
        }
    }

    fn start(&mut self, start: StartTrial, out: &mut Vec<AgentOutput>) {
        let fence = start.fence;
        if self.fences.get(fence).is_some() {
            // A repeated start is answered with the state of the first one (lease rule L10).
            self.report(fence);
            return;
        }

        if self.is_stale || self.is_shutting_down || self.unhealthy.is_some() {
            self.end_without_process(fence, LeasePhase::Gone { started: false });
            return;
        }

        let namespace = &start.name.namespace;
        if !self.identity.namespaces.contains(namespace) {
            let reason = format!("this worker does not serve the namespace `{namespace}`");
            self.end_without_process(fence, LeasePhase::NotStaged(reason.into()));
            return;
        }

        if start.task.function == Function::Noop {
            self.end_without_process(fence, LeasePhase::NoOp(self.now.wall));
            return;
        }

        // A process is named after its first lease, so any other one was prefetched.
        if start.sequential_process().is_some_and(|id| id != fence) {
            out.push(AgentOutput::PrefetchInputs(start.clone()));
        }
        self.queue_if_newest(start);
    }

    fn on_undecodable_start(&mut self, outcome: Outcome) {
        let fence = outcome.fence;
        if self.fences.get(fence).is_some() {
            self.report(fence);
        } else {
            self.end_without_process(fence, LeasePhase::Finished(Box::new(outcome)));
        }
    }

    /// Adds and reports a fence that ends at once, and so needs neither a trial key nor CPUs.
    fn end_without_process(&mut self, fence: Fence, phase: LeasePhase) {
        self.fences.insert(fence, Lease::new(None, 0, phase));
        self.report(fence);
    }

    fn queue_if_newest(&mut self, start: StartTrial) {
        let fence = start.fence;
        // The CPUs of a shared process belong to none of its leases.
        let cpu_millis = if start.process.is_some() {
            0
        } else {
            start.task.resources.cpu_millis
        };
        let trial = TrialKey::of(&start);
        let others: Vec<Fence> = self.fences.fences_of(&trial).collect();
        let is_older = others.last().is_some_and(|newest| *newest > fence);
        if is_older {
            // This worker has seen a newer lease of the trial, so this one must not start.
            let lease = Lease::new(Some(trial), cpu_millis, LeasePhase::Gone { started: false });
            self.fences.insert(fence, lease);
            self.report(fence);
            return;
        }

        // This lease supersedes the earlier ones of the trial. If one of those still has a process,
        // the new lease is parked until that is gone.
        for older in others {
            self.return_queued(older);
        }
        let has_process = self.fences.running_fence(&trial).is_some();
        let mut lease = Lease::new(Some(trial.clone()), cpu_millis, LeasePhase::Queued);
        lease.tenant = start.tenant();
        lease.process = start.process;
        lease.is_rank = start.rank.is_some();
        lease.may_be_exclusive = start.task.guarantees.exclusive;
        lease.residents = ResidentFunction::of(&start);
        for function in &lease.residents {
            self.residents.touch(function.clone(), self.now.boot);
        }

        self.fences.insert(fence, lease);
        if has_process {
            self.admission.park(trial, start);
        } else {
            self.admission.enqueue(start);
        }
    }

    /// Forgets fences that the leader answered. A trial that still runs or waits is kept.
    fn on_acknowledged(&mut self, fences: Vec<Fence>, out: &mut Vec<AgentOutput>) {
        let mut recorded_on_disk = Vec::new();
        for fence in fences {
            let has_ended = self
                .fences
                .get(fence)
                .is_some_and(|lease| lease.phase.has_ended());
            if has_ended && let Some(lease) = self.fences.remove(fence) {
                for function in lease.residents {
                    self.residents.touch(function, self.now.boot);
                }
                if lease.is_recorded {
                    recorded_on_disk.push(fence);
                }
            }
        }
        if !recorded_on_disk.is_empty() {
            out.push(AgentOutput::Forget(recorded_on_disk));
        }
    }

    fn cancel(&mut self, fence: Fence, out: &mut Vec<AgentOutput>) {
        match self.fences.get(fence).map(|lease| &lease.phase) {
            Some(LeasePhase::Running { .. }) => self.stop(fence, StopCause::Cancelled, out),
            Some(LeasePhase::Queued) => self.return_queued(fence),
            Some(_) => {}
            None => {
                // The start never arrived, and the leader will not send it after a cancel.
                self.end_without_process(fence, LeasePhase::Gone { started: false });
            }
        }
    }

    fn kill(&mut self, fence: Fence, out: &mut Vec<AgentOutput>) {
        match self.fences.get(fence).map(|lease| &lease.phase) {
            Some(LeasePhase::Running { .. }) => self.stop(fence, StopCause::NotLeased, out),
            Some(LeasePhase::Queued) => {
                self.admission.remove(fence);
                self.fences.remove(fence);
            }
            // Outcomes and returned fences are kept until the leader has answered them.
            Some(_) | None => {}
        }
    }

    /// Asks for a stop once for each reason. A lost lease outweighs a cancelled run.
    fn stop(&mut self, fence: Fence, reason: StopCause, out: &mut Vec<AgentOutput>) {
        // After a timeout the process has got TERM already, and a first cancel lets it clean up.
        let is_spared = reason == StopCause::Cancelled && self.is_cleaning_up(fence);
        let Some(lease) = self.fences.get_mut(fence) else {
            return;
        };
        let LeasePhase::Running { stopping, .. } = &mut lease.phase else {
            return;
        };
        // The peers of an evicted rank fail, so a cancellation follows. It must not hide the eviction.
        if lease.is_evicted_rank && reason == StopCause::Cancelled {
            return;
        }
        if stopping.is_none_or(|current| current < reason) {
            *stopping = Some(reason);
            lease.is_evicted_rank |= lease.is_rank && matches!(reason, StopCause::Evicted { .. });
            if !is_spared {
                out.push(AgentOutput::Stop { fence, reason });
            }
        }
    }

    /// Returns trials that have not started. For dispatched ones, only the supervisor can tell.
    fn recall(&mut self, fences: Vec<Fence>, out: &mut Vec<AgentOutput>) {
        let mut dispatched = Vec::new();
        for fence in fences {
            match self.fences.get(fence).map(|lease| &lease.phase) {
                Some(LeasePhase::Queued) => self.return_queued(fence),
                Some(LeasePhase::Running {
                    started_at: None, ..
                }) => dispatched.push(fence),
                _ => {}
            }
        }

        if !dispatched.is_empty() {
            out.push(AgentOutput::Recall(dispatched));
        }
    }

    fn return_queued(&mut self, fence: Fence) {
        let Some(lease) = self.fences.get_mut(fence) else {
            return;
        };
        if matches!(lease.phase, LeasePhase::Queued) {
            lease.phase = LeasePhase::Gone { started: false };
            self.admission.remove(fence);
            self.report(fence);
        }
    }

    /// Drops the queue without a report: the newer incarnation's hello has ended those leases.
    fn become_stale(&mut self) {
        self.is_stale = true;
        for fence in self.fences.queued() {
            self.admission.remove(fence);
            self.fences.remove(fence);
        }
    }

    fn on_process_started(&mut self, fence: Fence, at: WallTime) {
        let Some(lease) = self.fences.get_mut(fence) else {
            return;
        };
        if let LeasePhase::Running { started_at, .. } = &mut lease.phase {
            *started_at = Some(at);
            self.outbox.started.push(StartedTrial {
                fence,
                started_at: at,
            });
        }
    }

    fn on_cpus_freed(&mut self, fence: Fence) {
        if let Some(lease) = self.fences.get_mut(fence)
            && lease.is_running()
        {
            self.admission.free_cpus(lease);
            // The end of the trial must not free them a second time.
            lease.cpu_millis = 0;
            lease.resumed_millis = 0;
        }
    }

    fn on_process_ended(&mut self, mut outcome: Outcome) {
        let fence = outcome.fence;
        let Some(ReleasedProcess { stopping }) = self.release_process(fence) else {
            return;
        };
        if self.fences.get(fence).is_some_and(|lease| lease.is_rank)
            && let Some(cause) = stopping
            && let Some(phase) = barriers::stopped_rank_phase(cause, &outcome)
        {
            return self.transition(fence, phase);
        }
        match stopping {
            // The process was killed for losing its lease, so its exit says nothing about the step.
            Some(StopCause::NotLeased) => {
                self.transition(fence, LeasePhase::Gone { started: true });
                return;
            }
            // A cancelled process may exit with 0 on TERM although its work is half done.
            Some(StopCause::Cancelled) => outcome.status = TrialStatus::Cancelled,
            Some(StopCause::Evicted { .. }) | None => {}
        }

        self.transition(fence, finished(outcome));
    }

    fn end_without_outcome(&mut self, fence: Fence, phase: LeasePhase) {
        if self.release_process(fence).is_some() {
            self.transition(fence, phase);
        }
    }

    /// Frees the CPUs of a trial that left the executor; None if the executor did not have it.
    fn release_process(&mut self, fence: Fence) -> Option<ReleasedProcess> {
        let lease = self.fences.get(fence)?;
        let LeasePhase::Running { stopping, .. } = lease.phase else {
            return None;
        };
        self.admission.release(lease);
        self.unanswered.remove(&fence);
        Some(ReleasedProcess { stopping })
    }

    fn transition(&mut self, fence: Fence, phase: LeasePhase) {
        if let Some(lease) = self.fences.get_mut(fence) {
            lease.phase = phase;
            self.report(fence);
        }
    }

    /// Returns all trials that have not started, and any that arrive from now on.
    fn shut_down(&mut self, out: &mut Vec<AgentOutput>) {
        self.is_shutting_down = true;
        let held = self.fences.iter().map(|(fence, _)| fence).collect();
        self.recall(held, out);
    }

    fn stop_all(&mut self, reason: StopCause, out: &mut Vec<AgentOutput>) {
        // Recall the waiting trials first. Otherwise one could start on the CPUs of a stopped trial
        // and be stopped in turn, which fails a step that is not idempotent.
        self.shut_down(out);
        for HeldFence { fence, .. } in self.fences() {
            self.stop(fence, reason, out);
        }
    }

    /// Offers no CPUs from the next hello on, so that the leader grants nothing more. Running
    /// trials continue.
    fn drain(&mut self, out: &mut Vec<AgentOutput>) {
        self.identity.cpu_millis = 0;
        self.disconnect(DisconnectReason::Draining, out);
    }

    fn is_draining(&self) -> bool {
        self.identity.cpu_millis == 0
    }

    /// Asserts the invariants that hold between any two turns.
    pub fn check(&self) {
        self.fences.check();
        let queued = self.fences.queued();
        let leases = self.fences.iter().map(|(_, lease)| lease);
        let running: Vec<&Lease> = leases.filter(|lease| lease.is_running()).collect();
        self.admission.check(&queued, &running);
        if let Some(stream) = &self.stream {
            let reported = self.fences.iter().filter(|(_, lease)| lease.start_reported);
            stream.check(reported.fold(0, |sum, (fence, _)| sum ^ fence.hash()));
        }

        assert!(
            !self.is_stale || queued.is_empty(),
            "a stale worker has a queue"
        );

        // A draining worker offers no CPUs, but keeps them for the trials that it holds.
        if !self.is_draining() {
            assert_eq!(self.admission.capacity_millis(), self.identity.cpu_millis);
        }
    }
}

impl ExclusiveDeadline {
    /// Whether a process that starts now has enough time left to work and to be stopped.
    fn allows_start(self, now: BootTime) -> bool {
        match self {
            ExclusiveDeadline::NotGranted => false,
            ExclusiveDeadline::Until(until) => now + EXCLUSIVE_REMAINING_MIN <= until,
            ExclusiveDeadline::Unlimited => true,
        }
    }
}

fn finished(outcome: Outcome) -> LeasePhase {
    LeasePhase::Finished(Box::new(enforce_size_limit(outcome)))
}

fn enforce_size_limit(outcome: Outcome) -> Outcome {
    if outcome.bytes() <= OUTCOME_BYTES_MAX {
        return outcome;
    }
    let bytes = outcome.bytes();
    let reason = format!("the outputs of this step are {bytes} bytes, but the limit is 64 KiB");
    outcome.with_invalid_outputs(&reason)
}
