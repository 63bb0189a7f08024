//! The machine of one worker: its daemon, its clock, and its search for the leader.

use dagmar_leases::{AgentInput, AgentOutput};
use dagmar_types::ids::StreamNo;
use dagmar_types::lease::{Sequenced, ToWorker};
use dagmar_types::time::{BootTime, Span};

use super::clock::Clock;
use super::environment::SimEnvironment;
use super::network::Endpoint;
use super::node::Node;
use crate::random::Random;
use crate::worker::{Worker, WorkerFailure};

/// A worker that is away for this long is declared lost.
pub const LONG_OUTAGE: Span = Span::from_secs(100);
/// Extra time that exclusive processes take while their worker is away.
pub const PROCESS_EXTENSION: Span = Span::from_secs(150);

/// The moment at which a worker dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerCrashPoint {
    /// After it has requested processes, before the supervisor reads the request.
    UnreadRequest,
    /// While an exclusive process runs. The worker then stays away until it is declared lost.
    ExclusiveRunning,
}

pub struct WorkerMachine {
    pub index: usize,
    pub worker: Worker,
    pub clock: Clock,
    pub starts_at: BootTime,
    pub paused_until: BootTime,
    connects_at: BootTime,
    pub planned_crash: Option<(WorkerCrashPoint, WorkerFailure)>,
    pub next_wake: BootTime,
}

impl WorkerMachine {
    pub fn new(index: usize, worker: Worker, random: &mut Random) -> Self {
        WorkerMachine {
            index,
            worker,
            clock: Clock::draw(random),
            starts_at: BootTime(0),
            paused_until: BootTime(0),
            connects_at: BootTime(0),
            planned_crash: None,
            next_wake: BootTime(0),
        }
    }

    pub fn is_quiescent(&self, now: BootTime) -> bool {
        // A full disk can outlast the other faults, and its end makes the worker reconnect.
        let local_time = self.clock.to_local(now);
        let has_room = self.worker.full_until.is_none_or(|end| end <= local_time);
        self.worker.is_gone || (has_room && self.worker.is_quiescent())
    }

    pub fn step(&mut self, nodes: &mut [Node], env: &mut SimEnvironment) {
        let local_time = self.clock.to_local(env.now);
        self.worker.executor.advance(local_time, &mut env.random);
        if env.now >= self.paused_until {
            if self.worker.agent.is_none() && env.now >= self.starts_at && !self.worker.is_gone {
                env.log(|| format!("w{} starts", self.index));
                self.worker.start();
                self.schedule_connect(env);
            }
            self.connect(nodes, env);
            self.step_agent(env);
            self.crash_if_planned(env);
        }
        env.observe_worker(&mut self.worker);
        self.next_wake = self.wakes_at();
    }

    fn wakes_at(&self) -> BootTime {
        let worker = &self.worker;
        let daemon = match &worker.agent {
            None if worker.is_gone => None,
            None => Some(self.starts_at),
            Some(_) => {
                let connects = worker.stream.is_none().then_some(self.connects_at);
                let daemon = worker.wakes_at().map(|at| self.clock.to_global(at));
                connects.into_iter().chain(daemon).min()
            }
        };

        let daemon = daemon.map(|at| at.max(self.paused_until));
        let executor = worker
            .executor
            .wakes_at()
            .map(|at| self.clock.to_global(at));
        daemon
            .into_iter()
            .chain(executor)
            .min()
            .unwrap_or(BootTime(u64::MAX))
    }

    fn schedule_connect(&mut self, env: &mut SimEnvironment) {
        self.connects_at = env.now + Span::from_millis(env.random.pick(&[1, 100, 1_000]));
    }

    /// Tries one member after another. Only a reachable leader accepts a stream.
    fn connect(&mut self, nodes: &mut [Node], env: &mut SimEnvironment) {
        let is_disconnected = self.worker.agent.is_some() && self.worker.stream.is_none();
        if !is_disconnected || env.now < self.connects_at {
            return;
        }
        self.schedule_connect(env);
        let target = env.random.below(nodes.len());
        let source = Endpoint::Worker(self.index);
        let destination = Endpoint::Node(target);
        let is_blocked = |from, to| env.network.partitioned_until(from, to, env.now).is_some();
        let is_reachable = !is_blocked(source, destination) && !is_blocked(destination, source);
        let node = &mut nodes[target];
        if node.is_leader() && !node.is_paused(env.now) && is_reachable {
            let stream = env.streams.open(target, self.index);
            env.log(|| format!("w{} opens stream {stream} to n{target}", self.index));
            self.worker.on_connected(stream, None);
            node.on_stream_event(stream, dagmar_raft::member::StreamEvent::Opened, env.now);
        }
    }

    pub fn on_message(
        &mut self,
        stream: StreamNo,
        message: Sequenced<ToWorker>,
        env: &mut SimEnvironment,
    ) {
        env.lease_checker.check_delivery(&message.message);
        self.worker
            .push_input(AgentInput::Received { stream, message });
        self.next_wake = self.next_wake.min(env.now.max(self.paused_until));
    }

    /// Handles a broken stream.
    pub fn on_disconnect(&mut self, stream: StreamNo, env: &mut SimEnvironment) {
        if self.worker.stream == Some(stream) {
            self.worker.stream = None;
            self.schedule_connect(env);
        }
        self.worker.push_input(AgentInput::Disconnected { stream });
        self.next_wake = self.next_wake.min(env.now.max(self.paused_until));
    }

    fn step_agent(&mut self, env: &mut SimEnvironment) {
        let mut outputs = Vec::new();
        self.worker
            .step(self.clock.to_local(env.now), &mut env.random, &mut outputs);
        let id = self.worker.id;
        let incarnation = self.worker.incarnation;
        for output in outputs {
            match output {
                AgentOutput::Send { stream, message } => env.send_to_leader(stream, message),
                AgentOutput::Close { stream, reason } => {
                    env.log(|| format!("w{} closes stream {stream}: {reason:?}", self.index));
                    env.lease_checker.check_worker_close(reason);
                    env.counters.closed_streams += 1;
                    env.close_worker_end(stream, Span(0));
                    if self.worker.stream == Some(stream) {
                        self.worker.stream = None;
                        self.schedule_connect(env);
                    }
                }
                AgentOutput::Stop { fence, reason } => {
                    env.log(|| format!("w{} stops {fence}: {reason:?}", self.index));
                    env.check_stop(id, incarnation, fence, reason);
                }
                AgentOutput::Rejoin => self.rejoin(env),
                // Simulated trials start as soon as they are handed over.
                AgentOutput::Recall(_)
                | AgentOutput::Run(_)
                | AgentOutput::ExclusiveDeadline(_)
                | AgentOutput::ReleaseResidents(_)
                | AgentOutput::Progress(_)
                | AgentOutput::SetCleaningUp { .. }
                | AgentOutput::PassBarrier(_)
                | AgentOutput::PrefetchInputs(_)
                | AgentOutput::Forget(_) => {}
            }
        }
    }

    /// Joins again under a new name, since another worker uses the old one.
    fn rejoin(&mut self, env: &mut SimEnvironment) {
        env.counters.rejoins += 1;
        if let Some(stream) = self.worker.rejoin(env.counters.rejoins) {
            env.close_worker_end(stream, Span(0));
        }
        env.log(|| format!("w{} joins again as worker {}", self.index, self.worker.id.0));
        self.schedule_connect(env);
    }

    fn crash_if_planned(&mut self, env: &mut SimEnvironment) {
        let executor = &self.worker.executor;
        let is_reached = |plan: &mut (WorkerCrashPoint, WorkerFailure)| match plan.0 {
            WorkerCrashPoint::UnreadRequest => executor.has_unread_requests(),
            WorkerCrashPoint::ExclusiveRunning => executor.has_running_exclusive(),
        };
        let Some((plan, failure)) = self.planned_crash.take_if(is_reached) else {
            return;
        };

        self.crash(failure, env);
        if plan == WorkerCrashPoint::ExclusiveRunning {
            self.starts_at = env.now + LONG_OUTAGE;
            self.worker.executor.extend_exclusive(PROCESS_EXTENSION);
        }
    }

    pub fn crash(&mut self, failure: WorkerFailure, env: &mut SimEnvironment) {
        env.log(|| format!("-- w{} dies ({failure:?}) --", self.index));
        let downtime = env.random.pick(&[1, 1_000, 20_000, 100_000]);
        self.starts_at = env.now + Span::from_millis(downtime);
        let detection_delay = match failure {
            WorkerFailure::Power => Span::from_millis(env.random.pick(&[0, 2_000, 20_000])),
            WorkerFailure::Daemon | WorkerFailure::Supervisor => Span(0),
        };
        if let Some(stream) = self.worker.crash(failure, &mut env.random) {
            env.close_worker_end(stream, detection_delay);
        }
        if failure == WorkerFailure::Power {
            self.clock.reboot(env.now);
        }
        self.next_wake = env.now;
    }
}
