//! One replica: its machine, its process, and how that process crashes and restarts.

use dagmar_raft::member::{SnapshotPolicy, StreamEvent};
use dagmar_raft::replica::RecoveredLog;
use dagmar_types::ids::{LogIndex, ReplicaId, StreamNo};
use dagmar_types::time::{BootTime, Span};

use super::clock::Clock;
use super::crash_points::{CrashPlan, CrashPoint, Crashed};
use super::environment::SimEnvironment;
use super::machine::ReplicaMachine;
use super::network::{Endpoint, NetworkMessage, ProcessId};
use super::process::ReplicaProcess;
use crate::disk::{Crash, Disk};
use crate::random::Random;
use crate::worker::Worker;

pub struct Node {
    pub machine: ReplicaMachine,
    /// The process, or none while it is down.
    pub process: Option<ReplicaProcess>,
    replica: ReplicaId,
    incarnation: u64,
    pub starts_at: BootTime,
    /// The time at which the process is killed.
    pub crashes_at: Option<(BootTime, Crashed)>,
    inbox: Vec<NetworkMessage>,
    pub disarm_at: BootTime,
    pub slow_until: BootTime,
    /// The next timer wake-up.
    pub next_wake: BootTime,
}

impl Node {
    pub fn new(
        index: usize,
        voters: &[ReplicaId],
        local_worker: Option<Worker>,
        random: &mut Random,
    ) -> Self {
        let machine = ReplicaMachine {
            index,
            is_single_replica: voters.len() == 1,
            clock: Clock::draw(random),
            disk: Disk::new(RecoveredLog::bootstrap(voters)),
            crash_plan: CrashPlan::default(),
            snapshot_policy: SnapshotPolicy {
                log_bytes_min: random.pick(&[1, 8, 64]) << 10,
                entries_retained: random.pick(&[0, 0, 10, 1_000]),
            },
            // Members of one cluster may have different settings.
            election_timeout: Span::from_millis(random.pick(&[300, 1_000, 1_000, 2_000])),
            apply_time: Span(random.pick(&[0, 20, 200])),
            paused_until: BootTime(0),
            max_applied: LogIndex(0),
            local_worker,
            stream_events: Vec::new(),
        };
        Node {
            machine,
            process: None,
            replica: voters[index],
            incarnation: 0,
            starts_at: BootTime(0),
            crashes_at: None,
            inbox: Vec::new(),
            disarm_at: BootTime(u64::MAX),
            slow_until: BootTime(0),
            next_wake: BootTime(0),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.process.as_ref().is_some_and(ReplicaProcess::is_leader)
    }

    pub fn is_up(&self) -> bool {
        self.process.as_ref().is_some_and(ReplicaProcess::is_up)
    }

    pub fn is_paused(&self, now: BootTime) -> bool {
        now < self.machine.paused_until
    }

    /// Receives a message; without a process it is refused.
    pub fn on_message(&mut self, payload: NetworkMessage, env: &mut SimEnvironment) {
        if self.process.is_some() && self.is_recipient(&payload) {
            self.inbox.push(payload);
            self.next_wake = self.next_wake.min(env.now);
        } else {
            self.reject(payload, env);
        }
    }

    /// False for a message to an earlier replica on this machine.
    fn is_recipient(&self, payload: &NetworkMessage) -> bool {
        match payload {
            NetworkMessage::Peer { to, .. } | NetworkMessage::Snapshot { to, .. } => {
                *to == self.replica
            }
            _ => true,
        }
    }

    /// Notifies the sender, as a broken connection would.
    pub fn reject(&self, payload: NetworkMessage, env: &mut SimEnvironment) {
        let (to, payload) = match payload {
            NetworkMessage::Snapshot { from, .. } => (
                from,
                NetworkMessage::SnapshotStatus {
                    to: from,
                    peer: self.replica,
                    durable: false,
                },
            ),
            NetworkMessage::Peer { from, .. } if env.random.chance(1, 4) => (
                from,
                NetworkMessage::Unreachable {
                    to: from,
                    peer: self.replica,
                },
            ),
            _ => return,
        };
        env.send(
            Endpoint::Node(self.machine.index),
            Endpoint::Node(to.node),
            payload,
        );
    }

    pub fn on_stream_event(&mut self, stream: StreamNo, event: StreamEvent, now: BootTime) {
        if self.process.is_some() {
            self.machine.stream_events.push((stream, event));
            self.next_wake = self.next_wake.min(now);
        }
    }

    /// Runs one turn of the process: all inputs, and all that follows from them.
    pub fn step(&mut self, env: &mut SimEnvironment) {
        if env.now >= self.disarm_at {
            self.machine.crash_plan.disarm();
            self.disarm_at = BootTime(u64::MAX);
        }
        if env.now >= self.slow_until {
            self.machine.disk.extra_latency = Span(0);
        }
        if let Some((_, crashed)) = self.crashes_at.take_if(|(at, _)| *at <= env.now) {
            self.crash(crashed, env);
        }

        if !self.is_paused(env.now)
            && let Err(crashed) = self.run_process(env)
        {
            self.crash(crashed, env);
        }
        self.next_wake = self.wakes_at(env.now);
    }

    fn wakes_at(&self, now: BootTime) -> BootTime {
        let crashes_at = self.crashes_at.map_or(BootTime(u64::MAX), |(at, _)| at);
        self.next_work_at(now).min(crashes_at)
    }

    fn next_work_at(&self, now: BootTime) -> BootTime {
        let machine = &self.machine;
        let Some(process) = &self.process else {
            return self.starts_at.max(machine.paused_until);
        };
        let member = process.wakes_at(machine, now);
        let others = machine
            .disk
            .wakes_at()
            .into_iter()
            .chain(machine.local_worker_wakes_at());
        others.fold(member, BootTime::min).max(machine.paused_until)
    }

    fn run_process(&mut self, env: &mut SimEnvironment) -> Result<(), Crashed> {
        let machine = &mut self.machine;
        let Some(process) = &mut self.process else {
            if env.now >= self.starts_at {
                self.incarnation += 1;
                if let Some(local_worker) = machine
                    .local_worker
                    .as_mut()
                    .filter(|local_worker| local_worker.agent.is_none())
                {
                    local_worker.start();
                }

                let node = machine.index;
                let number = self.incarnation;
                let id = ProcessId {
                    node,
                    incarnation: number,
                    replica: self.replica,
                };

                // A process may die in its first turn, as in any other.
                return self
                    .process
                    .insert(ReplicaProcess::start(id, machine, env))
                    .step(machine, env);
            }
            return Ok(());
        };

        machine.crash_plan.reach(CrashPoint::Anywhere)?;
        process.poll_disk(machine, env)?;
        for payload in self.inbox.drain(..) {
            process.on_message(payload, machine, env);
        }
        process.step(machine, env)
    }

    /// Starts a new replica with an empty disk on this machine. The cluster still has to add it.
    pub fn replace_with(&mut self, replica: ReplicaId, env: &mut SimEnvironment) {
        self.crash(Crashed(Crash::Process), env);
        self.replica = replica;
        self.machine.disk = Disk::new(RecoveredLog::joining());
        self.machine.max_applied = LogIndex(0);
        self.next_wake = self.starts_at;
    }

    /// Ends the process, and starts the next one at the given time.
    pub fn stop_until(&mut self, starts_at: BootTime, env: &mut SimEnvironment) {
        self.crash(Crashed(Crash::Process), env);
        self.starts_at = self.starts_at.max(starts_at);
        self.next_wake = self.starts_at;
    }

    fn crash(&mut self, Crashed(crash): Crashed, env: &mut SimEnvironment) {
        let Some(process) = self.process.take() else {
            return;
        };
        process.terminate(env);
        let machine = &mut self.machine;
        env.log(|| format!("-- n{} dies ({crash:?}) --", machine.index));
        env.counters.crashes += 1;
        machine.crash_plan.disarm();
        machine.disk.crash(crash, &mut env.random);

        // Without power, a machine cannot close its connections.
        let detection_delay = match crash {
            Crash::Process => Span(0),
            Crash::Power => Span::from_millis(env.random.pick(&[0, 2_000, 20_000])),
        };
        machine.close_all_streams(detection_delay, env);
        if let Some(local_worker) = &mut machine.local_worker {
            local_worker.crash_with_coordinator(crash == Crash::Power, &mut env.random);
        }

        for payload in std::mem::take(&mut self.inbox) {
            self.reject(payload, env);
        }
        let millis = if env.random.chance(1, 8) {
            env.random.pick(&[30_000, 100_000])
        } else {
            env.random.pick(&[1, 1, 500, 5_000])
        };

        self.starts_at = env.now + Span::from_millis(millis);
        if crash == Crash::Power {
            self.machine.clock.reboot(env.now);
        }
    }
}
