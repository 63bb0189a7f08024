//! The simulation of one seed: machines, clients and time, up to the final checks.

use dagmar_raft::member::StreamEvent;
use dagmar_types::ids::{ReplicaId, StreamNo};
use dagmar_types::limits::LEADER_SILENCE_TIMEOUT;
use dagmar_types::time::{BootTime, Span};

use super::added_work::propose_forgeries;
use super::clients::{Client, ResponseCounters};
use super::deployments::DeployedWorkload;
use super::environment::SimEnvironment;
use super::faults::FaultProfile;
use super::intruder::{INTRUDER_MACHINE, Intruder};
use super::intrusion_checker::IntrusionChecker;
use super::network::{Endpoint, InFlightMessage, NetworkMessage};
use super::node::Node;
use super::operator::Operator;
use super::partitions::PartitionWorkload;
use super::worker_machine::WorkerMachine;
use crate::executor::ProcessProfile;
use crate::pipelines::{GraphPool, OUTPUT_NAMES};
use crate::random::Random;
use crate::stages::Stages;
use crate::worker::Worker;

/// In the fault-free phase, every request must complete within this simulated time.
const RECOVERY_TIMEOUT: Span = Span::from_secs(4 * 3_600);
/// Interval for checking whether the fault-free phase is over.
const QUIESCENCE_POLL_INTERVAL: Span = Span::from_millis(100);
/// One in this many simulations cuts off all workers and clients at once. This is not an ordinary
/// fault: it takes so long that the others would occur less often.
const SITE_OUTAGE_ONE_IN: u64 = 11;
/// In one in this many simulations, steps have files that are staged before and stored after them.
const FILES_ONE_IN: u64 = 4;
/// In one in this many simulations, every process on the second worker fails.
const BROKEN_WORKER_ONE_IN: u64 = 7;
/// One in this many simulations with separate workers has a malicious one.
const INTRUDER_ONE_IN: u64 = 3;
/// This many steps without time advancing indicate a busy loop.
const BUSY_LOOP_STEPS: u32 = 2_000;

pub struct Simulation {
    pub env: SimEnvironment,
    pub nodes: Vec<Node>,
    pub workers: Vec<WorkerMachine>,
    intruder: Option<Intruder>,
    pub clients: Vec<Client>,
    pub response_counters: ResponseCounters,
    pub graphs: GraphPool,
    pub operator: Operator,
    /// Only some simulations have deployed pipelines.
    pub deployed: Option<DeployedWorkload>,
    pub partitioned: Option<PartitionWorkload>,
    pub fault_profile: FaultProfile,
    pub next_fault: BootTime,
    /// The time at which some simulations cut off all workers and clients.
    pub site_outage_at: Option<BootTime>,
    faults_stopped: bool,
    /// True in a deliberately broken simulation: no client gets a response.
    pub drops_responses: bool,
    pub recovery_timeout: Span,
    /// Steps since time last moved.
    stalled_steps: u32,
}

impl Simulation {
    pub fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let replicas = if random.chance(1, 4) { 1 } else { 3 };
        let has_local_worker = replicas == 1 && random.chance(1, 2);
        let voters: Vec<ReplicaId> = (1..=replicas).map(ReplicaId).collect();
        let millis: &[&[u64]] = &[&[1, 20, 400, 3_000, 8_000], &[1, 5, 20, 100], &[20, 400]];
        let profile = ProcessProfile {
            durations_millis: random.pick(millis),
            output_names: &OUTPUT_NAMES,
        };
        let worker = |number: usize, random: &mut Random| {
            let mut worker = Worker::new(number, random.pick(&[2_000, 4_000]));
            worker.executor.profile = profile;
            worker.executor.is_broken = number == 1 && seed % BROKEN_WORKER_ONE_IN == 5;
            if seed % FILES_ONE_IN == 3 {
                worker.stages = Stages::new(seed + number as u64);
            }
            worker
        };

        let nodes = (0..voters.len()).map(|index| {
            let local_worker = has_local_worker.then(|| worker(0, &mut random));
            Node::new(index, &voters, local_worker, &mut random)
        });
        let nodes = nodes.collect();
        let count = if has_local_worker {
            0
        } else {
            1 + random.below(4)
        };

        let workers = (0..count).map(|index| {
            let worker = worker(index, &mut random);
            WorkerMachine::new(index, worker, &mut random)
        });
        let workers = workers.collect();
        let clients = 2 + random.below(3);
        let think_time_millis = random.pick(&[30, 60, 120, 240]);
        let fault_profile = FaultProfile::draw(&mut random);

        let has_intruder = !has_local_worker && seed % INTRUDER_ONE_IN == 2;
        let mut env = SimEnvironment::new(voters, random);
        env.intrusion_checker = has_intruder.then(IntrusionChecker::default);
        Simulation {
            env,
            nodes,
            workers,
            intruder: has_intruder.then(|| Intruder::new(seed)),
            clients: (0..clients)
                .map(|index| Client::new(index, think_time_millis))
                .collect(),
            response_counters: ResponseCounters::default(),
            graphs: GraphPool::default(),
            operator: Operator::new(replicas),
            deployed: None,
            partitioned: None,
            fault_profile,
            next_fault: BootTime(0),
            site_outage_at: (seed % SITE_OUTAGE_ONE_IN == 4)
                .then(|| BootTime(seed % 97 * 1_000_000)),
            faults_stopped: false,
            drops_responses: false,
            recovery_timeout: RECOVERY_TIMEOUT,
            stalled_steps: 0,
        }
    }

    pub fn has_intruder(&self) -> bool {
        self.intruder.is_some()
    }

    pub fn verbose(mut self) -> Self {
        self.env.trace.is_verbose = true;
        self.env.replication_checker.is_exhaustive = true;
        self
    }

    /// Runs the fault phase for `span`, then the fault-free phase until nothing is left to do, then
    /// the final checks.
    pub fn run(&mut self, span: Span) {
        let started_at = self.env.now;
        self.run_for(span);
        self.end_faults();
        let until = self.env.now + self.recovery_timeout;
        let mut next_poll = self.env.now;
        while self.env.now < next_poll || !self.is_quiescent() {
            assert!(self.env.now < until, "{}", self.describe_pending_work());
            if self.env.now >= next_poll {
                next_poll = self.env.now + QUIESCENCE_POLL_INTERVAL;
            }
            self.step();
        }

        if self.env.random.chance(1, 4) {
            self.assert_stays_quiescent(|_| {});
        }
        self.env.counters.time = Span(self.env.now.0 - started_at.0);
        self.env.counters.snapshots_saved =
            self.nodes.iter().map(|node| node.machine.disk.saves).sum();
        self.run_final_checks();
    }

    /// Asserts that an idle cluster closes no stream.
    pub fn assert_stays_quiescent(&mut self, disturb: impl FnOnce(&mut Simulation)) {
        // Delayed effects of earlier faults show within this time.
        self.run_for(LEADER_SILENCE_TIMEOUT);
        disturb(self);
        let closed_streams = self.env.counters.closed_streams;
        self.run_for(LEADER_SILENCE_TIMEOUT);
        assert_eq!(
            self.env.counters.closed_streams, closed_streams,
            "a stream closed in the fault-free phase"
        );
        assert!(
            self.is_quiescent(),
            "the cluster became busy again: {}",
            self.describe_pending_work()
        );
    }

    fn run_for(&mut self, span: Span) {
        let until = self.env.now + span;
        while self.env.now < until {
            self.step();
        }
    }

    fn run_final_checks(&mut self) {
        for node in &mut self.nodes {
            let Some(process) = &mut node.process else {
                panic!("n{} is down", node.machine.index)
            };
            let applied_index = process.applied_index();
            let state = process.freeze();
            self.env.replication_checker.finish(applied_index, &state);
        }

        self.env
            .guarantee_checker
            .finish(&self.env.replication_checker.state);
        self.env.history.assert_linearizable();
        if let Some(checker) = &mut self.env.intrusion_checker {
            checker.finish(&mut self.env.replication_checker.state);
        }
        if let Some(deployed) = &self.deployed {
            self.env.event_checker.finish(deployed.final_time());
            deployed.destination.finish();
        }
    }

    fn describe_pending_work(&self) -> String {
        let shadow = &self.env.replication_checker.state;
        let runs: Vec<_> = shadow
            .runs()
            .map(|run| (run.run_id().clone(), run.counts()))
            .collect();
        let waiting: Vec<_> = self
            .clients
            .iter()
            .map(|client| !client.is_done())
            .collect();
        let busy: Vec<_> = self
            .workers
            .iter()
            .map(|machine| !machine.is_quiescent(self.env.now))
            .collect();
        let applied = |node: &Node| {
            node.process
                .as_ref()
                .map(|process| (process.is_up(), process.applied_index()))
        };

        let nodes: Vec<_> = self.nodes.iter().map(applied).collect();
        format!(
            "not quiescent: clients waiting: {waiting:?}, workers busy: {busy:?}, replicas \
             (leader, applied): {nodes:?} of {}, runs: {runs:?}",
            self.env.replication_checker.last_index()
        )
    }

    /// Forgets entries that precede the log of every replica.
    fn prune_checked_entries(&mut self) {
        let bases = self
            .nodes
            .iter()
            .map(|node| node.machine.disk.first_unapplied());
        if let Some(base) = bases.min() {
            self.env.replication_checker.forget_before(base);
        }
    }

    /// Moves time to the next event, and handles everything that is due then.
    fn step(&mut self) {
        let next = self.wakes_at();
        self.stalled_steps = if next > self.env.now {
            0
        } else {
            self.stalled_steps + 1
        };
        assert!(
            self.stalled_steps < BUSY_LOOP_STEPS,
            "busy loop: time does not advance"
        );

        self.env.now = self.env.now.max(next);
        let now = self.env.now;
        if !self.faults_stopped && now >= self.next_fault {
            self.inject_fault();
            self.prune_checked_entries();
        }

        if self
            .site_outage_at
            .take_if(|at| !self.faults_stopped && *at <= now)
            .is_some()
        {
            self.isolate_site();
        }

        self.deliver();
        for node in &mut self.nodes {
            if node.next_wake <= now {
                node.step(&mut self.env);
            }
        }

        for machine in &mut self.workers {
            if machine.next_wake <= now {
                machine.step(&mut self.nodes, &mut self.env);
            }
        }

        if let Some(intruder) = &mut self.intruder {
            intruder.step(&mut self.nodes, &mut self.env);
        }
        let exclusive_processes = self
            .workers
            .iter()
            .flat_map(|machine| machine.worker.executor.exclusive_trials());
        self.env.lease_checker.check_exclusive(exclusive_processes);
        propose_forgeries(&mut self.nodes, &mut self.env);
        self.operator.step(&mut self.nodes, &mut self.env);
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.step(&mut self.nodes, &mut self.env, self.faults_stopped);
        }
        if let Some(deployed) = &mut self.deployed {
            deployed.step(&mut self.nodes, now, self.faults_stopped);
        }

        for client in &mut self.clients {
            client.step(&mut self.graphs, &mut self.env);
        }
    }

    fn wakes_at(&self) -> BootTime {
        let next = self
            .site_outage_at
            .map_or(self.next_fault, |at| at.min(self.next_fault));
        let fault = (!self.faults_stopped).then_some(next);
        let operator = Some(self.operator.wakes_at());
        let events = [
            operator,
            self.env.network.next_delivery(),
            self.env.next_stream_delivery(),
            fault,
        ];
        let wakes = events.into_iter().flatten();
        let wakes = wakes.chain(self.nodes.iter().map(|node| node.next_wake));
        let wakes = wakes.chain(self.workers.iter().map(|machine| machine.next_wake));
        let wakes = wakes.chain(self.intruder.as_ref().map(|intruder| intruder.next_wake));
        let wakes = wakes.chain(self.clients.iter().map(Client::wakes_at));
        let wakes = wakes.chain(self.deployed.as_ref().map(DeployedWorkload::wakes_at));
        let wakes = wakes.chain(self.partitioned.as_ref().map(PartitionWorkload::wakes_at));
        wakes.fold(BootTime(u64::MAX), BootTime::min)
    }

    fn deliver(&mut self) {
        let now = self.env.now;
        while let Some((message, is_delivered)) =
            self.env.network.pop_due(now, &mut self.env.random)
        {
            let InFlightMessage { from, to, payload } = message;
            match (to, payload) {
                (
                    Endpoint::Node(index),
                    NetworkMessage::SnapshotStatus {
                        to, peer: about, ..
                    },
                ) if !is_delivered => {
                    // The sender sees the connection break.
                    let payload = NetworkMessage::SnapshotStatus {
                        to,
                        peer: about,
                        durable: false,
                    };
                    self.nodes[index].on_message(payload, &mut self.env);
                }
                (Endpoint::Node(index), payload @ NetworkMessage::Unreachable { .. }) => {
                    self.nodes[index].on_message(payload, &mut self.env);
                }
                (Endpoint::Node(index), payload) if !is_delivered => {
                    self.nodes[index].reject(payload, &mut self.env);
                }
                (Endpoint::Node(index), payload) => {
                    self.nodes[index].on_message(payload, &mut self.env)
                }
                (
                    Endpoint::Client(index),
                    NetworkMessage::Response {
                        ticket,
                        response: answer,
                    },
                ) if is_delivered && !self.drops_responses => {
                    self.clients[index].on_response(
                        ticket,
                        answer,
                        &mut self.env,
                        &mut self.response_counters,
                    );
                }
                _ => self
                    .env
                    .log(|| format!("a message from {from:?} to {to:?} is lost")),
            }
        }

        for (stream, to) in self.env.due_streams() {
            for _ in 0..self.env.draw_batch_size() {
                match to {
                    Endpoint::Node(index) => self.deliver_to_leader(index, stream),
                    Endpoint::Worker(INTRUDER_MACHINE) => self.deliver_to_intruder(stream),
                    Endpoint::Worker(index) => self.deliver_to_worker(index, stream),
                    Endpoint::Client(_) => {}
                }
            }
            self.env.schedule_remaining(stream);
        }
    }

    fn deliver_to_leader(&mut self, index: usize, number: StreamNo) {
        let Some(stream) = self
            .env
            .stream(number)
            .filter(|stream| stream.has_for_leader())
        else {
            return;
        };

        let event = match stream.to_leader.pop_front() {
            Some(message) => StreamEvent::Message(message),
            None => {
                self.env.close_leader_end(number, Span(0));
                StreamEvent::Closed
            }
        };
        self.nodes[index].on_stream_event(number, event, self.env.now);
    }

    fn deliver_to_worker(&mut self, index: usize, number: StreamNo) {
        let Some(stream) = self
            .env
            .stream(number)
            .filter(|stream| stream.has_for_worker())
        else {
            return;
        };
        match stream.to_worker.pop_front() {
            Some(message) => self.workers[index].on_message(number, message, &mut self.env),
            None => {
                self.env.close_worker_end(number, Span(0));
                self.workers[index].on_disconnect(number, &mut self.env);
            }
        }
    }

    fn deliver_to_intruder(&mut self, number: StreamNo) {
        let stream = self
            .env
            .stream(number)
            .filter(|stream| stream.has_for_worker());
        let Some((intruder, stream)) = self.intruder.as_mut().zip(stream) else {
            return;
        };

        match stream.to_worker.pop_front() {
            Some(message) => intruder.on_message(number, &message.message),
            None => {
                self.env.close_worker_end(number, Span(0));
                intruder.on_disconnect(number);
            }
        }
    }

    /// Ends all faults. One worker may stay down permanently.
    fn end_faults(&mut self) {
        self.faults_stopped = true;
        let now = self.env.now;
        self.env.log(|| "-- faults stop --".into());
        self.env.network.heal();
        self.operator.end_faults(now);
        if let Some(intruder) = &mut self.intruder {
            intruder.leave(&mut self.env);
        }

        for node in &mut self.nodes {
            node.machine.crash_plan.disarm();
            node.machine.disk.extra_latency = Span(0);
            node.machine.paused_until = now;
            node.next_wake = now;
        }

        for machine in &mut self.workers {
            machine.paused_until = now;
            machine.planned_crash = None;
            machine.next_wake = now;
        }

        if self.workers.len() > 1 && self.env.random.chance(1, 4) {
            let index = self.env.random.below(self.workers.len());
            let machine = &mut self.workers[index];
            machine.crash(crate::worker::WorkerFailure::Power, &mut self.env);
            machine.worker.is_gone = true;
        }

        for client in self.clients.iter_mut() {
            client.faults_stopped = true;
        }
    }

    /// True when nothing is left to do.
    fn is_quiescent(&self) -> bool {
        let last = self.env.replication_checker.last_index();
        let shadow = &self.env.replication_checker.state;
        shadow.runs().next().is_none()
            && self.clients.iter().all(Client::is_done)
            && self.operator.is_idle()
            && self
                .deployed
                .as_ref()
                .is_none_or(|deployed| deployed.is_idle(self.env.now))
            && self
                .partitioned
                .as_ref()
                .is_none_or(|partitioned| partitioned.is_idle(self.env.now))
            && self
                .workers
                .iter()
                .all(|machine| machine.is_quiescent(self.env.now))
            && self
                .nodes
                .iter()
                .any(|node| node.process.as_ref().is_some_and(|process| process.is_up()))
            && self.nodes.iter().all(|node| {
                node.process
                    .as_ref()
                    .is_some_and(|process| process.applied_index() == last)
                    && node
                        .machine
                        .local_worker
                        .as_ref()
                        .is_none_or(Worker::is_quiescent)
            })
    }
}
