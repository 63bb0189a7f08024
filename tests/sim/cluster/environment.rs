//! The environment of all simulated machines: time, randomness, network, streams and checkers.

use dagmar_leases::StopCause;
use dagmar_types::ids::{Fence, Incarnation, ReplicaId, StreamNo, WorkerId};
use dagmar_types::lease::{FromWorker, Sequenced, ToWorker};
use dagmar_types::rule_level::{LEVEL, TEST_LEVEL};
use dagmar_types::time::{BootTime, Span};

use super::event_checker::EventChecker;
use super::guarantee_checker::GuaranteeChecker;
use super::intrusion_checker::IntrusionChecker;
use super::network::{Endpoint, Network, NetworkMessage};
use super::replication_checker::ReplicationChecker;
use crate::added_work::judge::AddedWorkJudge;
use crate::lease_checker::LeaseChecker;
use crate::linearizability;
use crate::partitions::judge::Judge;
use crate::random::Random;
use crate::streams::{Stream, Streams};
use crate::trace::Trace;
use crate::worker::Worker;

/// Counters of one seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimCounters {
    pub time: Span,
    pub faults: u64,
    pub crashes: u64,
    pub state_restores: u64,
    pub partitions: u64,
    /// Leaderships that started.
    pub elections: u64,
    /// Entries that a leader of this version created for members of the previous version.
    pub downlevel_entries: u64,
    pub snapshots_installed: u64,
    /// Processes that halted because their disk hung.
    pub halts: u64,
    pub clones: u64,
    pub rejoins: u64,
    /// Replica messages that their receiver refused.
    pub rejected_messages: u64,
    pub snapshots_saved: u64,
    /// Streams that an agent or a leader closed.
    pub closed_streams: u64,
    /// Processes of at-most-once trials.
    pub at_most_once_starts: u64,
    /// Trials that were stopped while their files were being staged or stored.
    pub aborted_stages: u64,
}

pub struct SimEnvironment {
    /// The global simulated time.
    pub now: BootTime,
    pub random: Random,
    pub trace: Trace,
    pub network: Network,
    pub streams: Streams,
    /// The replica of each node.
    pub members: Vec<ReplicaId>,
    /// The feature level that the binary on each machine supports.
    pub levels: Vec<u32>,
    pub replication_checker: ReplicationChecker,
    pub guarantee_checker: GuaranteeChecker,
    pub lease_checker: LeaseChecker,
    pub event_checker: EventChecker,
    /// Takes the place of the event checker in a simulation with partitions.
    pub partition_judge: Option<Judge>,
    /// Only in simulations of calls and streams.
    pub added_work_judge: Option<AddedWorkJudge>,
    /// Only in simulations with an intruder.
    pub intrusion_checker: Option<IntrusionChecker>,
    pub history: linearizability::History,
    pub counters: SimCounters,
}

impl SimEnvironment {
    pub fn new(members: Vec<ReplicaId>, mut random: Random) -> Self {
        SimEnvironment {
            now: BootTime(1_000_000),
            network: Network::draw(&mut random),
            // Some clusters start at the lower level, and are upgraded at restarts.
            levels: vec![random.pick(&[LEVEL, TEST_LEVEL, TEST_LEVEL, TEST_LEVEL]); members.len()],
            random,
            trace: Trace::default(),
            streams: Streams::default(),
            members,
            replication_checker: ReplicationChecker::default(),
            guarantee_checker: GuaranteeChecker::default(),
            lease_checker: LeaseChecker::default(),
            event_checker: EventChecker::default(),
            partition_judge: None,
            added_work_judge: None,
            intrusion_checker: None,
            history: linearizability::History::default(),
            counters: SimCounters::default(),
        }
    }

    pub fn log(&mut self, line: impl FnOnce() -> String) {
        self.trace.log(self.now, line);
    }

    pub fn send(&mut self, from: Endpoint, to: Endpoint, payload: NetworkMessage) {
        self.network
            .send((from, to), payload, self.now, &mut self.random);
    }

    pub fn send_to_leader(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        self.streams.send_to_leader(stream, message);
        self.schedule_delivery(stream, Span(0));
    }

    pub fn send_to_worker(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        self.streams.send_to_worker(stream, message);
        self.schedule_delivery(stream, Span(0));
    }

    /// Closes the leader's end. The worker notices after `detection_delay`, and after all in-flight
    /// messages.
    pub fn close_leader_end(&mut self, stream: StreamNo, detection_delay: Span) {
        self.streams.close_leader_end(stream);
        self.schedule_delivery(stream, detection_delay);
    }

    pub fn close_worker_end(&mut self, stream: StreamNo, detection_delay: Span) {
        self.streams.close_worker_end(stream);
        self.schedule_delivery(stream, detection_delay);
    }

    pub fn cut_stream(&mut self, stream: StreamNo) {
        let leader = self.random.below(4);
        let worker = self.random.below(4);
        self.streams.cut(stream, leader, worker);
        self.schedule_delivery(stream, Span(0));
    }

    /// Schedules the arrival of all in-flight messages.
    fn schedule_delivery(&mut self, number: StreamNo, detection_delay: Span) {
        let Some(stream) = self.streams.all.get_mut(&number) else {
            return;
        };
        let network = &self.network;
        let random = &mut self.random;
        let now = self.now + detection_delay;
        if stream.has_for_leader() && stream.leader_delivery_at.is_none() {
            stream.leader_delivery_at = Some(now + network.delay(random));
        }
        if stream.has_for_worker() && stream.worker_delivery_at.is_none() {
            stream.worker_delivery_at = Some(now + network.delay(random));
        }
    }

    pub fn next_stream_delivery(&self) -> Option<BootTime> {
        let streams = self.streams.all.values();
        streams
            .flat_map(|stream| {
                stream
                    .leader_delivery_at
                    .into_iter()
                    .chain(stream.worker_delivery_at)
            })
            .min()
    }

    /// Returns the streams with a delivery due now, and the receiving end. During a partition,
    /// messages wait: a stream can only lose its tail.
    pub fn due_streams(&mut self) -> Vec<(StreamNo, Endpoint)> {
        let mut due = Vec::new();
        for (number, stream) in &mut self.streams.all {
            let node = Endpoint::Node(stream.node);
            let worker = Endpoint::Worker(stream.worker);
            let now = self.now;
            let mut poll = |at: &mut Option<BootTime>, from, to| {
                if at.is_none_or(|at| at > now) {
                    return;
                }
                *at = self.network.partitioned_until(from, to, now);
                if at.is_none() {
                    due.push((*number, to));
                }
            };
            poll(&mut stream.leader_delivery_at, worker, node);
            poll(&mut stream.worker_delivery_at, node, worker);
        }
        due
    }

    /// Draws how many waiting messages arrive together.
    pub fn draw_batch_size(&mut self) -> usize {
        1 + self.random.below(8)
    }

    pub fn stream(&mut self, number: StreamNo) -> Option<&mut Stream> {
        self.streams.all.get_mut(&number)
    }

    /// Schedules the arrival of the messages that remain after a delivery.
    pub fn schedule_remaining(&mut self, stream: StreamNo) {
        self.schedule_delivery(stream, Span(0));
    }

    /// Collects a host's counters, and reports its new processes to the checker.
    pub fn observe_worker(&mut self, worker: &mut Worker) {
        self.counters.aborted_stages += std::mem::take(&mut worker.stages.aborted);
        for (attempt, fence) in worker.executor.at_most_once_starts.drain(..) {
            self.counters.at_most_once_starts += 1;
            self.lease_checker.on_at_most_once_start(attempt, fence);
        }
    }

    /// Asserts that a worker may stop this trial. Its own live and uncancelled leases must keep
    /// running. So must trials that wait under this fence, until a committed entry refuses to give
    /// them back: the worker may be the first to report.
    pub fn check_stop(
        &self,
        worker: WorkerId,
        incarnation: Incarnation,
        fence: Fence,
        reason: StopCause,
    ) {
        let state = &self.replication_checker.state;
        let Some(number) = state.worker_no(worker) else {
            return;
        };
        let is_newest = state
            .worker(number)
            .is_some_and(|view| view.incarnation == incarnation);
        // A worker that was replaced or removed gets no answers, which such a step needs to finish.
        let adds_work = self
            .added_work_judge
            .as_ref()
            .is_some_and(|judge| judge.adds_work(fence));
        if adds_work && !is_newest {
            return;
        }
        assert!(
            !state.can_reacquire(number, fence) || self.lease_checker.is_killed(fence),
            "fence {fence} waits and is stopped: {reason:?}"
        );

        let lease = state
            .lease(fence)
            .filter(|lease| lease.worker == number && is_newest);
        let may_stop = lease.is_none_or(|lease| lease.is_cancelled);
        assert!(may_stop, "live lease {fence} is stopped: {reason:?}");
    }
}
