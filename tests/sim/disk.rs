//! The model disk of one replica: written data, durable data, and the effects of a crash.

use std::collections::VecDeque;
use std::sync::Arc;

use dagmar_raft::replica::{
    HardState, LogEntry, PersistRequest, RecoveredLog, SnapshotMeta, WriteToken,
};
use dagmar_types::ids::LogIndex;
use dagmar_types::time::{BootTime, Span};

use crate::random::Random;

/// The last snapshot, and the one before for readers that still use it.
const SNAPSHOTS_RETAINED: usize = 2;

/// A stage of a write or a snapshot at which its process may crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskCrashPoint {
    /// The write is not yet durable.
    Unsynced,
    /// The write is durable, and the replica does not know.
    Unacknowledged,
    /// Some chunks of a snapshot are on the disk, others are not.
    HalfSaved,
    /// The same for a snapshot from another replica.
    HalfReceived,
    /// The snapshot has its final name, and the log still holds all entries that it covers.
    Untruncated,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskEvent {
    Reached(DiskCrashPoint),
    Persisted(WriteToken),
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
enum Operation {
    Persist(PersistRequest),
    TruncateBefore(LogIndex),
}

/// The progress of the first write in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteStage {
    Started,
    Written,
    Synced,
}

/// The log as the last transaction left it.
#[derive(Clone, Debug)]
struct Log {
    hard_state: HardState,
    base: SnapshotMeta,
    entries: VecDeque<LogEntry>,
}

#[derive(Clone, Debug)]
struct SnapshotFile {
    meta: SnapshotMeta,
    chunks: Chunks,
}

#[derive(Debug)]
struct SnapshotWrite {
    file: SnapshotFile,
    written: usize,
    is_renamed: bool,
    due: BootTime,
}

/// All times are global, so a reboot does not reset them.
#[derive(Debug)]
pub struct Disk {
    /// None before the first write creates the log.
    log: Option<Log>,
    /// The state that an empty directory recovers to.
    initial: RecoveredLog,
    queue: VecDeque<Operation>,
    stage: WriteStage,
    due: BootTime,
    /// The duration of the current sync.
    pub sync_time: Span,
    snapshots: Vec<SnapshotFile>,
    saving: Option<SnapshotWrite>,
    receiving: Option<SnapshotWrite>,
    /// The minimum duration of a sync.
    pub extra_latency: Span,
    /// True for a deliberately broken disk: a crash may lose the last durable entry.
    pub loses_entries: bool,
    /// True for a deliberately broken disk: it always claims to have work due immediately.
    pub spins: bool,
    pub writes: u64,
    pub saves: u64,
}

impl Disk {
    pub fn new(initial: RecoveredLog) -> Self {
        Disk {
            log: None,
            initial,
            queue: VecDeque::new(),
            stage: WriteStage::Started,
            due: BootTime(0),
            sync_time: Span(0),
            snapshots: Vec::new(),
            saving: None,
            receiving: None,
            extra_latency: Span(0),
            loses_entries: false,
            spins: false,
            writes: 0,
            saves: 0,
        }
    }

    pub fn persist(&mut self, persist: PersistRequest, now: BootTime, random: &mut Random) {
        let is_write_pending = self
            .queue
            .iter()
            .any(|operation| matches!(operation, Operation::Persist(_)));
        assert!(
            !is_write_pending,
            "a second write is issued before the first is acknowledged"
        );
        self.enqueue(Operation::Persist(persist), now, random);
    }

    /// Forgets the entries before `index`. A durable snapshot must hold them.
    pub fn truncate_before(&mut self, index: LogIndex, now: BootTime, random: &mut Random) {
        let snapshot_index = self.snapshots.last().map_or(0, |file| file.meta.index.0);
        assert!(
            index.0 <= snapshot_index + 1,
            "truncating before {index}, but the snapshot ends at {snapshot_index}"
        );
        self.enqueue(Operation::TruncateBefore(index), now, random);
    }

    fn enqueue(&mut self, operation: Operation, now: BootTime, random: &mut Random) {
        if self.queue.is_empty() {
            self.stage = WriteStage::Started;
            self.due = now + draw_latency(random);
        }
        self.queue.push_back(operation);
    }

    pub fn save(
        &mut self,
        meta: SnapshotMeta,
        chunks: Vec<Vec<u8>>,
        now: BootTime,
        random: &mut Random,
    ) {
        assert!(self.saving.is_none(), "one snapshot at a time");
        self.saving = Some(SnapshotWrite::new(
            meta,
            Arc::new(chunks),
            now + draw_latency(random),
        ));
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
            self.receiving = Some(SnapshotWrite::new(meta, chunks, now + draw_latency(random)));
        }
        is_free
    }

    /// The chunks of a snapshot that can be sent to another replica.
    pub fn snapshot(&self, meta: &SnapshotMeta) -> Option<Chunks> {
        self.snapshots
            .iter()
            .find(|file| file.meta == *meta)
            .map(|file| file.chunks.clone())
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        let operation = (!self.queue.is_empty()).then_some(self.due);
        let files = self
            .saving
            .iter()
            .chain(&self.receiving)
            .map(|saving| saving.due);
        operation.into_iter().chain(files).min()
    }

    /// The next event that is due at `now`.
    pub fn step(&mut self, now: BootTime, random: &mut Random) -> Option<DiskEvent> {
        if self.spins {
            return None;
        }
        if !self.queue.is_empty() && self.due <= now {
            return self.step_operation(now, random);
        }
        if self.saving.as_ref().is_some_and(|saving| saving.due <= now) {
            return self.step_saving(now, random);
        }

        if self
            .receiving
            .as_ref()
            .is_some_and(|receiving| receiving.due <= now)
        {
            return self.step_receiving(now, random);
        }
        None
    }

    fn step_operation(&mut self, now: BootTime, random: &mut Random) -> Option<DiskEvent> {
        match self.stage {
            WriteStage::Started => {
                self.sync_time = Span(draw_sync_time(random).0 + self.extra_latency.0);
                self.stage = WriteStage::Written;
                self.due = now + self.sync_time;
                Some(DiskEvent::Reached(DiskCrashPoint::Unsynced))
            }
            WriteStage::Written => {
                let operation = self.queue.front()?.clone();
                self.apply(&operation);
                self.stage = WriteStage::Synced;
                self.due = now + draw_latency(random);
                Some(DiskEvent::Reached(DiskCrashPoint::Unacknowledged))
            }
            WriteStage::Synced => {
                let operation = self.queue.pop_front()?;
                self.stage = WriteStage::Started;
                self.due = now + draw_latency(random);
                match operation {
                    Operation::Persist(persist) => Some(DiskEvent::Persisted(persist.token)),
                    Operation::TruncateBefore(_) => self.step(now, random),
                }
            }
        }
    }

    fn step_saving(&mut self, now: BootTime, random: &mut Random) -> Option<DiskEvent> {
        let saving = self.saving.as_mut()?;
        if saving.write_chunk(now, self.extra_latency, random) {
            return Some(DiskEvent::Reached(DiskCrashPoint::HalfSaved));
        }
        if !saving.is_renamed {
            saving.is_renamed = true;
            saving.due = now + draw_latency(random);
            let file = saving.file.clone();
            self.commit_snapshot(file);
            return Some(DiskEvent::Reached(DiskCrashPoint::Untruncated));
        }

        let SnapshotFile { meta, chunks } = self.saving.take()?.file;
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        Some(DiskEvent::Saved(meta, bytes))
    }

    fn step_receiving(&mut self, now: BootTime, random: &mut Random) -> Option<DiskEvent> {
        if self
            .receiving
            .as_mut()?
            .write_chunk(now, self.extra_latency, random)
        {
            return Some(DiskEvent::Reached(DiskCrashPoint::HalfReceived));
        }
        let file = self.receiving.take()?.file;
        self.commit_snapshot(file.clone());
        Some(DiskEvent::Received(file.meta, file.chunks))
    }

    /// Gives a complete snapshot its final name, and drops old ones.
    fn commit_snapshot(&mut self, file: SnapshotFile) {
        let index = self
            .snapshots
            .partition_point(|existing| existing.meta.index <= file.meta.index);
        self.snapshots.insert(index, file);
        let surplus = self.snapshots.len().saturating_sub(SNAPSHOTS_RETAINED);
        self.snapshots.drain(..surplus);
        self.saves += 1;
    }

    /// Applies one transaction atomically.
    fn apply(&mut self, operation: &Operation) {
        self.writes += 1;
        let log = self.log.get_or_insert_with(|| Log::new(&self.initial));
        match operation {
            Operation::Persist(persist) => log.persist(persist),
            Operation::TruncateBefore(index) => {
                while log
                    .entries
                    .front()
                    .is_some_and(|entry| entry.index < *index)
                {
                    log.entries.pop_front();
                }
            }
        }
    }

    /// Crashes. Durable data stays. Unsynced writes survive the death of a process, since the
    /// machine still has them. After a power failure either all or none of them are found.
    pub fn crash(&mut self, crash: Crash, random: &mut Random) {
        let odds = if crash == Crash::Process { 2 } else { 1 };
        if self.stage == WriteStage::Written
            && random.chance(odds, 4)
            && let Some(operation) = self.queue.front().cloned()
        {
            self.apply(&operation);
        }

        self.queue.clear();
        self.stage = WriteStage::Started;
        self.saving = None;
        self.receiving = None;
        if self.loses_entries
            && let Some(log) = &mut self.log
        {
            log.entries.pop_back();
            let last = log.entries.back().map_or(log.base.index, |last| last.index);
            log.hard_state.commit = log.hard_state.commit.min(last);
        }
    }

    /// Returns what a new process finds, and the chunks of its snapshot. If an install was
    /// interrupted, the log is reset to the snapshot, as the real store does it.
    pub fn recover(&mut self) -> (RecoveredLog, Option<Chunks>) {
        let log = self.log.clone().unwrap_or_else(|| Log::new(&self.initial));
        let newest = self
            .snapshots
            .last()
            .filter(|file| file.meta.index >= log.base.index);
        let is_initial = log.base == self.initial.base;
        assert!(
            newest.is_some() || is_initial,
            "the base snapshot of the log is missing"
        );

        let base = newest.map_or(&log.base, |file| &file.meta).clone();
        let found = log.entries.len();
        let last = log.entries.back().map_or(log.base.index, |last| last.index);
        let entries = log.entries.into_iter().collect();
        let recovered = RecoveredLog {
            hard_state: log.hard_state,
            base,
            entries,
        };
        let recovered = recovered.reconciled().expect("a durable log is consistent");
        if recovered.entries.len() < found || last < recovered.base.index {
            self.log = Some(Log::new(&recovered));
        }
        (recovered, newest.map(|file| file.chunks.clone()))
    }

    /// The first entry that a new process would apply.
    pub fn first_unapplied(&self) -> LogIndex {
        let base = self
            .log
            .as_ref()
            .map_or(&self.initial.base, |log| &log.base);
        let newest = self
            .snapshots
            .last()
            .map_or(LogIndex(0), |file| file.meta.index);
        LogIndex(newest.max(base.index).0 + 1)
    }

    /// The last entry that survives any crash.
    pub fn last_durable(&self) -> LogIndex {
        let last = self.log.as_ref().and_then(|log| log.entries.back());
        let snapshot = self
            .snapshots
            .last()
            .map_or(LogIndex(0), |file| file.meta.index);
        last.map_or(snapshot, |entry| entry.index.max(snapshot))
    }
}

impl SnapshotWrite {
    fn new(meta: SnapshotMeta, chunks: Chunks, due: BootTime) -> Self {
        SnapshotWrite {
            file: SnapshotFile { meta, chunks },
            written: 0,
            is_renamed: false,
            due,
        }
    }

    /// Writes the next chunk, unless all are written.
    fn write_chunk(&mut self, now: BootTime, extra_latency: Span, random: &mut Random) -> bool {
        let has_more = self.written < self.file.chunks.len();
        if has_more {
            self.written += 1;
            self.due = now + draw_sync_time(random) + extra_latency;
        }
        has_more
    }
}

impl Log {
    fn new(initial: &RecoveredLog) -> Self {
        let hard_state = initial.hard_state;
        let base = initial.base.clone();
        Log {
            hard_state,
            base,
            entries: VecDeque::new(),
        }
    }

    fn persist(&mut self, persist: &PersistRequest) {
        if let Some(base) = &persist.snapshot {
            self.base = base.clone();
            self.entries.clear();
        }
        if let Some(first) = persist.entries.first() {
            while self
                .entries
                .back()
                .is_some_and(|last| last.index >= first.index)
            {
                self.entries.pop_back();
            }

            let is_contiguous = self
                .entries
                .back()
                .is_none_or(|last| last.index.0 + 1 == first.index.0);
            assert!(
                is_contiguous,
                "entry {} leaves a gap in the log",
                first.index
            );
            self.entries.extend(persist.entries.iter().cloned());
        }
        self.hard_state = persist.hard_state;
    }
}

fn draw_latency(random: &mut Random) -> Span {
    Span(10 + random.below(90) as u64)
}

fn draw_sync_time(random: &mut Random) -> Span {
    Span(random.pick(&[150, 300, 300, 600, 2_000, 20_000]) + random.below(100) as u64)
}

#[cfg(test)]
mod tests {
    use dagmar_raft::replica::{Replica, ReplicaConfig};
    use dagmar_types::ids::ReplicaId;

    use super::*;

    const ID: ReplicaId = ReplicaId(1);

    fn replica(disk: &mut Disk) -> Replica {
        let config = ReplicaConfig {
            id: ID,
            seed: 1,
            boot_nonce: 1,
        };
        let mut replica = Replica::new(config, disk.recover().0).expect("the log is consistent");
        replica.campaign();
        replica
    }

    /// Hands the next write of a replica to the disk.
    fn write(replica: &mut Replica, disk: &mut Disk, random: &mut Random) {
        let work = replica.ready().expect("the replica has work");
        disk.persist(work.persist.expect("a write"), BootTime(0), random);
    }

    fn step_until(disk: &mut Disk, random: &mut Random, event: &DiskEvent) {
        while disk
            .step(BootTime(u64::MAX), random)
            .expect("the event occurs")
            != *event
        {}
    }

    #[test]
    fn an_unsynced_write_is_atomic() {
        let mut found = [0, 0];
        for seed in 0..100 {
            let mut disk = Disk::new(RecoveredLog::bootstrap(&[ID]));
            let mut random = Random::new(seed);
            let mut replica = replica(&mut disk);
            replica
                .propose(b"one".to_vec())
                .expect("the replica is the leader");
            write(&mut replica, &mut disk, &mut random);
            step_until(
                &mut disk,
                &mut random,
                &DiskEvent::Reached(DiskCrashPoint::Unsynced),
            );
            disk.crash(Crash::Process, &mut random);
            let entries = disk.recover().0.entries.len();
            assert!(
                entries == 0 || entries == 2,
                "{entries} of two entries survived"
            );
            found[usize::from(entries == 2)] += 1;
        }
        assert!(found.iter().all(|count| *count > 20), "{found:?}");
    }

    #[test]
    fn synced_writes_survive_and_an_unfinished_snapshot_does_not() {
        let mut disk = Disk::new(RecoveredLog::bootstrap(&[ID]));
        let mut random = Random::new(1);
        let mut replica = replica(&mut disk);
        write(&mut replica, &mut disk, &mut random);
        step_until(
            &mut disk,
            &mut random,
            &DiskEvent::Reached(DiskCrashPoint::Unacknowledged),
        );
        let meta = SnapshotMeta {
            index: LogIndex(2),
            ..disk.recover().0.base
        };
        disk.save(meta, vec![vec![1], vec![2]], BootTime(0), &mut random);
        disk.crash(Crash::Power, &mut random);
        let (recovered, chunks) = disk.recover();
        assert_eq!((recovered.entries.len(), chunks), (1, None));
        assert_eq!(disk.last_durable(), LogIndex(2));
    }

    #[test]
    #[should_panic(expected = "the snapshot ends at 0")]
    fn entries_without_a_snapshot_cannot_be_truncated() {
        let mut disk = Disk::new(RecoveredLog::bootstrap(&[ID]));
        let mut random = Random::new(1);
        disk.truncate_before(LogIndex(3), BootTime(0), &mut random);
    }
}
