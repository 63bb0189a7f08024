//! A simulated worker: the real agent and the real connections, around a simulated executor.
//!
//! The agent is the worker's side of the lease protocol. This file passes events to it and carries
//! out its outputs, as the loop of the worker daemon does, but in an async task instead of a thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_agent::daemon::{DaemonEvent, EventSender, JoinConfig, LeaseSender, run_connections};
use dagmar_daemon::clock;
use dagmar_leases::{Agent, AgentInput, AgentOutput, WorkerIdentity};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::StreamNo;
use dagmar_types::time::Now;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::TestContext;
use super::executor::SimulatedExecutor;

pub struct SimulatedWorker {
    test: Arc<TestContext>,
    agent: Agent,
    executor: SimulatedExecutor,
    inputs: Vec<AgentInput>,
    events: mpsc::UnboundedReceiver<DaemonEvent>,
    lease_stream: Option<(StreamNo, LeaseSender)>,
    /// Dropping this closes the worker's connections.
    _connections: JoinSet<()>,
}

/// A period in which a worker is out of contact with the leader.
struct Outage {
    since: Instant,
    has_exclusive_step: bool,
}

impl SimulatedWorker {
    /// Returns once the leader has accepted the worker.
    pub async fn connect(
        test: Arc<TestContext>,
        identity: WorkerIdentity,
        join: JoinConfig,
    ) -> Result<SimulatedWorker, Error> {
        let (sender, events) = mpsc::unbounded_channel();
        let sender = EventSender::new(move |event| sender.send(event).is_ok());
        let mut connections = JoinSet::new();
        connections.spawn(run_connections(join, sender));

        let mut worker = SimulatedWorker {
            executor: SimulatedExecutor::new(test.clone()),
            test,
            agent: Agent::new(identity),
            inputs: Vec::new(),
            events,
            lease_stream: None,
            _connections: connections,
        };
        while !worker.agent.has_session() {
            worker.wait().await;
            worker.turn()?;
        }
        Ok(worker)
    }

    /// Runs steps until `retire` fires, and then finishes those that it has.
    pub async fn serve(mut self, mut retire: oneshot::Receiver<()>) -> Result<(), Error> {
        let mut outage = None;
        loop {
            tokio::select! {
                () = self.wait() => self.turn()?,
                // An outage is measured to its end, even if the worker should retire meanwhile.
                _ = &mut retire, if outage.is_none() => break,
            }
            self.track_outage(&mut outage);
        }

        self.inputs.push(AgentInput::Drain);
        self.turn()?;
        // The agent reconnects to say that it drains. After that, no step can be on its way.
        while !(self.agent.has_session() && self.agent.is_idle()) {
            self.wait().await;
            self.turn()?;
        }
        Ok(())
    }

    fn track_outage(&self, outage: &mut Option<Outage>) {
        if self.agent.has_session() {
            let Some(ended) = outage.take() else { return };
            let duration = ended.since.elapsed();
            let mut observations = self.test.observe();
            observations.disconnected_workers -= 1;
            observations.measurement.reconnects.push(duration);
            if ended.has_exclusive_step {
                observations.measurement.exclusive_reconnects.push(duration);
            }
        } else if outage.is_none() {
            self.test.observe().disconnected_workers += 1;
            *outage = Some(Outage {
                since: Instant::now(),
                has_exclusive_step: self.executor.has_exclusive_step(),
            });
        }
    }

    /// Waits for the next event from the network, or until the agent or a step needs a turn.
    async fn wait(&mut self) {
        let wakeups = [self.agent.next_wakeup(), self.executor.next_wakeup()];
        let delay = match wakeups.into_iter().flatten().min() {
            Some(at) => Duration::from_micros(at.0.saturating_sub(clock::boot().0)),
            None => Duration::MAX,
        };
        if let Ok(Some(event)) = timeout(delay, self.events.recv()).await {
            self.handle(event);
        }
        while let Ok(event) = self.events.try_recv() {
            self.handle(event);
        }
    }

    fn handle(&mut self, event: DaemonEvent) {
        match event {
            DaemonEvent::Opened(stream, sender) => {
                self.lease_stream = Some((stream, sender));
                self.inputs.push(AgentInput::Connected {
                    stream,
                    local_session: None,
                });
            }
            DaemonEvent::Received(stream, message) => {
                self.inputs.push(AgentInput::Received { stream, message });
            }
            DaemonEvent::UndecodableStart(outcome) => {
                self.inputs.push(AgentInput::UndecodableStart(outcome));
            }
            DaemonEvent::Closed(stream) => {
                self.close(stream);
                self.inputs.push(AgentInput::Disconnected { stream });
            }
            DaemonEvent::RunsRemoved(_, _, reply) => {
                // There are no files to delete. Sending fails only if the connection has ended.
                let _ = reply.send(Vec::new());
            }
            DaemonEvent::HasExclusiveTrials(reply) => {
                let _ = reply.send(self.agent.has_exclusive_trials());
            }
            // These concern log files, processes and signals, which a simulated worker lacks.
            DaemonEvent::ListHeld(_)
            | DaemonEvent::Wake
            | DaemonEvent::Terminate
            | DaemonEvent::Interrupt => {}
        }
    }

    /// Lets the agent and the executor answer each other until neither has more to say.
    fn turn(&mut self) -> Result<(), Error> {
        let now = clock::now();
        let mut outputs = Vec::new();
        loop {
            self.agent.turn(now, &mut self.inputs, &mut outputs);
            for output in outputs.drain(..) {
                self.perform(output, now)?;
            }
            self.executor.advance(now, &mut self.inputs);
            if self.inputs.is_empty() {
                return Ok(());
            }
        }
    }

    fn perform(&mut self, output: AgentOutput, now: Now) -> Result<(), Error> {
        match output {
            AgentOutput::Send { stream, message } => {
                if let Some((current, sender)) = &self.lease_stream
                    && *current == stream
                {
                    sender.send(message);
                }
            }
            AgentOutput::Close { stream, .. } => self.close(stream),
            AgentOutput::Run(start) => self.executor.accept(start, &mut self.inputs),
            AgentOutput::Stop { fence, .. } => self.executor.stop(fence, now, &mut self.inputs),
            AgentOutput::Recall(fences) => {
                for fence in fences {
                    self.executor.recall(fence, &mut self.inputs);
                }
            }
            AgentOutput::ExclusiveDeadline(at) => self.executor.exclusive_deadline = Some(at),
            AgentOutput::PassBarrier(_)
            | AgentOutput::PrefetchInputs(_)
            | AgentOutput::Forget(_)
            | AgentOutput::Progress(_)
            | AgentOutput::SetCleaningUp { .. }
            | AgentOutput::ReleaseResidents(_) => {}
            AgentOutput::Rejoin => {
                let message = "a simulated worker was removed or revoked during the load test";
                return Err(Error::new(Code::Forbidden, message)
                    .with_help("dagmar cluster audit    shows by whom"));
            }
        }
        Ok(())
    }

    fn close(&mut self, stream: StreamNo) {
        self.lease_stream.take_if(|(current, _)| *current == stream);
    }
}
