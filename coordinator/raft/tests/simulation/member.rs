//! One replica with a simulated disk: writes take time, and a crash may lose the one in flight.

use dagmar_raft::replica::waiters::{ProposalOutcome, Waiters};
use dagmar_raft::replica::{
    EntryBody, Membership, OutgoingMessage, PersistRequest, ReadId, ReadResult, RecoveredLog,
    Replica, ReplicaConfig, ReplicaWork, RoleState, SnapshotMeta,
};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{LogIndex, ReplicaId, Term};

use super::{DiskMode, Rng};

/// Applied entries between two snapshots.
const SNAPSHOT_EVERY: u64 = 150;
/// Average steps between two ticks.
const TICK_EVERY: u64 = 10;

/// The state: every applied entry, by index.
type State = SortedMap<LogIndex, (Term, Vec<u8>)>;

/// The visible results of one turn.
#[derive(Default)]
pub struct TurnOutput {
    pub(crate) sent: Vec<OutgoingMessage>,
    pub(crate) role_states: Vec<RoleState>,
    pub(crate) applied: Vec<(LogIndex, Term, Vec<u8>)>,
    pub(crate) acknowledged: Vec<(LogIndex, Vec<u8>)>,
    pub(crate) dropped: Vec<Vec<u8>>,
    pub(crate) reads: u64,
    pub(crate) installs: u64,
}

#[derive(Clone)]
struct Disk {
    log: RecoveredLog,
    snapshots: SortedMap<LogIndex, (SnapshotMeta, State)>,
}

struct Process {
    replica: Replica,
    state: State,
    applied: (LogIndex, Term),
    membership: Membership,
    waiters: Waiters<Vec<u8>>,
    reads: SortedMap<ReadId, LogIndex>,
    /// The current write, and the time when it will be durable.
    in_flight: Option<(PersistRequest, u64)>,
    next_tick: u64,
}

pub struct Member {
    pub(crate) id: ReplicaId,
    disks: DiskMode,
    disk: Disk,
    /// Writes that a lying disk claimed and does not hold.
    unsynced: Vec<PersistRequest>,
    process: Option<Process>,
    restarts_at: u64,
    slow_until: u64,
    boots: u64,
}

impl Member {
    pub fn new(id: ReplicaId, voters: &[ReplicaId], disks: DiskMode, rng: &mut Rng) -> Self {
        let log = RecoveredLog::bootstrap(voters);
        Member {
            id,
            disks,
            disk: Disk {
                log,
                snapshots: SortedMap::new(),
            },
            unsynced: Vec::new(),
            process: None,
            restarts_at: rng.below(50),
            slow_until: 0,
            boots: 0,
        }
    }

    pub fn applied(&self) -> Option<LogIndex> {
        self.process.as_ref().map(|process| process.applied.0)
    }

    pub fn wake(&mut self, now: u64, rng: &mut Rng) {
        if self.process.is_none() && self.restarts_at <= now {
            self.boot(now, rng);
        }
        if let Some(process) = &mut self.process
            && process.next_tick <= now
        {
            process.next_tick = now + TICK_EVERY - 1 + rng.below(3);
            process.replica.tick();
        }
    }

    pub fn slow_disk_until(&mut self, until: u64) {
        self.slow_until = until;
    }

    pub fn crash(&mut self, restart: u64, rng: &mut Rng) -> bool {
        let Some(process) = self.process.take() else {
            return false;
        };

        // A crash during a write leaves it on the disk, or not.
        if let Some((persist, _)) = process.in_flight
            && rng.one_in(2)
            && self.disks == DiskMode::Durable
        {
            write(&mut self.disk.log, &persist);
        }

        // A lying disk has written some of what it claimed.
        let written = rng.below(self.unsynced.len() as u64 + 1) as usize;
        for persist in self.unsynced.drain(..).take(written) {
            write(&mut self.disk.log, &persist);
        }
        self.restarts_at = restart;
        true
    }

    pub fn propose(&mut self, data: Vec<u8>) {
        if let Some(process) = &mut self.process
            && let Ok(proposed) = process.replica.propose(data.clone())
        {
            process.waiters.insert(proposed, data);
        }
    }

    pub fn read(&mut self, min_index: LogIndex) {
        if let Some(process) = &mut self.process {
            let id = process.replica.read();
            process.reads.insert(id, min_index);
        }
    }

    pub fn snapshot_of(&self, meta: &SnapshotMeta) -> Option<State> {
        let (stored, state) = self.disk.snapshots.get(&meta.index)?;
        assert_eq!(stored, meta, "the sent metadata equals the stored one");
        Some(state.clone())
    }

    /// Returns whether the replica was up and could keep the snapshot that came along.
    pub fn receive(
        &mut self,
        from: ReplicaId,
        bytes: &[u8],
        chunks: Option<State>,
    ) -> Result<bool, String> {
        let Some(process) = &mut self.process else {
            return Ok(false);
        };
        let received = match dagmar_raft::replica::announced_snapshot(bytes) {
            None => process.replica.receive(from, bytes),
            Some(meta) => {
                // The chunks are durable before raft receives the snapshot.
                let Some(chunks) = chunks else {
                    return Ok(false);
                };
                self.disk
                    .snapshots
                    .insert(meta.index, (meta.clone(), chunks));
                process.replica.receive_snapshot(from, bytes, &meta)
            }
        };
        received.map_err(|error| error.to_string())?;
        Ok(true)
    }

    pub fn report_snapshot(&mut self, peer: ReplicaId, durable: bool) {
        if let Some(process) = &mut self.process {
            process.replica.report_snapshot(peer, durable);
        }
    }

    pub fn turn(&mut self, now: u64, rng: &mut Rng) -> Result<TurnOutput, String> {
        let mut output = TurnOutput::default();
        let Some(mut process) = self.process.take() else {
            return Ok(output);
        };
        if let Some((persist, _)) = process
            .in_flight
            .take_if(|(_, durable_at)| *durable_at <= now)
        {
            self.complete_write(&mut process, persist, &mut output);
        }

        while let Some(work) = process.replica.ready() {
            self.perform(&mut process, work, now, rng, &mut output)?;
        }
        self.snapshot(&mut process);
        self.process = Some(process);
        Ok(output)
    }

    fn boot(&mut self, now: u64, rng: &mut Rng) {
        self.boots += 1;
        let mut log = self.disk.log.clone();
        let newest = self.disk.snapshots.values().next_back();
        let state = newest.map_or_else(State::new, |(_, state)| state.clone());
        if let Some((meta, _)) = newest {
            log.base = meta.clone();
        }

        let config = ReplicaConfig {
            id: self.id,
            seed: rng.below(1 << 40),
            boot_nonce: self.boots,
        };
        let applied = (log.base.index, log.base.term);
        let membership = log.base.membership.clone();
        let replica = Replica::new(config, log).expect("a durable disk holds a consistent log");
        self.process = Some(Process {
            replica,
            state,
            applied,
            membership,
            waiters: Waiters::default(),
            reads: SortedMap::new(),
            in_flight: None,
            next_tick: now + rng.below(TICK_EVERY),
        });
    }

    fn complete_write(
        &mut self,
        process: &mut Process,
        persist: PersistRequest,
        output: &mut TurnOutput,
    ) {
        if self.disks == DiskMode::Durable {
            write(&mut self.disk.log, &persist);
        }
        process.replica.on_persisted(persist.token);
        if let Some(meta) = &persist.snapshot {
            // The leader's snapshot replaces the state; the outcome of older proposals is unknown.
            output.installs += 1;
            process.state = self.disk.snapshots[&meta.index].1.clone();
            process.applied = (meta.index, meta.term);
            process.membership = meta.membership.clone();
            process.waiters.take_up_to(meta.index);
            process.replica.on_applied(meta.index);
        }
    }

    fn perform(
        &mut self,
        process: &mut Process,
        work: ReplicaWork,
        now: u64,
        rng: &mut Rng,
        output: &mut TurnOutput,
    ) -> Result<(), String> {
        output.role_states.extend(work.role_state);
        output.sent.extend(work.messages);
        if let Some(persist) = work.persist {
            assert!(process.in_flight.is_none(), "one write at a time");
            if self.disks == DiskMode::LosesWrites {
                self.unsynced.push(persist.clone());
                self.complete_write(process, persist, output);
            } else {
                let latency = rng.below(3) + self.slow_until.saturating_sub(now);
                process.in_flight = Some((persist, now + latency));
            }
        }

        for committed in work.committed {
            let index = committed.index;
            let term = committed.term;
            if index.0 != process.applied.0.0 + 1 {
                return Err(format!("{index} is applied after {}", process.applied.0));
            }

            process.applied = (index, term);
            let data = match committed.body {
                EntryBody::Data(data) => data.to_vec(),
                EntryBody::Empty => Vec::new(),
                EntryBody::Membership(membership) => {
                    process.membership = membership;
                    Vec::new()
                }
            };

            for (outcome, proposed) in process.waiters.on_applied(term, index, data.is_empty()) {
                match outcome {
                    ProposalOutcome::Applied if proposed != data => {
                        return Err(format!("wrong answer {index}"));
                    }
                    ProposalOutcome::Applied => output.acknowledged.push((index, proposed)),
                    ProposalOutcome::Dropped => output.dropped.push(proposed),
                    ProposalOutcome::Unknown => {}
                }
            }
            process.state.insert(index, (term, data.clone()));
            output.applied.push((index, term, data));
        }

        process.replica.on_applied(process.applied.0);
        for read in work.reads {
            let min_index = process
                .reads
                .remove(&read.id)
                .ok_or("a result for an unknown read")?;
            if let ReadResult::Released { .. } = read.result {
                if process.applied.0 < min_index {
                    return Err(format!(
                        "a read misses {min_index}, it sees {}",
                        process.applied.0
                    ));
                }
                output.reads += 1;
            }
        }
        Ok(())
    }

    fn snapshot(&mut self, process: &mut Process) {
        let newest = self.disk.log.base.index.max(
            self.disk
                .snapshots
                .keys()
                .next_back()
                .copied()
                .unwrap_or_default(),
        );
        let (index, term) = process.applied;
        if index.0 < newest.0 + SNAPSHOT_EVERY
            || process.in_flight.is_some()
            || !self.unsynced.is_empty()
        {
            return;
        }

        let meta = SnapshotMeta {
            index,
            term,
            membership: process.membership.clone(),
        };
        self.disk
            .snapshots
            .insert(index, (meta.clone(), process.state.clone()));
        while self.disk.snapshots.len() > 2 {
            self.disk.snapshots.pop_first();
        }

        process.replica.on_snapshot_saved(meta);
        let log = &mut self.disk.log;
        log.entries.retain(|entry| entry.index >= index);
    }
}

fn write(log: &mut RecoveredLog, persist: &PersistRequest) {
    if let Some(meta) = &persist.snapshot {
        log.entries.clear();
        log.base = meta.clone();
    }
    if let Some(first) = persist.entries.first() {
        log.entries.retain(|entry| entry.index < first.index);
        log.entries.extend(persist.entries.iter().cloned());
    }
    log.hard_state = persist.hard_state;
}
