//! Fault injection for one seed: which kinds occur, how often, and what each does.

use dagmar_types::time::{BootTime, Span};

use super::crash_points::{CRASH_POINTS, CrashPoint, Crashed};
use super::machine::HUNG_SYNC_TIME;
use super::network::Endpoint;
use super::operator::WorkerOperation;
use super::simulation::Simulation;
use super::worker_machine::{LONG_OUTAGE, PROCESS_EXTENSION, WorkerCrashPoint, WorkerMachine};
use crate::disk::{Crash, DiskCrashPoint};
use crate::random::Random;
use crate::worker::{Worker, WorkerFailure};

/// Time between two hung disks; the replica of a hung disk does nothing.
const HUNG_DISK_INTERVAL: Span = Span::from_secs(200);
/// A planned crash is cancelled after this time, since its crash point may never be reached.
const CRASH_PLAN_TTL: Span = Span::from_secs(20);
/// The same for a crash point that is rarely reached.
const RARE_CRASH_PLAN_TTL: Span = Span::from_secs(200);
/// Maximum number of cloned workers in one simulation.
const CLONES_MAX: u64 = 3;

/// How long workers and clients are cut off from all replicas, while their processes keep running.
const SITE_OUTAGE: Span = Span::from_secs(100);
const SITE_PROCESS_EXTENSION: Span = Span::from_secs(150);

/// Maximum number of removed workers in one simulation.
const REMOVALS_MAX: u64 = 4;

const CRASHES: [Crash; 3] = [Crash::Process, Crash::Process, Crash::Power];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One replica's process or machine crashes.
    Crash,
    /// All replicas lose power.
    Blackout,
    /// One replica is down until the others have truncated their logs, so it needs a snapshot.
    Straggler,
    /// A process is suspended while time advances.
    Pause,
    /// A state is replaced by one restored from its own snapshot.
    RestoreState,
    SlowDisk,
    /// A write takes longer than its process can wait.
    HungDisk,
    ClockJump,
    Partition,
    /// The leader hands over to another replica.
    TransferLeadership,
    /// A new replica permanently replaces an old one.
    ReplaceReplica,
    CrashWorker,
    PauseWorker,
    BreakStreams,
    /// A worker's state directory is copied, and a second worker starts from the copy.
    CloneWorker,
    /// A worker is drained or undrained.
    DrainWorker,
    /// A worker is removed, and joins again under another name.
    RemoveWorker,
}

const FAULTS: [Fault; 17] = [
    Fault::Crash,
    Fault::Blackout,
    Fault::Straggler,
    Fault::Pause,
    Fault::RestoreState,
    Fault::SlowDisk,
    Fault::HungDisk,
    Fault::ClockJump,
    Fault::Partition,
    Fault::TransferLeadership,
    Fault::ReplaceReplica,
    Fault::CrashWorker,
    Fault::PauseWorker,
    Fault::BreakStreams,
    Fault::CloneWorker,
    Fault::DrainWorker,
    Fault::RemoveWorker,
];

/// The frequency of each kind of fault in one seed. A seed without pauses reaches states that
/// others never reach.
#[derive(Debug)]
pub struct FaultProfile {
    weights: [u32; FAULTS.len()],
    mean_interval: Span,
    may_hang_at: BootTime,
}

impl FaultProfile {
    pub fn draw(random: &mut Random) -> Self {
        let mut weights = FAULTS.map(|_| random.pick(&[0, 1, 2, 4]));
        // Crashes and partitions matter most, so every seed has them.
        weights[0] = weights[0].max(3);
        weights[8] = weights[8].max(1);
        weights[11] = random.pick(&[1, 2, 4, 8]);
        let mean_interval = Span::from_millis(random.pick(&[1_500, 3_000, 6_000, 10_000]));
        FaultProfile {
            weights,
            mean_interval,
            may_hang_at: BootTime(0),
        }
    }

    pub fn draw_fault(&self, random: &mut Random) -> Fault {
        FAULTS[random.weighted(&self.weights).unwrap_or(0)]
    }

    pub fn draw_interval(&self, random: &mut Random) -> Span {
        Span(1 + random.below(2 * self.mean_interval.0 as usize) as u64)
    }
}

impl Simulation {
    pub fn inject_fault(&mut self) {
        let interval = self.fault_profile.draw_interval(&mut self.env.random);
        self.next_fault = self.env.now + interval;
        let fault = self.fault_profile.draw_fault(&mut self.env.random);
        self.env.log(|| format!("-- {fault:?} --"));
        let now = self.env.now;
        let nodes = self.nodes.len();
        let workers = self.workers.len();
        let random = &mut self.env.random;
        let node = random.below(nodes);
        let worker_index = random.below(workers);
        let needs_peers = nodes == 1
            && matches!(
                fault,
                Fault::TransferLeadership | Fault::Straggler | Fault::ReplaceReplica
            );
        if (workers == 0 && targets_workers(fault)) || needs_peers {
            return;
        }

        self.env.counters.faults += 1;
        match fault {
            Fault::Crash => self.plan_crash(node),
            Fault::Blackout => {
                for node in &mut self.nodes {
                    node.crashes_at = Some((now, Crashed(Crash::Power)));
                    node.next_wake = now;
                }
            }
            Fault::Straggler => self.make_straggler(node),
            Fault::Pause => {
                let machine = &mut self.nodes[node].machine;
                machine.paused_until = now + draw_pause(random);
                self.nodes[node].next_wake = self.nodes[node].machine.paused_until;
            }
            Fault::RestoreState => {
                if let Some(process) = &mut self.nodes[node].process {
                    process.restore_from_own_snapshot();
                    self.env.counters.state_restores += 1;
                }
            }
            Fault::SlowDisk => {
                let latency = Span::from_millis(random.pick(&[10, 200, 3_000]));
                self.slow_down_disk(node, latency, Span::from_secs(10));
            }
            Fault::HungDisk if now >= self.fault_profile.may_hang_at => {
                self.fault_profile.may_hang_at = now + HUNG_DISK_INTERVAL;
                self.slow_down_disk(node, HUNG_SYNC_TIME, Span::from_secs(5));
            }
            Fault::HungDisk => {}
            Fault::ClockJump => self.nodes[node].machine.clock.jump(random),
            Fault::Partition => self.partition(),
            Fault::TransferLeadership => {
                let to = self.env.members[node];
                let processes = self
                    .nodes
                    .iter_mut()
                    .filter_map(|node| node.process.as_mut());
                for process in processes {
                    process.transfer_leadership(to);
                }
            }
            Fault::ReplaceReplica => self.operator.replace(node, now),
            worker_fault => self.inject_worker_fault(worker_fault, worker_index),
        }
    }

    fn inject_worker_fault(&mut self, fault: Fault, index: usize) {
        let now = self.env.now;
        let random = &mut self.env.random;
        let machine = &mut self.workers[index];
        let id = machine.worker.id;
        match fault {
            Fault::PauseWorker => {
                // Some pauses are so long that the worker is declared lost.
                let is_long = random.chance(1, 8);
                let span = if is_long {
                    LONG_OUTAGE
                } else {
                    draw_pause(random)
                };
                if is_long {
                    machine.worker.executor.extend_exclusive(PROCESS_EXTENSION);
                }
                machine.paused_until = now + span;
                machine.next_wake = machine.next_wake.max(now);
            }
            Fault::BreakStreams => {
                for stream in self.env.streams.numbers() {
                    if self.env.random.chance(1, 2) {
                        self.env.cut_stream(stream);
                    }
                }
            }
            Fault::CloneWorker => self.clone_worker(index),
            Fault::DrainWorker => {
                self.operator
                    .request(id, WorkerOperation::SetDraining(random.chance(1, 2)), now)
            }
            Fault::RemoveWorker if self.operator.removed >= REMOVALS_MAX => {}
            Fault::RemoveWorker => self.operator.request(id, WorkerOperation::Remove, now),
            _ => self.crash_worker(index),
        }
    }

    fn plan_crash(&mut self, node: usize) {
        let now = self.env.now;
        let random = &mut self.env.random;
        let point = random.pick(&CRASH_POINTS);

        // A snapshot here has one or two chunks, and the next one is far away.
        let skips = match point {
            CrashPoint::OnDisk(
                DiskCrashPoint::HalfSaved
                | DiskCrashPoint::Untruncated
                | DiskCrashPoint::HalfReceived,
            )
            | CrashPoint::BeforeTruncate
            | CrashPoint::BeforeInstall
            | CrashPoint::Installed => 0,
            _ => random.below(4) as u32,
        };

        let crash = random.pick(&CRASHES);
        let node = &mut self.nodes[node];
        node.machine.crash_plan.arm(point, skips, Crashed(crash));
        node.disarm_at = now
            + if skips == 0 {
                RARE_CRASH_PLAN_TTL
            } else {
                CRASH_PLAN_TTL
            };
    }

    fn make_straggler(&mut self, straggler: usize) {
        let now = self.env.now;
        let env = &mut self.env;
        self.nodes[straggler].stop_until(now + Span::from_secs(60), env);
        if env.random.chance(1, 2) {
            let points = [
                CrashPoint::OnDisk(DiskCrashPoint::HalfReceived),
                CrashPoint::BeforeInstall,
                CrashPoint::Installed,
            ];
            let point = env.random.pick(&points);
            let crash = env.random.pick(&CRASHES);
            self.nodes[straggler]
                .machine
                .crash_plan
                .arm(point, 0, Crashed(crash));
            self.nodes[straggler].disarm_at = now + RARE_CRASH_PLAN_TTL;
        }

        for (index, node) in self
            .nodes
            .iter_mut()
            .enumerate()
            .filter(|(index, _)| *index != straggler)
        {
            let at = now + Span::from_secs(30 + 10 * index as u64);
            node.crashes_at = Some((at, Crashed(Crash::Process)));
            node.next_wake = node.next_wake.min(at);
        }
    }

    fn slow_down_disk(&mut self, node: usize, latency: Span, duration: Span) {
        let node = &mut self.nodes[node];
        node.machine.disk.extra_latency = latency;
        node.slow_until = self.env.now + duration;
    }

    fn crash_worker(&mut self, machine: usize) {
        let env = &mut self.env;
        let machine = &mut self.workers[machine];
        let failures = [
            WorkerFailure::Daemon,
            WorkerFailure::Supervisor,
            WorkerFailure::Daemon,
            WorkerFailure::Power,
        ];
        match env.random.below(4) {
            0 => {
                let failure = env.random.pick(&failures);
                machine.crash(failure, env);
            }
            1 => {
                machine.planned_crash =
                    Some((WorkerCrashPoint::UnreadRequest, env.random.pick(&failures)))
            }
            // After a power failure no exclusive process would be left.
            _ => {
                machine.planned_crash = Some((
                    WorkerCrashPoint::ExclusiveRunning,
                    env.random.pick(&failures[..2]),
                ))
            }
        }
    }

    fn clone_worker(&mut self, original: usize) {
        if self.env.counters.clones >= CLONES_MAX {
            return;
        }
        self.env.counters.clones += 1;
        let salt = self.env.random.next();
        let worker = Worker::clone_of(&self.workers[original].worker, salt);
        let index = self.workers.len();
        let mut clone = WorkerMachine::new(index, worker, &mut self.env.random);
        clone.next_wake = self.env.now;
        self.env
            .log(|| format!("w{index} is a copy of w{original}"));
        self.workers.push(clone);
    }

    /// Cuts the network in a random shape: one machine in one or both directions, two halves, or
    /// single links.
    fn partition(&mut self) {
        self.env.counters.partitions += 1;
        let endpoints = self.endpoints();
        let random = &mut self.env.random;
        let duration = Span::from_millis(random.pick(&[300, 1_000, 3_000, 12_000, 40_000]));
        let shape = random.below(5);
        let nodes = self.nodes.len();
        let isolated = if random.chance(3, 4) {
            random.below(nodes)
        } else {
            random.below(endpoints.len())
        };

        let isolated = endpoints[isolated];
        let sides: Vec<bool> = endpoints.iter().map(|_| random.chance(1, 2)).collect();
        for (from, from_side) in endpoints.iter().zip(&sides) {
            for (to, to_side) in endpoints.iter().zip(&sides) {
                let is_cut = match shape {
                    0 => (*from == isolated) != (*to == isolated),
                    1 => *from == isolated && *to != isolated,
                    2 => *to == isolated && *from != isolated,
                    3 => from_side != to_side,
                    _ => from != to && random.chance(1, 2),
                };
                if is_cut {
                    self.env.network.block(*from, *to, self.env.now + duration);
                }
            }
        }

        if self.env.random.chance(1, 2) {
            // Some connections break at once.
            for stream in self.env.streams.numbers() {
                let ends = self
                    .env
                    .stream(stream)
                    .map(|stream| (stream.node, stream.worker));
                let Some((node, worker)) = ends else { continue };
                let node = Endpoint::Node(node);
                let worker = Endpoint::Worker(worker);
                let now = self.env.now;
                let network = &self.env.network;
                let is_blocked = |from, to| network.partitioned_until(from, to, now).is_some();
                if (is_blocked(node, worker) || is_blocked(worker, node))
                    && self.env.random.chance(1, 2)
                {
                    self.env.cut_stream(stream);
                }
            }
        }
    }

    /// Cuts all workers and clients off from the replicas until the workers are declared lost.
    /// Their processes keep running, and nobody cancels them.
    pub fn isolate_site(&mut self) {
        self.env
            .log(|| "-- all workers and clients are cut off --".to_owned());
        self.env.counters.faults += 1;
        self.env.counters.partitions += 1;
        for machine in &mut self.workers {
            machine.worker.executor.extend_all(SITE_PROCESS_EXTENSION);
        }

        let until = self.env.now + SITE_OUTAGE;
        // A leader must last long enough to declare a worker lost.
        self.next_fault = until + Span::from_secs(2);
        let is_node = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Node(_));
        let (nodes, others): (Vec<_>, Vec<_>) = self.endpoints().into_iter().partition(is_node);
        for (node, other) in nodes
            .iter()
            .flat_map(|node| others.iter().map(move |to| (node, to)))
        {
            self.env.network.block(*node, *other, until);
            self.env.network.block(*other, *node, until);
        }
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let nodes = (0..self.nodes.len()).map(Endpoint::Node);
        let workers = (0..self.workers.len()).map(Endpoint::Worker);
        nodes
            .chain(workers)
            .chain((0..self.clients.len()).map(Endpoint::Client))
            .collect()
    }
}

fn targets_workers(fault: Fault) -> bool {
    use Fault::{BreakStreams, CloneWorker, CrashWorker, DrainWorker, PauseWorker, RemoveWorker};
    matches!(
        fault,
        CrashWorker | PauseWorker | BreakStreams | CloneWorker | DrainWorker | RemoveWorker
    )
}

fn draw_pause(random: &mut Random) -> Span {
    Span::from_millis(if random.chance(1, 8) {
        random.pick(&[12_000, 40_000])
    } else {
        random.pick(&[20, 50, 200, 1_000, 4_000])
    })
}
