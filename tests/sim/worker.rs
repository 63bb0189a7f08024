//! A simulated worker host: its agent, its executor, and how it dies and comes back.

use dagmar_leases::{Agent, AgentInput, AgentOutput, WorkerIdentity};
use dagmar_scheduler::command::WorkerHello;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::GPUS;
use dagmar_types::ids::{Fence, Incarnation, Session, StreamNo, WorkerId};
use dagmar_types::lease::{LeaseState, ResidentFunction};
use dagmar_types::time::{BootTime, Now, Span};

use crate::executor::{Executor, wall_time};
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
    /// The stream that its driver has open.
    pub stream: Option<StreamNo>,
    pub executor: Executor,
    pub stages: Stages,
    /// True if the worker never comes back.
    pub is_gone: bool,
    /// A number that differs between two hosts with one name.
    salt: u64,
    /// Identifies the current series of incarnations whose records are complete.
    epoch: u64,
    inputs: Vec<AgentInput>,
    /// The disk is full until this time. A reboot resets the clock, and thus prolongs that.
    pub full_until: Option<BootTime>,
    /// The functions that this daemon has resident processes for, each with the trials it was given.
    residents: SortedMap<ResidentFunction, SortedSet<Fence>>,
}

impl Worker {
    pub fn new(number: usize, cpu_millis: u32) -> Self {
        let mut worker = Worker {
            id: WorkerId(100 + number as u128),
            cpu_millis,
            incarnation: Incarnation {
                number: 0,
                nonce: 0,
            },
            agent: None,
            stream: None,
            executor: Executor::default(),
            stages: Stages::default(),
            is_gone: false,
            salt: 0,
            epoch: 1,
            inputs: Vec::new(),
            full_until: None,
            residents: SortedMap::new(),
        };
        worker.start();
        worker
    }

    pub fn identity(&self) -> WorkerIdentity {
        WorkerIdentity {
            worker: self.id,
            incarnation: self.incarnation,
            name: format!("worker-{}", self.id.0),
            cpu_millis: self.cpu_millis,
            labels: Vec::new(),
            resources: vec![(GPUS.to_owned(), 2)],
            ..WorkerIdentity::default()
        }
    }

    pub fn hello(&self, lost_after: Span) -> WorkerHello {
        let identity = self.identity();
        WorkerHello {
            worker: identity.worker,
            incarnation: identity.incarnation,
            name: identity.name,
            cpu_millis: identity.cpu_millis,
            labels: identity.labels,
            binary_version: identity.binary_version,
            enforcement: identity.enforcement,
            namespaces: identity.namespaces,
            protocol_version: identity.protocol_version,
            resources: identity.resources,
            held: self.agent.as_ref().map(Agent::fences).unwrap_or_default(),
            local_session: None,
            lost_after: Some(lost_after),
            unhealthy_reason: None,
            enforces_pools: false,
            certificate: None,
        }
    }

    /// Starts a new incarnation. Its number is durable before the first message.
    pub fn start(&mut self) {
        self.incarnation.number += 1;
        self.incarnation.nonce = self.nonce(self.incarnation.number);
        self.executor.start_daemon();
        self.agent = Some(self.recover_agent());
    }

    fn nonce(&self, number: u64) -> u64 {
        let low_bits = (number * 7_919 + self.id.0 as u64) ^ self.salt;
        self.epoch << 32 | low_bits & u64::from(u32::MAX)
    }

    /// Kills a part of the host. Returns the open stream, so that the other end can be notified.
    pub fn crash(&mut self, failure: WorkerFailure, random: &mut Random) -> Option<StreamNo> {
        self.agent = None;
        self.inputs.clear();
        self.stages.clear();
        self.residents.clear();
        match failure {
            WorkerFailure::Daemon => self.executor.crash_daemon(),
            WorkerFailure::Supervisor => self.executor.crash_supervisor(),
            WorkerFailure::Power => {
                self.executor.lose_power(random);
                self.epoch = random.below(1 << 30) as u64 + 2;
            }
        }
        self.stream.take()
    }

    /// Ends the worker together with the process of its coordinator.
    pub fn crash_with_coordinator(&mut self, is_power_loss: bool, random: &mut Random) {
        self.agent = None;
        self.inputs.clear();
        self.stages.clear();
        self.residents.clear();
        self.stream = None;
        self.executor.crash_with_coordinator(is_power_loss, random);
    }

    /// Starts a copy of a worker's directory elsewhere, with the same name and number.
    pub fn clone_of(original: &Worker, salt: u64) -> Self {
        let mut clone = Worker::new(0, original.cpu_millis);
        clone.id = original.id;
        clone.salt = salt;
        clone.epoch = salt >> 33 | 1 << 31;
        let nonce = clone.nonce(original.incarnation.number);
        clone.incarnation = Incarnation {
            number: original.incarnation.number,
            nonce,
        };
        clone.executor.profile = original.executor.profile;
        clone.executor.copy_records_from(&original.executor);
        clone.agent = Some(clone.recover_agent());
        clone
    }

    /// Joins again under a new id, with a new agent. The leader has answered for everything that
    /// runs here.
    pub fn rejoin(&mut self, number: u64) -> Option<StreamNo> {
        self.id = WorkerId(1_000 + u128::from(number));
        self.incarnation = Incarnation {
            number: 1,
            nonce: number,
        };
        self.inputs.clear();
        self.agent = Some(self.recover_agent());
        self.stream.take()
    }

    fn recover_agent(&self) -> Agent {
        let mut agent = Agent::new(self.identity());
        agent.restore(self.executor.recover());
        agent
    }

    pub fn on_connected(&mut self, stream: StreamNo, born_ready: Option<Session>) {
        self.stream = Some(stream);
        self.executor.is_local |= born_ready.is_some();
        self.inputs.push(AgentInput::Connected {
            stream,
            local_session: born_ready,
        });
    }

    pub fn push_input(&mut self, input: AgentInput) {
        self.inputs.push(input);
    }

    /// Runs one turn of the agent, and executes the outputs that concern only this host.
    pub fn step(&mut self, now: BootTime, random: &mut Random, out: &mut Vec<AgentOutput>) {
        if self.agent.is_some() {
            self.advance_stages(now, random);
        }
        let Some(agent) = &mut self.agent else { return };
        if let Some(until) = self.full_until {
            let fault = (now < until).then(|| "its disk is full".to_owned());
            self.inputs.push(AgentInput::HealthChecked {
                unhealthy_reason: fault,
            });
        }

        let mut outputs = Vec::new();
        agent.turn(
            Now {
                boot: now,
                wall: wall_time(now),
            },
            &mut self.inputs,
            &mut outputs,
        );
        agent.check();
        for output in outputs {
            self.track_residents(&output);
            match output {
                AgentOutput::Run(start) if self.stages.has_files() => {
                    self.stages
                        .start(start.fence, Stage::Preparing(Box::new(start)), now);
                }
                AgentOutput::Run(start) => self.executor.run(start, now, random),
                AgentOutput::ExclusiveDeadline(at) => self.executor.extend_deadline(at),
                AgentOutput::Progress(answer) => self.executor.on_progress(answer.progress),
                AgentOutput::SetCleaningUp { .. } | AgentOutput::PrefetchInputs(_) => {}
                AgentOutput::Forget(fences) => self.executor.forget(&fences),
                AgentOutput::Stop { fence, reason } => {
                    if !self.stages.abort(fence, now) {
                        self.executor.stop(fence, reason, now, random);
                    }
                    out.push(AgentOutput::Stop { fence, reason });
                }
                other => out.push(other),
            }
        }
    }

    /// Checks that no resident process is released during a trial, or left behind by its agent.
    fn track_residents(&mut self, output: &AgentOutput) {
        match output {
            AgentOutput::Run(start) => {
                for function in ResidentFunction::of(start) {
                    self.residents
                        .entry(function)
                        .or_default()
                        .insert(start.fence);
                }
            }
            AgentOutput::ReleaseResidents(function) => {
                let trials = self.residents.remove(function).unwrap_or_default();
                let mut held = self.agent.iter().flat_map(Agent::fences);
                let busy = held
                    .find(|held| held.state == LeaseState::Running && trials.contains(&held.fence));
                assert_eq!(busy, None, "{function:?} is released during a trial");
            }
            AgentOutput::Rejoin => {
                assert!(
                    self.residents.is_empty(),
                    "the new agent does not know these residents"
                );
            }
            _ => {}
        }
    }

    /// Collects the stage and process events since the last turn.
    fn advance_stages(&mut self, now: BootTime, random: &mut Random) {
        for event in std::mem::take(&mut self.executor.events) {
            match event {
                AgentInput::ProcessEnded(outcome) if self.needs_publishing(outcome.fence) => {
                    self.executor.mark_unpublished(&outcome);
                    // Some results are small enough to be uploaded while the next trial runs.
                    let fence = outcome.fence;
                    if fence.hash().is_multiple_of(5) {
                        self.inputs.push(AgentInput::CpusFreed { fence });
                    }
                    self.stages
                        .start(outcome.fence, Stage::Publishing(outcome), now);
                }
                event => self.inputs.push(event),
            }
        }
        for stage in self.stages.take_finished(now) {
            match stage {
                // Derived from the fence, so that no other random choice changes.
                Stage::Preparing(start) if start.fence.hash().is_multiple_of(12) => {
                    self.fail_staging(start.fence, now);
                }
                Stage::Preparing(start) => self.executor.run(*start, now, random),
                Stage::Publishing(outcome) => {
                    self.executor.mark_published(&outcome);
                    self.inputs.push(AgentInput::ProcessEnded(outcome));
                }
                Stage::Aborted(input) => self.inputs.push(input),
            }
        }
    }

    /// Half of the failures fill the disk for a while. The worker of a local run does not check.
    fn fail_staging(&mut self, fence: Fence, now: BootTime) {
        self.inputs.push(AgentInput::StagingFailed {
            fence,
            reason: "no space left".to_owned(),
        });
        if fence.hash().is_multiple_of(24) && !self.executor.is_local {
            self.full_until = Some(now + Span::from_secs(12));
        }
    }

    fn needs_publishing(&mut self, fence: Fence) -> bool {
        self.executor.is_unpublished(fence)
            || (self.executor.may_publish(fence) && self.stages.has_files())
    }

    /// The next time at which the daemon has something to do.
    pub fn wakes_at(&self) -> Option<BootTime> {
        let agent = self.agent.as_ref()?.next_wakeup();
        agent.into_iter().chain(self.stages.wakes_at()).min()
    }

    pub fn is_quiescent(&self) -> bool {
        let idle = self.agent.as_ref().is_some_and(Agent::is_idle) && self.stages.is_idle();
        idle && self.residents.is_empty()
            && self.executor.is_idle()
            && self.executor.has_no_records()
    }
}
