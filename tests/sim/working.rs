//! A simulated worker host: its agent, its executor, and how it dies and comes back.

use dagmar_common::graph::GPUS;
use dagmar_common::ids::{Fence, Incarnation, Session, StreamNo, WorkerId};
use dagmar_common::time::{BootTime, Now, Span};
use dagmar_coordinator_core::command::WorkerHello;
use dagmar_worker_core::{Agent, AgentInput, AgentOutput, Identity};

use crate::executor::{Executor, wall};
use crate::random::Random;
use crate::stages::{Stage, Stages};

/// The part of a worker's host that dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerFailure {
    /// The supervisor and its processes live on.
    Daemon,
    Supervisor,
    /// The last unsynced records may be lost, too.
    Power,
}

pub struct Worker {
    pub id: WorkerId,
    pub cpu_millis: u32,
    pub incarnation: Incarnation,
    /// None while the daemon is down.
    pub agent: Option<Agent>,
    /// The stream that its shell has open.
    pub stream: Option<StreamNo>,
    pub executor: Executor,
    pub stages: Stages,
    /// True if the worker never comes back.
    pub is_gone: bool,
    /// A number that differs between two hosts with one name.
    salt: u64,
    /// Identifies the current series of incarnations whose records are complete.
    row: u64,
    inputs: Vec<AgentInput>,
    /// The disk is full until this time.
    full_until: Option<BootTime>,
}

impl Worker {
    pub fn new(number: usize, cpu_millis: u32) -> Self {
        let mut worker = Worker {
            id: WorkerId(100 + number as u128),
            cpu_millis,
            incarnation: Incarnation { number: 0, nonce: 0 },
            agent: None,
            stream: None,
            executor: Executor::default(),
            stages: Stages::default(),
            is_gone: false,
            salt: 0,
            row: 1,
            inputs: Vec::new(),
            full_until: None,
        };
        worker.starts();
        worker
    }

    pub fn identity(&self) -> Identity {
        Identity {
            worker: self.id,
            incarnation: self.incarnation,
            name: format!("worker-{}", self.id.0),
            cpu_millis: self.cpu_millis,
            labels: Vec::new(),
            resources: vec![(GPUS.to_owned(), 2)],
            ..Identity::default()
        }
    }

    pub fn introduction(&self, lost_after: Span) -> WorkerHello {
        let me = self.identity();
        WorkerHello {
            worker: me.worker,
            incarnation: me.incarnation,
            name: me.name,
            cpu_millis: me.cpu_millis,
            labels: me.labels,
            program: me.program,
            protocol: me.protocol,
            resources: me.resources,
            held: self.agent.as_ref().map(Agent::held).unwrap_or_default(),
            born_ready: None,
            lost_after: Some(lost_after),
            unhealthy: None,
        }
    }

    /// Starts a new incarnation. Its number is durable before the first message.
    pub fn starts(&mut self) {
        self.incarnation.number += 1;
        self.incarnation.nonce = self.nonce(self.incarnation.number);
        self.executor.daemon_starts();
        self.agent = Some(self.agent_of_found());
    }

    fn nonce(&self, number: u64) -> u64 {
        let own = (number * 7_919 + self.id.0 as u64) ^ self.salt;
        self.row << 32 | own & u64::from(u32::MAX)
    }

    /// Kills a part of the host. Returns the open stream, so that the other end can be notified.
    pub fn dies_of(&mut self, death: WorkerFailure, random: &mut Random) -> Option<StreamNo> {
        self.agent = None;
        self.inputs.clear();
        self.stages.daemon_dies();
        match death {
            WorkerFailure::Daemon => self.executor.daemon_dies(),
            WorkerFailure::Supervisor => self.executor.supervisor_dies(),
            WorkerFailure::Power => {
                self.executor.loses_power(random);
                self.row = random.below(1 << 30) as u64 + 2;
            }
        }
        self.stream.take()
    }

    /// Ends the worker together with the process of its coordinator.
    pub fn dies_within(&mut self, power: bool, random: &mut Random) {
        self.agent = None;
        self.inputs.clear();
        self.stages.daemon_dies();
        self.stream = None;
        self.executor.ends_with_all(power, random);
    }

    /// Starts a copy of a worker's directory elsewhere, with the same name and number.
    pub fn clone_of(other: &Worker, salt: u64) -> Self {
        let mut twin = Worker::new(0, other.cpu_millis);
        (twin.id, twin.salt) = (other.id, salt);
        twin.row = salt >> 33 | 1 << 31;
        let nonce = twin.nonce(other.incarnation.number);
        twin.incarnation = Incarnation { number: other.incarnation.number, nonce };
        twin.executor.habits = other.executor.habits;
        twin.executor.copies(&other.executor);
        twin.agent = Some(twin.agent_of_found());
        twin
    }

    /// Joins again under a new id, with a new agent. The leader has answered for everything that
    /// runs here.
    pub fn rejoins(&mut self, number: u64) -> Option<StreamNo> {
        self.id = WorkerId(1_000 + u128::from(number));
        self.incarnation = Incarnation { number: 1, nonce: number };
        self.inputs.clear();
        self.agent = Some(self.agent_of_found());
        self.stream.take()
    }

    fn agent_of_found(&self) -> Agent {
        let mut agent = Agent::new(self.identity());
        agent.remember(self.executor.found());
        agent
    }

    pub fn connected(&mut self, stream: StreamNo, born_ready: Option<Session>) {
        self.stream = Some(stream);
        self.executor.is_endless |= born_ready.is_some();
        self.inputs.push(AgentInput::Connected { stream, born_ready });
    }

    pub fn hears(&mut self, input: AgentInput) {
        self.inputs.push(input);
    }

    /// Runs one turn of the agent, and executes the outputs that concern only this host.
    pub fn turn(&mut self, now: BootTime, random: &mut Random, out: &mut Vec<AgentOutput>) {
        if self.agent.is_some() {
            self.pass_stages(now, random);
        }
        let Some(agent) = &mut self.agent else { return };
        if let Some(until) = self.full_until {
            let fault = (now < until).then(|| "its disk is full".to_owned());
            self.inputs.push(AgentInput::HealthChecked { fault });
        }
        let mut outputs = Vec::new();
        agent.turn(Now { boot: now, wall: wall(now) }, &mut self.inputs, &mut outputs);
        agent.check();
        for output in outputs {
            match output {
                AgentOutput::Run(start) if self.stages.has_files() => {
                    self.stages.begin(start.fence, Stage::Preparing(start), now);
                }
                AgentOutput::Run(start) => self.executor.run(start, now, random),
                AgentOutput::Deadline(at) => self.executor.holds(at),
                AgentOutput::Forget(fences) => self.executor.forget(&fences),
                AgentOutput::Stop { fence, why } => {
                    if !self.stages.give_up(fence, now) {
                        self.executor.stop(fence, why, now, random);
                    }
                    out.push(AgentOutput::Stop { fence, why });
                }
                other => out.push(other),
            }
        }
    }

    /// Collects the stage and process events since the last turn.
    fn pass_stages(&mut self, now: BootTime, random: &mut Random) {
        for event in std::mem::take(&mut self.executor.events) {
            match event {
                AgentInput::ProcessEnded(outcome) if self.has_to_publish(outcome.fence) => {
                    self.executor.ends_unpublished(&outcome);
                    self.stages.begin(outcome.fence, Stage::Publishing(outcome), now);
                }
                event => self.inputs.push(event),
            }
        }
        for stage in self.stages.pass(now) {
            match stage {
                // Derived from the fence, so that no other random choice changes.
                Stage::Preparing(start) if start.fence.hash().is_multiple_of(12) => {
                    self.staging_fails(start.fence, now);
                }
                Stage::Preparing(start) => self.executor.run(start, now, random),
                Stage::Publishing(outcome) => {
                    self.executor.published(&outcome);
                    self.inputs.push(AgentInput::ProcessEnded(outcome));
                }
                Stage::GivenUp(input) => self.inputs.push(input),
            }
        }
    }

    /// Half of the failures fill the disk for a while. The worker of a local run does not check.
    fn staging_fails(&mut self, fence: Fence, now: BootTime) {
        self.inputs.push(AgentInput::StagingFailed { fence, reason: "no space left".to_owned() });
        if fence.hash().is_multiple_of(24) && !self.executor.is_endless {
            self.full_until = Some(now + Span::from_secs(12));
        }
    }

    fn has_to_publish(&mut self, fence: Fence) -> bool {
        self.executor.is_unpublished(fence)
            || self.executor.may_publish(fence) && self.stages.has_files()
    }

    /// The next time at which the daemon has something to do.
    pub fn wakes_at(&self) -> Option<BootTime> {
        let agent = self.agent.as_ref()?.wakes_at();
        agent.into_iter().chain(self.stages.wakes_at()).min()
    }

    pub fn is_quiet(&self) -> bool {
        let idle = self.agent.as_ref().is_some_and(Agent::is_idle) && self.stages.is_idle();
        idle && self.executor.is_idle() && self.executor.remembers_nothing()
    }
}
