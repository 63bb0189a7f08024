//! The model disk of one replica: written data, durable data, and the effects of a crash.

use std::collections::VecDeque;
use std::sync::Arc;

use dagmar_common::ids::LogIndex;
use dagmar_common::time::{BootTime, Span};
use dagmar_replica::{HardState, LogEntry, Persist, Recovered, SnapshotMeta, Token};

use crate::random::Random;

/// The last snapshot, and the one before for readers that still use it.
const SNAPSHOTS_KEPT: usize = 2;

/// A stage of a write or a snapshot at which its process may crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskCrashPoint {
    /// The write is not yet durable.
    Unsynced,
    /// The write is durable, and the replica does not know.
    Unanswered,
    /// Some chunks of a snapshot are on the disk, others are not.
    HalfSaved,
    /// The same for a snapshot from another replica.
    HalfReceived,
    /// The snapshot has its final name, and the log still holds all entries that it covers.
    Untruncated,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    Passed(DiskCrashPoint),
    Persisted(Token),
    /// A snapshot of this replica is durable, with this number of bytes.
    Saved(SnapshotMeta, u64),
    /// A snapshot from another replica is durable.
    Received(SnapshotMeta, Chunks),
}

/// The chunks of a snapshot on a disk.
pub type Chunks = Arc<Vec<Vec<u8>>>;

/// The extent of a crash: a process loses nothing written, a machine loses unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    Process,
    Power,
}

#[derive(Clone, Debug)]
enum Order {
    Persist(Persist),
    TruncateBefore(LogIndex),
}

/// The progress of the first write in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Begun,
    Written,
    Synced,
}

/// The log as the last transaction left it.
#[derive(Clone, Debug)]
struct Log {
    hard_state: HardState,
    foundation: SnapshotMeta,
    entries: VecDeque<LogEntry>,
}

#[derive(Clone, Debug)]
struct File {
    meta: SnapshotMeta,
    chunks: Chunks,
}

#[derive(Debug)]
struct Saving {
    file: File,
    written: usize,
    is_named: bool,
    due: BootTime,
}

/// All times are global, so a reboot does not reset them.
#[derive(Debug)]
pub struct Disk {
    /// None before the first write creates the log.
    log: Option<Log>,
    /// The state that an empty directory recovers to.
    first: Recovered,
    orders: VecDeque<Order>,
    stage: Stage,
    due: BootTime,
    /// The duration of the current sync.
    pub sync_takes: Span,
    snapshots: Vec<File>,
    saving: Option<Saving>,
    receiving: Option<Saving>,
    /// The minimum duration of a sync.
    pub slow: Span,
    /// True for a deliberately broken disk: a crash may lose the last durable entry.
    pub forgets: bool,
    /// True for a deliberately broken disk: it always claims to have work due immediately.
    pub dawdles: bool,
    pub writes: u64,
    pub saves: u64,
}

impl Disk {
    pub fn new(first: Recovered) -> Self {
        Disk {
            log: None,
            first,
            orders: VecDeque::new(),
            stage: Stage::Begun,
            due: BootTime(0),
            sync_takes: Span(0),
            snapshots: Vec::new(),
            saving: None,
            receiving: None,
            slow: Span(0),
            forgets: false,
            dawdles: false,
            writes: 0,
            saves: 0,
        }
    }

    pub fn persist(&mut self, persist: Persist, now: BootTime, random: &mut Random) {
        let is_out = self.orders.iter().any(|order| matches!(order, Order::Persist(_)));
        assert!(!is_out, "a second write is handed out before the first is answered");
        self.order(Order::Persist(persist), now, random);
    }

    /// Forgets the entries before `index`. A durable snapshot must hold them.
    pub fn truncate_before(&mut self, index: LogIndex, now: BootTime, random: &mut Random) {
        let held = self.snapshots.last().map_or(0, |file| file.meta.index.0);
        assert!(index.0 <= held + 1, "entries up to {index} go, the snapshot ends at {held}");
        self.order(Order::TruncateBefore(index), now, random);
    }

    fn order(&mut self, order: Order, now: BootTime, random: &mut Random) {
        if self.orders.is_empty() {
            (self.stage, self.due) = (Stage::Begun, now + brief(random));
        }
        self.orders.push_back(order);
    }

    pub fn save(
        &mut self,
        meta: SnapshotMeta,
        chunks: Vec<Vec<u8>>,
        now: BootTime,
        random: &mut Random,
    ) {
        assert!(self.saving.is_none(), "one snapshot at a time");
        self.saving = Some(Saving::new(meta, Arc::new(chunks), now + brief(random)));
    }

    /// Receives a snapshot from another replica; false while another one is being received.
    pub fn receive(
        &mut self,
        meta: SnapshotMeta,
        chunks: Chunks,
        now: BootTime,
        random: &mut Random,
    ) -> bool {
        let is_free = self.receiving.is_none();
        if is_free {
            self.receiving = Some(Saving::new(meta, chunks, now + brief(random)));
        }
        is_free
    }

    /// The chunks of a snapshot that can be sent to another replica.
    pub fn snapshot(&self, meta: &SnapshotMeta) -> Option<Chunks> {
        self.snapshots.iter().find(|file| file.meta == *meta).map(|file| file.chunks.clone())
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        let order = (!self.orders.is_empty()).then_some(self.due);
        let files = self.saving.iter().chain(&self.receiving).map(|saving| saving.due);
        order.into_iter().chain(files).min()
    }

    /// The next event that is due at `now`.
    pub fn step(&mut self, now: BootTime, random: &mut Random) -> Option<Progress> {
        if self.dawdles {
            return None;
        }
        if !self.orders.is_empty() && self.due <= now {
            return self.step_order(now, random);
        }
        if self.saving.as_ref().is_some_and(|saving| saving.due <= now) {
            return self.step_saving(now, random);
        }
        if self.receiving.as_ref().is_some_and(|receiving| receiving.due <= now) {
            return self.step_receiving(now, random);
        }
        None
    }

    fn step_order(&mut self, now: BootTime, random: &mut Random) -> Option<Progress> {
        match self.stage {
            Stage::Begun => {
                self.sync_takes = Span(sync(random).0 + self.slow.0);
                (self.stage, self.due) = (Stage::Written, now + self.sync_takes);
                Some(Progress::Passed(DiskCrashPoint::Unsynced))
            }
            Stage::Written => {
                let order = self.orders.front()?.clone();
                self.take(&order);
                (self.stage, self.due) = (Stage::Synced, now + brief(random));
                Some(Progress::Passed(DiskCrashPoint::Unanswered))
            }
            Stage::Synced => {
                let order = self.orders.pop_front()?;
                (self.stage, self.due) = (Stage::Begun, now + brief(random));
                match order {
                    Order::Persist(persist) => Some(Progress::Persisted(persist.token)),
                    Order::TruncateBefore(_) => self.step(now, random),
                }
            }
        }
    }

    fn step_saving(&mut self, now: BootTime, random: &mut Random) -> Option<Progress> {
        let saving = self.saving.as_mut()?;
        if saving.writes(now, self.slow, random) {
            return Some(Progress::Passed(DiskCrashPoint::HalfSaved));
        }
        if !saving.is_named {
            saving.is_named = true;
            saving.due = now + brief(random);
            let file = saving.file.clone();
            self.name(file);
            return Some(Progress::Passed(DiskCrashPoint::Untruncated));
        }
        let File { meta, chunks } = self.saving.take()?.file;
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        Some(Progress::Saved(meta, bytes))
    }

    fn step_receiving(&mut self, now: BootTime, random: &mut Random) -> Option<Progress> {
        if self.receiving.as_mut()?.writes(now, self.slow, random) {
            return Some(Progress::Passed(DiskCrashPoint::HalfReceived));
        }
        let file = self.receiving.take()?.file;
        self.name(file.clone());
        Some(Progress::Received(file.meta, file.chunks))
    }

    /// Gives a complete snapshot its final name, and drops old ones.
    fn name(&mut self, file: File) {
        let place = self.snapshots.partition_point(|one| one.meta.index <= file.meta.index);
        self.snapshots.insert(place, file);
        let surplus = self.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
        self.snapshots.drain(..surplus);
        self.saves += 1;
    }

    /// Applies one transaction atomically.
    fn take(&mut self, order: &Order) {
        self.writes += 1;
        let log = self.log.get_or_insert_with(|| Log::new(&self.first));
        match order {
            Order::Persist(persist) => log.persist(persist),
            Order::TruncateBefore(index) => {
                while log.entries.front().is_some_and(|entry| entry.index < *index) {
                    log.entries.pop_front();
                }
            }
        }
    }

    /// Crashes. Durable data stays. Unsynced writes survive the death of a process, since the
    /// machine still has them. After a power failure either all or none of them are found.
    pub fn crash(&mut self, crash: Crash, random: &mut Random) {
        let odds = if crash == Crash::Process { 2 } else { 1 };
        if self.stage == Stage::Written
            && random.chance(odds, 4)
            && let Some(order) = self.orders.front().cloned()
        {
            self.take(&order);
        }
        self.orders.clear();
        self.stage = Stage::Begun;
        (self.saving, self.receiving) = (None, None);
        if let Some(log) = self.log.as_mut().filter(|_| self.forgets) {
            log.entries.pop_back();
            let last = log.entries.back().map_or(log.foundation.index, |last| last.index);
            log.hard_state.commit = log.hard_state.commit.min(last);
        }
    }

    /// Returns what a new process finds, and the chunks of its snapshot. If an install was
    /// interrupted, the log is reset to the snapshot, as the real store does it.
    pub fn recover(&mut self) -> (Recovered, Option<Chunks>) {
        let log = self.log.clone().unwrap_or_else(|| Log::new(&self.first));
        let newest = self.snapshots.last().filter(|file| file.meta.index >= log.foundation.index);
        let is_first = log.foundation == self.first.base;
        assert!(newest.is_some() || is_first, "the snapshot that the log stands on is gone");
        let base = newest.map_or(&log.foundation, |file| &file.meta).clone();
        let found = log.entries.len();
        let last = log.entries.back().map_or(log.foundation.index, |last| last.index);
        let entries = log.entries.into_iter().collect();
        let recovered = Recovered { hard_state: log.hard_state, base, entries };
        let recovered = recovered.reconciled().expect("a durable log holds together");
        if recovered.entries.len() < found || last < recovered.base.index {
            self.log = Some(Log::new(&recovered));
        }
        (recovered, newest.map(|file| file.chunks.clone()))
    }

    /// The first entry that a new process would apply.
    pub fn begins_at(&self) -> LogIndex {
        let foundation = self.log.as_ref().map_or(&self.first.base, |log| &log.foundation);
        let newest = self.snapshots.last().map_or(LogIndex(0), |file| file.meta.index);
        LogIndex(newest.max(foundation.index).0 + 1)
    }

    /// The last entry that survives any crash.
    pub fn last_durable(&self) -> LogIndex {
        let last = self.log.as_ref().and_then(|log| log.entries.back());
        let snapshot = self.snapshots.last().map_or(LogIndex(0), |file| file.meta.index);
        last.map_or(snapshot, |entry| entry.index.max(snapshot))
    }
}

impl Saving {
    fn new(meta: SnapshotMeta, chunks: Chunks, due: BootTime) -> Self {
        Saving { file: File { meta, chunks }, written: 0, is_named: false, due }
    }

    /// Writes the next chunk, unless all are written.
    fn writes(&mut self, now: BootTime, slow: Span, random: &mut Random) -> bool {
        let any = self.written < self.file.chunks.len();
        if any {
            self.written += 1;
            self.due = now + sync(random) + slow;
        }
        any
    }
}

impl Log {
    fn new(first: &Recovered) -> Self {
        let (hard_state, foundation) = (first.hard_state, first.base.clone());
        Log { hard_state, foundation, entries: VecDeque::new() }
    }

    fn persist(&mut self, persist: &Persist) {
        if let Some(base) = &persist.snapshot {
            self.foundation = base.clone();
            self.entries.clear();
        }
        if let Some(first) = persist.entries.first() {
            while self.entries.back().is_some_and(|last| last.index >= first.index) {
                self.entries.pop_back();
            }
            let fits = self.entries.back().is_none_or(|last| last.index.0 + 1 == first.index.0);
            assert!(fits, "entry {} leaves a gap in the log", first.index);
            self.entries.extend(persist.entries.iter().cloned());
        }
        self.hard_state = persist.hard_state;
    }
}

fn brief(random: &mut Random) -> Span {
    Span(10 + random.below(90) as u64)
}

fn sync(random: &mut Random) -> Span {
    Span(random.pick(&[150, 300, 300, 600, 2_000, 20_000]) + random.below(100) as u64)
}

#[cfg(test)]
mod tests {
    use dagmar_common::ids::ReplicaId;
    use dagmar_replica::{Replica, ReplicaConfig};

    use super::*;

    const ID: ReplicaId = ReplicaId(1);

    fn replica(disk: &mut Disk) -> Replica {
        let config = ReplicaConfig { id: ID, seed: 1, boot_nonce: 1 };
        let mut replica = Replica::new(config, disk.recover().0).expect("it holds together");
        replica.campaign();
        replica
    }

    /// Hands the next write of a replica to the disk.
    fn write(replica: &mut Replica, disk: &mut Disk, random: &mut Random) {
        let work = replica.ready().expect("something is to be written");
        disk.persist(work.persist.expect("a write"), BootTime(0), random);
    }

    fn until(disk: &mut Disk, random: &mut Random, what: &Progress) {
        while disk.step(BootTime(u64::MAX), random).expect("it comes to that") != *what {}
    }

    #[test]
    fn an_unsynced_write_survives_whole_or_not_at_all() {
        let mut found = [0, 0];
        for seed in 0..100 {
            let (mut disk, mut random) =
                (Disk::new(Recovered::bootstrap(&[ID])), Random::new(seed));
            let mut replica = replica(&mut disk);
            replica.propose(b"one".to_vec()).expect("it leads");
            write(&mut replica, &mut disk, &mut random);
            until(&mut disk, &mut random, &Progress::Passed(DiskCrashPoint::Unsynced));
            disk.crash(Crash::Process, &mut random);
            let entries = disk.recover().0.entries.len();
            assert!(entries == 0 || entries == 2, "{entries} of its two entries are there");
            found[usize::from(entries == 2)] += 1;
        }
        assert!(found.iter().all(|times| *times > 20), "{found:?}");
    }

    #[test]
    fn synced_writes_survive_and_an_unfinished_snapshot_does_not() {
        let (mut disk, mut random) = (Disk::new(Recovered::bootstrap(&[ID])), Random::new(1));
        let mut replica = replica(&mut disk);
        write(&mut replica, &mut disk, &mut random);
        until(&mut disk, &mut random, &Progress::Passed(DiskCrashPoint::Unanswered));
        let meta = SnapshotMeta { index: LogIndex(2), ..disk.recover().0.base };
        disk.save(meta, vec![vec![1], vec![2]], BootTime(0), &mut random);
        disk.crash(Crash::Power, &mut random);
        let (recovered, chunks) = disk.recover();
        assert_eq!((recovered.entries.len(), chunks), (1, None));
        assert_eq!(disk.last_durable(), LogIndex(2));
    }

    #[test]
    #[should_panic(expected = "the snapshot ends at 0")]
    fn entries_without_a_snapshot_cannot_be_truncated() {
        let (mut disk, mut random) = (Disk::new(Recovered::bootstrap(&[ID])), Random::new(1));
        disk.truncate_before(LogIndex(3), BootTime(0), &mut random);
    }
}
