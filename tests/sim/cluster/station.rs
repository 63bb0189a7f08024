//! The machine of one worker: its daemon, its clock, and its search for the leader.

use dagmar_common::ids::StreamNo;
use dagmar_common::lease::{Sequenced, ToWorker};
use dagmar_common::time::{BootTime, Span};
use dagmar_worker_core::{AgentInput, AgentOutput};

use super::air::SimEnvironment;
use super::clock::Clock;
use super::network::Place;
use super::node::Node;
use crate::random::Random;
use crate::working::{Worker, WorkerFailure};

/// A worker that is away for this long is declared lost.
pub const AWAY: Span = Span::from_secs(100);
/// Extra time that exclusive processes take while their worker is away.
pub const LINGERS: Span = Span::from_secs(150);

/// The moment at which a worker dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerCrashPoint {
    /// After it has requested processes, before the supervisor reads the request.
    Asked,
    /// While an exclusive process runs. The worker then stays away until it is declared lost.
    Exclusive,
}

pub struct WorkerMachine {
    pub place: usize,
    pub worker: Worker,
    pub clock: Clock,
    pub starts_at: BootTime,
    pub paused_until: BootTime,
    connects_at: BootTime,
    pub doomed: Option<(WorkerCrashPoint, WorkerFailure)>,
    pub wakes: BootTime,
}

impl WorkerMachine {
    pub fn new(place: usize, worker: Worker, random: &mut Random) -> Self {
        WorkerMachine {
            place,
            worker,
            clock: Clock::draw(random),
            starts_at: BootTime(0),
            paused_until: BootTime(0),
            connects_at: BootTime(0),
            doomed: None,
            wakes: BootTime(0),
        }
    }

    pub fn is_quiet(&self) -> bool {
        self.worker.is_gone || self.worker.is_quiet()
    }

    pub fn turn(&mut self, nodes: &mut [Node], air: &mut SimEnvironment) {
        let clock = self.clock.boot(air.now);
        self.worker.executor.advance(clock, &mut air.random);
        if air.now >= self.paused_until {
            if self.worker.agent.is_none() && air.now >= self.starts_at && !self.worker.is_gone {
                air.note(|| format!("w{} starts", self.place));
                self.worker.starts();
                self.connects_soon(air);
            }
            self.connect(nodes, air);
            self.agent(air);
            self.meets_its_doom(air);
        }
        air.saw(&mut self.worker);
        self.wakes = self.wakes_at();
    }

    fn wakes_at(&self) -> BootTime {
        let worker = &self.worker;
        let daemon = match &worker.agent {
            None if worker.is_gone => None,
            None => Some(self.starts_at),
            Some(_) => {
                let connects = worker.stream.is_none().then_some(self.connects_at);
                let daemon = worker.wakes_at().map(|at| self.clock.world(at));
                connects.into_iter().chain(daemon).min()
            }
        };
        let daemon = daemon.map(|at| at.max(self.paused_until));
        let executor = worker.executor.wakes_at().map(|at| self.clock.world(at));
        daemon.into_iter().chain(executor).min().unwrap_or(BootTime(u64::MAX))
    }

    fn connects_soon(&mut self, air: &mut SimEnvironment) {
        self.connects_at = air.now + Span::from_millis(air.random.pick(&[1, 100, 1_000]));
    }

    /// Tries one member after another. Only a reachable leader accepts a stream.
    fn connect(&mut self, nodes: &mut [Node], air: &mut SimEnvironment) {
        let wants = self.worker.agent.is_some() && self.worker.stream.is_none();
        if !wants || air.now < self.connects_at {
            return;
        }
        self.connects_soon(air);
        let at = air.random.below(nodes.len());
        let (here, there) = (Place::Worker(self.place), Place::Node(at));
        let cut = |from, to| air.network.cut_until(from, to, air.now).is_some();
        let is_reached = !cut(here, there) && !cut(there, here);
        let node = &mut nodes[at];
        if node.leads() && !node.is_paused(air.now) && is_reached {
            let stream = air.streams.open(at, self.place);
            air.note(|| format!("w{} opens stream {stream} to n{at}", self.place));
            self.worker.connected(stream, None);
            node.stream_brings(stream, dagmar_member::FromStream::Opened, air.now);
        }
    }

    pub fn hears(
        &mut self,
        stream: StreamNo,
        message: Sequenced<ToWorker>,
        air: &mut SimEnvironment,
    ) {
        air.judge.delivered(&message.message);
        self.worker.hears(AgentInput::Received { stream, message });
        self.wakes = self.wakes.min(air.now.max(self.paused_until));
    }

    /// Handles a broken stream.
    pub fn loses(&mut self, stream: StreamNo, air: &mut SimEnvironment) {
        if self.worker.stream == Some(stream) {
            self.worker.stream = None;
            self.connects_soon(air);
        }
        self.worker.hears(AgentInput::Disconnected { stream });
        self.wakes = self.wakes.min(air.now.max(self.paused_until));
    }

    fn agent(&mut self, air: &mut SimEnvironment) {
        let mut outputs = Vec::new();
        self.worker.turn(self.clock.boot(air.now), &mut air.random, &mut outputs);
        let (id, incarnation) = (self.worker.id, self.worker.incarnation);
        for output in outputs {
            match output {
                AgentOutput::Send { stream, message } => air.say_to_leader(stream, message),
                AgentOutput::Close { stream, why } => {
                    air.note(|| format!("w{} leaves stream {stream}: {why:?}", self.place));
                    air.judge.worker_left(why);
                    air.told.endings += 1;
                    air.worker_leaves(stream, Span(0));
                    if self.worker.stream == Some(stream) {
                        self.worker.stream = None;
                        self.connects_soon(air);
                    }
                }
                AgentOutput::Stop { fence, why } => {
                    air.note(|| format!("w{} stops {fence}: {why:?}", self.place));
                    air.stopped(id, incarnation, fence, why);
                }
                AgentOutput::Rejoin => self.rejoins(air),
                // Simulated trials start as soon as they are handed over.
                AgentOutput::TakeBack(_)
                | AgentOutput::Run(_)
                | AgentOutput::Deadline(_)
                | AgentOutput::Forget(_) => {}
            }
        }
    }

    /// Joins again under a new name, since another worker uses the old one.
    fn rejoins(&mut self, air: &mut SimEnvironment) {
        air.told.rejoined += 1;
        if let Some(stream) = self.worker.rejoins(air.told.rejoined) {
            air.worker_leaves(stream, Span(0));
        }
        air.note(|| format!("w{} joins again as worker {}", self.place, self.worker.id.0));
        self.connects_soon(air);
    }

    fn meets_its_doom(&mut self, air: &mut SimEnvironment) {
        let executor = &self.worker.executor;
        let comes = |doom: &mut (WorkerCrashPoint, WorkerFailure)| match doom.0 {
            WorkerCrashPoint::Asked => executor.has_unread(),
            WorkerCrashPoint::Exclusive => executor.runs_exclusive(),
        };
        let Some((doom, death)) = self.doomed.take_if(comes) else { return };
        self.dies(death, air);
        if doom == WorkerCrashPoint::Exclusive {
            self.starts_at = air.now + AWAY;
            self.worker.executor.linger(LINGERS);
        }
    }

    pub fn dies(&mut self, death: WorkerFailure, air: &mut SimEnvironment) {
        air.note(|| format!("-- w{} dies ({death:?}) --", self.place));
        let away = air.random.pick(&[1, 1_000, 20_000, 100_000]);
        self.starts_at = air.now + Span::from_millis(away);
        let silence = match death {
            WorkerFailure::Power => Span::from_millis(air.random.pick(&[0, 2_000, 20_000])),
            WorkerFailure::Daemon | WorkerFailure::Supervisor => Span(0),
        };
        if let Some(stream) = self.worker.dies_of(death, &mut air.random) {
            air.worker_leaves(stream, silence);
        }
        if death == WorkerFailure::Power {
            self.clock.reboot(air.now);
        }
        self.wakes = air.now;
    }
}
