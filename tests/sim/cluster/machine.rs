//! The machine of one replica: its clock, disk and streams, and in a local run a worker.

use dagmar_leases::{AgentInput, AgentOutput, DisconnectReason};
use dagmar_raft::member::{SnapshotPolicy, StreamEvent};
use dagmar_types::ids::{LogIndex, Session, StreamNo};
use dagmar_types::lease::{Sequenced, ToWorker};
use dagmar_types::time::{BootTime, Span};

use super::clock::Clock;
use super::crash_points::CrashPlan;
use super::environment::SimEnvironment;
use crate::disk::Disk;
use crate::worker::Worker;

/// A process halts if a sync takes this long.
pub const HUNG_SYNC_TIME: Span = Span::from_secs(40);

pub struct ReplicaMachine {
    pub index: usize,
    /// True if there is no other replica.
    pub is_single_replica: bool,
    pub clock: Clock,
    pub disk: Disk,
    pub crash_plan: CrashPlan,
    pub snapshot_policy: SnapshotPolicy,
    pub election_timeout: Span,
    /// CPU time for one entry.
    pub apply_time: Span,
    pub paused_until: BootTime,
    /// The last entry that any process of this replica has applied.
    pub max_applied: LogIndex,
    /// A worker in the process of its only coordinator; both die together.
    pub local_worker: Option<Worker>,
    pub stream_events: Vec<(StreamNo, StreamEvent)>,
}

impl ReplicaMachine {
    /// A process may halt only for a disk that hangs, not for a slow one.
    pub fn on_hung_disk(&self, env: &mut SimEnvironment) {
        assert!(
            self.disk.sync_time >= HUNG_SYNC_TIME,
            "a process halts, and its disk does not hang"
        );
        env.counters.halts += 1;
    }

    /// Closes this machine's end of every stream. The other ends notice after `detection_delay`.
    pub fn close_all_streams(&mut self, detection_delay: Span, env: &mut SimEnvironment) {
        for number in env.streams.numbers() {
            if env
                .stream(number)
                .is_some_and(|stream| stream.node == self.index)
            {
                env.close_leader_end(number, detection_delay);
            }
        }
        self.stream_events.clear();
    }

    pub fn connect_local_worker(
        &mut self,
        stream: StreamNo,
        session: Option<Session>,
        env: &mut SimEnvironment,
    ) {
        env.log(|| format!("the local worker opens stream {stream}"));
        if let Some(local_worker) = &mut self.local_worker {
            local_worker.on_connected(stream, session);
        }
    }

    pub fn send(
        &mut self,
        stream: StreamNo,
        message: Sequenced<ToWorker>,
        env: &mut SimEnvironment,
    ) {
        if let ToWorker::Start(starts) = &message.message {
            for start in starts.iter() {
                env.lease_checker.on_start_sent(start);
            }
        }
        match &mut self.local_worker {
            Some(local_worker) => {
                env.lease_checker.check_delivery(&message.message);
                local_worker.push_input(AgentInput::Received { stream, message });
            }
            None => env.send_to_worker(stream, message),
        }
    }

    pub fn close(&mut self, stream: StreamNo, env: &mut SimEnvironment) {
        match &mut self.local_worker {
            Some(local_worker) => {
                local_worker.push_input(AgentInput::Disconnected { stream });
                self.reopen_local_stream(stream, env);
            }
            None => env.close_leader_end(stream, Span(0)),
        }
    }

    /// Opens a new stream within one process after the agent or the leader has closed the old one.
    /// Does nothing if both have closed it and the new stream is open already.
    fn reopen_local_stream(&mut self, stream: StreamNo, env: &mut SimEnvironment) {
        if self
            .local_worker
            .as_ref()
            .is_none_or(|local_worker| local_worker.stream != Some(stream))
        {
            return;
        }
        let stream = env.streams.next_number();
        self.stream_events.push((stream, StreamEvent::Opened));
        self.connect_local_worker(stream, None, env);
    }

    /// Runs the local worker, which answers within the turn.
    pub fn step_local_worker(&mut self, env: &mut SimEnvironment) {
        let Some(local_worker) = &mut self.local_worker else {
            return;
        };
        let boot = self.clock.to_local(env.now);
        local_worker.executor.advance(boot, &mut env.random);
        let mut outputs = Vec::new();
        local_worker.step(boot, &mut env.random, &mut outputs);
        env.observe_worker(local_worker);
        let id = local_worker.id;
        let incarnation = local_worker.incarnation;
        for output in outputs {
            match output {
                AgentOutput::Send { stream, message } => {
                    self.stream_events
                        .push((stream, StreamEvent::Message(message)));
                }
                AgentOutput::Close { stream, reason } => {
                    env.log(|| format!("the local worker closes stream {stream}: {reason:?}"));
                    env.lease_checker.check_worker_close(reason);
                    env.counters.closed_streams += 1;
                    assert_ne!(
                        reason,
                        DisconnectReason::Replaced,
                        "two streams within one process"
                    );
                    self.stream_events.push((stream, StreamEvent::Closed));
                    self.reopen_local_stream(stream, env);
                }
                AgentOutput::Stop { fence, reason } => {
                    env.check_stop(id, incarnation, fence, reason)
                }
                AgentOutput::Run(_)
                | AgentOutput::Recall(_)
                | AgentOutput::ExclusiveDeadline(_)
                | AgentOutput::PassBarrier(_)
                | AgentOutput::PrefetchInputs(_)
                | AgentOutput::Forget(_)
                | AgentOutput::ReleaseResidents(_)
                | AgentOutput::Progress(_)
                | AgentOutput::SetCleaningUp { .. }
                | AgentOutput::Rejoin => {}
            }
        }
    }

    /// The local worker's next wake-up, in global time.
    pub fn local_worker_wakes_at(&self) -> Option<BootTime> {
        let local_worker = self.local_worker.as_ref()?;
        local_worker.agent.as_ref()?;
        let boot = local_worker
            .wakes_at()
            .into_iter()
            .chain(local_worker.executor.wakes_at())
            .min()?;
        Some(self.clock.to_global(boot))
    }
}
