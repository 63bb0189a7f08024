//! A malicious worker. It holds no lease, and sends well-formed messages about the past, present
//! and future leases of others.

use dagmar_raft::member::StreamEvent;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, Incarnation, RunNo, StreamNo, WorkerId};
use dagmar_types::lease::{
    ExitReason, FromWorker, Heartbeat, HeldFence, Hello, LeaseState, LeaseVerdict, Outcome,
    ResidentFunction, ReturnedLease, Sequenced, StartedTrial, ToWorker, TrialStatus,
};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{BootTime, Span, WallTime};
use dagmar_types::value::Value;

use super::environment::SimEnvironment;
use super::network::ENDPOINTS_MAX;
use super::node::Node;
use crate::pipelines::OUTPUT_NAMES;
use crate::random::Random;

pub const INTRUDER: WorkerId = WorkerId(0xbad << 48);
/// Its place in the network, which no honest worker has.
pub const INTRUDER_MACHINE: usize = ENDPOINTS_MAX - 1;

pub struct Intruder {
    /// Its own, so that its choices do not depend on those of the cluster.
    random: Random,
    incarnation: Incarnation,
    connection: Option<Connection>,
    pub next_wake: BootTime,
}

struct Connection {
    stream: StreamNo,
    sent: u64,
    is_answered: bool,
    /// What it has claimed to run. A wrong checksum would only get its stream closed.
    started: SortedSet<Fence>,
}

impl Intruder {
    pub fn new(seed: u64) -> Self {
        Intruder {
            random: Random::new(seed ^ 0xbad),
            incarnation: Incarnation {
                number: 1,
                nonce: 1,
            },
            connection: None,
            next_wake: BootTime(0),
        }
    }

    pub fn step(&mut self, nodes: &mut [Node], env: &mut SimEnvironment) {
        if env.now < self.next_wake {
            return;
        }
        self.next_wake = env.now + Span::from_millis(self.random.pick(&[1, 20, 200, 1_000]));

        if self.connection.is_none() {
            self.connect(nodes, env);
        } else if self.random.chance(1, 50) {
            self.disconnect(env);
        } else {
            self.attack(env);
        }
    }

    /// The leader must never treat a lease as the intruder's.
    pub fn on_message(&mut self, stream: StreamNo, message: &ToWorker) {
        if let Some(connection) = &mut self.connection {
            connection.is_answered |= connection.stream == stream;
        }

        let has_lease = match message {
            ToWorker::Start(_) | ToWorker::Cancel(_) | ToWorker::Recall(_) => true,
            ToWorker::HelloResponse(response) => response
                .verdicts
                .iter()
                .any(|(_, verdict)| matches!(verdict, LeaseVerdict::Keep | LeaseVerdict::Cancel)),
            _ => false,
        };
        assert!(!has_lease, "the intruder has got a lease: {message:?}");
    }

    pub fn on_disconnect(&mut self, stream: StreamNo) {
        self.connection
            .take_if(|connection| connection.stream == stream);
    }

    /// Leaves for good, at the end of the fault phase.
    pub fn leave(&mut self, env: &mut SimEnvironment) {
        self.disconnect(env);
        self.next_wake = BootTime(u64::MAX);
    }

    fn disconnect(&mut self, env: &mut SimEnvironment) {
        if let Some(connection) = self.connection.take() {
            env.close_worker_end(connection.stream, Span(0));
        }
    }

    fn connect(&mut self, nodes: &mut [Node], env: &mut SimEnvironment) {
        let is_serving = |node: &Node| node.is_leader() && !node.is_paused(env.now);
        let Some(leader) = nodes.iter().position(is_serving) else {
            return;
        };
        let stream = env.streams.open(leader, INTRUDER_MACHINE);
        nodes[leader].on_stream_event(stream, StreamEvent::Opened, env.now);

        let hello = self.draw_hello(env.replication_checker.last_fence());
        let running = hello
            .held
            .iter()
            .filter(|held| held.state == LeaseState::Running);
        let started = running.map(|held| held.fence).collect();
        self.connection = Some(Connection {
            stream,
            sent: 0,
            is_answered: false,
            started,
        });

        let message = FromWorker::Hello(Box::new(hello));
        env.send_to_leader(
            stream,
            Sequenced {
                sequence: 0,
                message,
            },
        );
    }

    fn draw_hello(&mut self, latest: Fence) -> Hello {
        self.incarnation.number += u64::from(self.random.chance(1, 4));

        let mut held = Vec::new();
        for fence in self.draw_fences(latest) {
            let states = [
                LeaseState::Queued,
                LeaseState::Running,
                LeaseState::Running,
                LeaseState::Finished,
            ];
            held.push(HeldFence {
                fence,
                state: self.random.pick(&states),
            });
        }

        let mut hello = Hello {
            worker: INTRUDER,
            incarnation: self.incarnation,
            name: "intruder".to_owned(),
            resources: vec![("memory".to_owned(), u64::MAX)],
            lost_after: Some(Span(u64::MAX)),
            held,
            ..Hello::default()
        };

        // It either serves a namespace without runs, or the victims' namespace without CPUs.
        if self.random.chance(1, 2) {
            hello.namespaces = NamespaceSet::single("red".parse().expect("the name is valid"));
            hello.cpu_millis = u32::MAX;
        }
        hello
    }

    fn attack(&mut self, env: &mut SimEnvironment) {
        let fences = self.draw_fences(env.replication_checker.last_fence());
        let Some(connection) = &mut self.connection else {
            return;
        };
        let random = &mut self.random;

        let message = match random.below(8) {
            0 if connection.is_answered => FromWorker::Heartbeat(connection.heartbeat()),
            1 => {
                connection.started.extend(&fences);
                let start = |fence: &Fence| StartedTrial {
                    fence: *fence,
                    started_at: WallTime(1),
                };
                FromWorker::Started(fences.iter().map(start).collect())
            }
            2 => {
                let run = RunNo(random.below(100) as u64);
                FromWorker::Idle(ResidentFunction {
                    run,
                    path: Some("m:f".into()),
                })
            }
            3 => {
                connection.started.retain(|fence| !fences.contains(fence));
                let returned = fences.iter().map(|fence| forge_return(*fence, random));
                FromWorker::Returned(returned.collect())
            }
            _ => {
                connection.started.retain(|fence| !fences.contains(fence));
                let outcomes = fences.iter().map(|fence| forge_outcome(*fence, random));
                FromWorker::Outcomes(outcomes.collect())
            }
        };

        connection.sent += 1;
        env.send_to_leader(
            connection.stream,
            Sequenced {
                sequence: connection.sent,
                message,
            },
        );
    }

    /// Fences are consecutive, so anybody who has seen one can guess those around it.
    fn draw_fences(&mut self, latest: Fence) -> SortedSet<Fence> {
        let first = match self.random.below(4) {
            0 => self.random.below(latest.0 as usize) as u64,
            1 => latest.0.saturating_sub(4),
            _ => latest.0 + 1,
        };
        let count = 1 + self.random.below(6) as u64;
        let mut fences: SortedSet<Fence> = (first..first + count).map(Fence).collect();
        if self.random.chance(1, 20) {
            fences.extend([Fence(0), Fence(u64::MAX)]);
        }
        fences
    }
}

impl Connection {
    fn heartbeat(&self) -> Heartbeat {
        let started_checksum = self.started.iter().fold(0, |sum, fence| sum ^ fence.hash());
        Heartbeat {
            received: 0,
            sent: self.sent,
            started_checksum,
        }
    }
}

fn forge_return(fence: Fence, random: &mut Random) -> ReturnedLease {
    if random.chance(1, 3) {
        ReturnedLease::not_staged(fence, "forged")
    } else {
        ReturnedLease::new(fence, random.chance(1, 2))
    }
}

fn forge_outcome(fence: Fence, random: &mut Random) -> Outcome {
    let statuses = [
        TrialStatus::Succeeded,
        TrialStatus::Cancelled,
        TrialStatus::Failed(ExitReason::OutOfMemory),
    ];
    let output = OutputValue {
        name: random.pick(&OUTPUT_NAMES).into(),
        value: Value::infer("forged"),
        source: OutputSource::File,
    };
    Outcome {
        fence,
        status: random.pick(&statuses),
        started_at: WallTime(i64::MAX),
        duration: Span(u64::MAX),
        outputs: vec![output],
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}
