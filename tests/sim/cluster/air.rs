//! The environment of all simulated machines: time, randomness, network, streams and checkers.

use dagmar_common::ids::{Fence, Incarnation, ReplicaId, StreamNo, WorkerId};
use dagmar_common::lease::{FromWorker, Sequenced, ToWorker};
use dagmar_common::level::{LEVEL, TEST_LEVEL};
use dagmar_common::time::{BootTime, Span};
use dagmar_worker_core::Stop;

use super::network::{Network, NetworkMessage, Place};
use super::promises::GuaranteeChecker;
use super::witness::Witness;
use crate::history::History;
use crate::judge::Judge;
use crate::linear;
use crate::random::Random;
use crate::streams::{Stream, Streams};
use crate::working::Worker;

/// Counters of one seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimCounters {
    pub time: Span,
    pub faults: u64,
    pub crashes: u64,
    pub swaps: u64,
    pub partitions: u64,
    /// Leaderships that started.
    pub reigns: u64,
    /// Entries that a leader of this version created for members of the previous version.
    pub for_older: u64,
    pub installs: u64,
    /// Processes that halted because their disk hung.
    pub halts: u64,
    pub clones: u64,
    pub rejoined: u64,
    /// Replica messages that their receiver refused.
    pub refused: u64,
    pub saves: u64,
    /// Streams that an agent or a leader closed.
    pub endings: u64,
    /// Processes of at-most-once trials.
    pub ran_once: u64,
    /// Trials that were stopped while their files were being staged or stored.
    pub given_up: u64,
}

pub struct SimEnvironment {
    /// The global simulated time.
    pub now: BootTime,
    pub random: Random,
    pub history: History,
    pub network: Network,
    pub streams: Streams,
    /// The replica of each node.
    pub members: Vec<ReplicaId>,
    /// The feature level that the binary on each machine supports.
    pub levels: Vec<u32>,
    pub witness: Witness,
    pub promises: GuaranteeChecker,
    pub judge: Judge,
    pub seen: linear::History,
    pub told: SimCounters,
}

impl SimEnvironment {
    pub fn new(members: Vec<ReplicaId>, mut random: Random) -> Self {
        SimEnvironment {
            now: BootTime(1_000_000),
            network: Network::draw(&mut random),
            // Some clusters start at the lower level, and are upgraded at restarts.
            levels: vec![random.pick(&[LEVEL, TEST_LEVEL, TEST_LEVEL, TEST_LEVEL]); members.len()],
            random,
            history: History::default(),
            streams: Streams::default(),
            members,
            witness: Witness::default(),
            promises: GuaranteeChecker::default(),
            judge: Judge::default(),
            seen: linear::History::default(),
            told: SimCounters::default(),
        }
    }

    pub fn note(&mut self, line: impl FnOnce() -> String) {
        self.history.note(self.now, line);
    }

    pub fn send(&mut self, from: Place, to: Place, payload: NetworkMessage) {
        self.network.send((from, to), payload, self.now, &mut self.random);
    }

    pub fn say_to_leader(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        self.streams.say_to_leader(stream, message);
        self.plan(stream, Span(0));
    }

    pub fn say_to_worker(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        self.streams.say_to_worker(stream, message);
        self.plan(stream, Span(0));
    }

    /// Closes the leader's end. The worker notices after `silence`, and after all in-flight
    /// messages.
    pub fn leader_leaves(&mut self, stream: StreamNo, silence: Span) {
        self.streams.leader_leaves(stream);
        self.plan(stream, silence);
    }

    pub fn worker_leaves(&mut self, stream: StreamNo, silence: Span) {
        self.streams.worker_leaves(stream);
        self.plan(stream, silence);
    }

    pub fn cut_stream(&mut self, stream: StreamNo) {
        let (leader, worker) = (self.random.below(4), self.random.below(4));
        self.streams.cut(stream, leader, worker);
        self.plan(stream, Span(0));
    }

    /// Schedules the arrival of all in-flight messages.
    fn plan(&mut self, number: StreamNo, silence: Span) {
        let Some(stream) = self.streams.all.get_mut(&number) else { return };
        let (network, random) = (&self.network, &mut self.random);
        let now = self.now + silence;
        if stream.has_for_leader() && stream.leader_hears_at.is_none() {
            stream.leader_hears_at = Some(now + network.delay(random));
        }
        if stream.has_for_worker() && stream.worker_hears_at.is_none() {
            stream.worker_hears_at = Some(now + network.delay(random));
        }
    }

    pub fn stream_arrives_at(&self) -> Option<BootTime> {
        let streams = self.streams.all.values();
        streams
            .flat_map(|stream| stream.leader_hears_at.into_iter().chain(stream.worker_hears_at))
            .min()
    }

    /// Returns the streams with a delivery due now, and the receiving end. During a partition,
    /// messages wait: a stream can only lose its tail.
    pub fn streams_due(&mut self) -> Vec<(StreamNo, Place)> {
        let mut due = Vec::new();
        for (number, stream) in &mut self.streams.all {
            let (node, worker) = (Place::Node(stream.node), Place::Worker(stream.worker));
            let now = self.now;
            let mut look = |at: &mut Option<BootTime>, from, to| {
                if at.is_none_or(|at| at > now) {
                    return;
                }
                *at = self.network.cut_until(from, to, now);
                if at.is_none() {
                    due.push((*number, to));
                }
            };
            look(&mut stream.leader_hears_at, worker, node);
            look(&mut stream.worker_hears_at, node, worker);
        }
        due
    }

    /// Draws how many waiting messages arrive together.
    pub fn batch(&mut self) -> usize {
        1 + self.random.below(8)
    }

    pub fn stream(&mut self, number: StreamNo) -> Option<&mut Stream> {
        self.streams.all.get_mut(&number)
    }

    /// Schedules the arrival of the messages that remain after a delivery.
    pub fn schedule_remaining(&mut self, stream: StreamNo) {
        self.plan(stream, Span(0));
    }

    /// Collects a host's counters, and reports its new processes to the checker.
    pub fn saw(&mut self, worker: &mut Worker) {
        self.told.given_up += std::mem::take(&mut worker.stages.given_up);
        for (attempt, fence) in worker.executor.ran_once.drain(..) {
            self.told.ran_once += 1;
            self.judge.ran_once(attempt, fence);
        }
    }

    /// Asserts that a worker may stop this trial. Its own live and uncancelled leases must keep
    /// running. So must trials that wait under this fence: the worker may get them back, or be the
    /// first to report.
    pub fn stopped(&self, worker: WorkerId, incarnation: Incarnation, fence: Fence, why: Stop) {
        let shadow = &self.witness.shadow;
        let Some(number) = shadow.worker_no(worker) else { return };
        assert!(!shadow.waits_under(number, fence), "fence {fence} waits and is stopped: {why:?}");
        let is_newest = shadow.worker(number).is_some_and(|one| one.incarnation == incarnation);
        let lease = shadow.lease(fence).filter(|lease| lease.worker == number && is_newest);
        let may = lease.is_none_or(|lease| lease.is_cancelled);
        assert!(may, "live lease {fence} is stopped: {why:?}");
    }
}
