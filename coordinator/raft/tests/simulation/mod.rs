//! A simulation of a few replicas: network, disks, clients, and the invariants.

mod member;

use dagmar_raft::replica::{OutgoingMessage, RaftRole};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use member::Member;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskMode {
    Durable,
    /// Disks that report writes as durable at once, and lose unwritten ones in a power failure.
    LosesWrites,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub(crate) acknowledged: u64,
    pub(crate) dropped: u64,
    pub(crate) reads: u64,
    pub(crate) crashes: u64,
    pub(crate) partitions: u64,
    pub(crate) elections: u64,
    pub(crate) installs: u64,
}

impl Totals {
    #[allow(dead_code)] // Not every user of this module needs totals.
    pub fn add(&mut self, other: &Totals) {
        self.acknowledged += other.acknowledged;
        self.dropped += other.dropped;
        self.reads += other.reads;
        self.crashes += other.crashes;
        self.partitions += other.partitions;
        self.elections += other.elections;
        self.installs += other.installs;
    }
}

/// A random number generator with a seed.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % bound
    }

    /// True once in `times` calls on average.
    pub fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }
}

/// Checks the invariants on every output of the replicas.
#[derive(Debug, Default)]
pub struct Checker {
    leaders: SortedMap<Term, ReplicaId>,
    applied: SortedMap<LogIndex, (Term, Vec<u8>)>,
    /// Data of all proposals whose success was reported to the client.
    acknowledged: SortedSet<Vec<u8>>,
    acknowledged_up_to: LogIndex,
    dropped: SortedSet<Vec<u8>>,
}

impl Checker {
    fn record_leader(&mut self, term: Term, id: ReplicaId) -> Result<bool, String> {
        match self.leaders.insert(term, id) {
            Some(other) if other != id => Err(format!("{other} and {id} lead in term {term}")),
            previous => Ok(previous.is_none()),
        }
    }

    fn applied(&mut self, at: LogIndex, term: Term, data: &[u8]) -> Result<(), String> {
        if self.dropped.contains(data) {
            return Err(format!("entry {at} was reported as dropped"));
        }
        let entry = (term, data.to_vec());
        match self.applied.get(&at) {
            Some(existing) if *existing != entry => Err(format!("two entries at {at}")),
            Some(_) => Ok(()),
            None => {
                self.applied.insert(at, entry);
                Ok(())
            }
        }
    }

    fn acknowledge(&mut self, at: LogIndex, data: &[u8]) {
        self.acknowledged.insert(data.to_vec());
        self.acknowledged_up_to = self.acknowledged_up_to.max(at);
    }

    fn check_acknowledged_are_applied(&self) -> Result<(), String> {
        let applied: SortedSet<_> = self.applied.values().map(|(_, data)| data).collect();
        match self
            .acknowledged
            .iter()
            .find(|data| !applied.contains(data))
        {
            Some(lost) => Err(format!("{lost:?} was acknowledged and is lost")),
            None => Ok(()),
        }
    }
}

pub struct Simulation {
    now: u64,
    rng: Rng,
    members: Vec<Member>,
    /// Messages in flight: (arrival time, number) → (sender, message).
    network: SortedMap<(u64, u64), (ReplicaId, OutgoingMessage)>,
    sent: u64,
    partitions: SortedSet<(ReplicaId, ReplicaId)>,
    partitioned_until: u64,
    loss_percent: u64,
    delay_max: u64,
    checker: Checker,
    proposals: u64,
    has_faults: bool,
    pub(crate) totals: Totals,
}

impl Simulation {
    pub fn new(seed: u64, members: u64, disks: DiskMode) -> Self {
        let mut rng = Rng(seed);
        let ids: Vec<_> = (1..=members).map(ReplicaId).collect();
        let members = ids
            .iter()
            .map(|id| Member::new(*id, &ids, disks, &mut rng))
            .collect();
        Simulation {
            now: 0,
            members,
            network: SortedMap::new(),
            sent: 0,
            partitions: SortedSet::new(),
            partitioned_until: 0,
            loss_percent: rng.below(20),
            delay_max: 1 + rng.below(15),
            checker: Checker::default(),
            proposals: 0,
            has_faults: true,
            totals: Totals::default(),
            rng,
        }
    }

    pub fn run(&mut self, steps: u32) -> Result<(), String> {
        for _ in 0..steps {
            self.step()?;
        }
        self.checker.check_acknowledged_are_applied()
    }

    /// Stops all faults, and checks that the replicas converge and make progress.
    pub fn heal(&mut self) -> Result<(), String> {
        self.has_faults = false;
        self.loss_percent = 0;
        self.delay_max = 2;
        self.partitions.clear();
        let goal = self.totals.acknowledged + 20;
        for _ in 0..6_000 {
            self.step()?;
            let applied = self
                .members
                .iter()
                .map(|member| member.applied().unwrap_or_default());
            let last = self.checker.applied.keys().next_back().copied();
            let agreed = applied.min() >= last;
            if agreed && self.totals.acknowledged >= goal {
                return self.checker.check_acknowledged_are_applied();
            }
        }
        Err("no progress after a minute without faults".into())
    }

    #[allow(dead_code)]
    pub fn digest(&self) -> String {
        format!(
            "{} {} {:?}",
            self.now,
            self.sent,
            self.checker.applied.iter().next_back()
        )
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        if self.has_faults {
            self.inject_faults();
        }
        self.deliver()?;
        for member_index in 0..self.members.len() {
            let now = self.now;
            self.members[member_index].wake(now, &mut self.rng);
            if self.rng.one_in(3) {
                self.propose(member_index);
            }
            if self.rng.one_in(10) {
                let floor = self.checker.acknowledged_up_to;
                self.members[member_index].read(floor);
            }
            self.turn(member_index)?;
        }
        Ok(())
    }

    fn inject_faults(&mut self) {
        let now = self.now;
        let members = self.members.len() as u64;
        if self.rng.one_in(400) {
            let member_index = self.rng.below(members) as usize;
            self.crash(member_index);
        }

        if self.rng.one_in(3_000) {
            for member_index in 0..self.members.len() {
                self.crash(member_index);
            }
        }

        if self.partitioned_until <= now {
            self.partitions.clear();
            if self.rng.one_in(300) {
                self.totals.partitions += 1;
                self.partitioned_until = now + 50 + self.rng.below(600);
                for from in 1..=members {
                    for to in 1..=members {
                        if self.rng.one_in(2) {
                            self.partitions.insert((ReplicaId(from), ReplicaId(to)));
                        }
                    }
                }
            }
        }

        if self.rng.one_in(200) {
            let member_index = self.rng.below(members) as usize;
            let until = now + self.rng.below(150);
            self.members[member_index].slow_disk_until(until);
        }
    }

    fn crash(&mut self, member_index: usize) {
        let restart = self.now + 10 + self.rng.below(500);
        if self.members[member_index].crash(restart, &mut self.rng) {
            self.totals.crashes += 1;
        }
    }

    fn propose(&mut self, member_index: usize) {
        self.proposals += 1;
        let data = self.proposals.to_le_bytes().to_vec();
        self.members[member_index].propose(data);
    }

    fn deliver(&mut self) -> Result<(), String> {
        let later = self.network.split_off(&(self.now + 1, 0));
        for (from, message) in std::mem::replace(&mut self.network, later).into_values() {
            let sender = from.0 as usize - 1;
            let to = message.to;
            let is_delivered = if self.partitions.contains(&(from, to)) {
                false
            } else {
                let meta = message.snapshot.as_ref();
                let chunks = meta.and_then(|meta| self.members[sender].snapshot_of(meta));
                self.members[to.0 as usize - 1].receive(from, &message.bytes, chunks)?
            };
            if message.snapshot.is_some() {
                self.members[sender].report_snapshot(to, is_delivered);
            }
        }
        Ok(())
    }

    fn turn(&mut self, member_index: usize) -> Result<(), String> {
        let now = self.now;
        let output = self.members[member_index].turn(now, &mut self.rng)?;
        for outgoing in output.sent {
            let from = self.members[member_index].id;
            let loss_percent = self.loss_percent;
            let copies = if self.has_faults && self.rng.one_in(20) {
                2
            } else {
                1
            };

            for _ in 0..copies {
                if self.rng.below(100) >= loss_percent {
                    let arrives_at = now + 1 + self.rng.below(self.delay_max);
                    self.sent += 1;
                    self.network
                        .insert((arrives_at, self.sent), (from, outgoing.clone()));
                } else if outgoing.snapshot.is_some() {
                    self.members[member_index].report_snapshot(outgoing.to, false);
                }
            }
        }

        for role_state in output.role_states {
            if role_state.role == RaftRole::Leader {
                let new = self
                    .checker
                    .record_leader(role_state.term, self.members[member_index].id)?;
                self.totals.elections += u64::from(new);
            }
        }

        for (index, term, data) in output.applied {
            self.checker.applied(index, term, &data)?;
        }
        for (index, data) in output.acknowledged {
            self.totals.acknowledged += 1;
            self.checker.acknowledge(index, &data);
        }

        for data in output.dropped {
            self.totals.dropped += 1;
            self.checker.dropped.insert(data);
        }
        self.totals.reads += output.reads;
        self.totals.installs += output.installs;
        Ok(())
    }
}
