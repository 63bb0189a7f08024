//! The table of all workers: a row for each present one, and a tombstone for each removed one.
//!
//! Workers are numbered in the order in which they join, and no number is used twice. A tombstone
//! keeps the id of a removed worker refused, and names the worker in the records of its attempts.
//! Tombstones are only ever looked up, so they cost an event nothing however many there are.

use std::sync::Arc;

use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{WorkerId, WorkerNo};
use dagmar_types::time::LogTime;

use super::SchedulerState;
use super::worker::WorkerRow;

#[derive(Clone, Debug, Default)]
pub struct Workers {
    rows: CowMap<WorkerNo, Arc<WorkerRow>>,
    tombstones: CowMap<WorkerNo, Tombstone>,
    /// The number of every worker, even a removed one. This and all further fields are derived.
    numbers: CowMap<IdKey, WorkerNo>,
    /// The milli-CPUs of all workers.
    pub(crate) capacity: u64,
    /// The live leases of all workers.
    pub leases: u64,
    /// When each suspended worker with leases can lose the first of them.
    pub(crate) loss_times: Deadlines<WorkerNo, LogTime>,
    /// The workers that this entry may have changed. It is empty between entries.
    changed: SortedSet<WorkerNo>,
    /// The changed workers that the scheduler has yet to review. It empties this set several times
    /// within an entry.
    pub(crate) changed_for_scheduler: SortedSet<WorkerNo>,
}

#[derive(Clone, Debug)]
pub struct Tombstone {
    pub(crate) id: WorkerId,
    pub(crate) name: Arc<str>,
}

/// A worker's id, sorted by its lower half, which stays the same in a restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IdKey {
    lower: u64,
    upper: u64,
}

impl From<WorkerId> for IdKey {
    fn from(id: WorkerId) -> Self {
        IdKey {
            lower: id.0 as u64,
            upper: (id.0 >> 64) as u64,
        }
    }
}

impl Workers {
    /// Builds the table from a snapshot. The rows get the numbers that no tombstone has, in order.
    /// None if that leaves a gap in the numbers.
    pub fn restore(rows: Vec<WorkerRow>, tombstones: CowMap<WorkerNo, Tombstone>) -> Option<Self> {
        let count = (rows.len() + tombstones.len()) as u32;
        let mut rows = rows.into_iter();
        let mut workers = Workers::default();
        for number in (0..count).map(WorkerNo) {
            if let Some(tombstone) = tombstones.get(&number) {
                workers.numbers.insert(tombstone.id.into(), number);
                workers.tombstones.insert(number, tombstone.clone());
                continue;
            }
            workers.add(rows.next()?);
        }
        Some(workers)
    }

    /// The number of workers that have not been removed.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// None if the worker has been removed.
    pub fn find(&self, worker: WorkerNo) -> Option<&WorkerRow> {
        self.rows.get(&worker).map(Arc::as_ref)
    }

    /// The row of a worker that cannot have been removed, such as the holder of a live lease.
    pub fn get(&self, worker: WorkerNo) -> &WorkerRow {
        match self.find(worker) {
            Some(row) => row,
            None => unreachable!("worker {worker} has been removed"),
        }
    }

    pub fn get_mut(&mut self, worker: WorkerNo) -> &mut WorkerRow {
        self.note_change(worker);
        match self.rows.get_mut(&worker) {
            Some(row) => Arc::make_mut(row),
            None => unreachable!("worker {worker} has been removed"),
        }
    }

    pub fn is_removed(&self, worker: WorkerNo) -> bool {
        self.find(worker).is_none()
    }

    /// The number of a worker, even of a removed one.
    pub fn number(&self, id: WorkerId) -> Option<WorkerNo> {
        self.numbers.get(&id.into()).copied()
    }

    /// The number of a worker, unless it has been removed.
    pub fn present_number(&self, id: WorkerId) -> Option<WorkerNo> {
        self.number(id).filter(|worker| !self.is_removed(*worker))
    }

    /// The numbers that a worker has had in this cluster, and in those from which it was restored.
    pub fn numbers_across_restores(&self, id: WorkerId) -> impl Iterator<Item = WorkerNo> {
        let lower = IdKey::from(id).lower;
        self.numbers
            .iter_from(&IdKey { lower, upper: 0 })
            .take_while(move |(key, _)| key.lower == lower)
            .map(|(_, number)| *number)
    }

    /// The id of a worker, even of a removed one.
    pub fn id(&self, worker: WorkerNo) -> WorkerId {
        match self.find(worker) {
            Some(row) => row.id,
            None => self.tombstone(worker).id,
        }
    }

    /// The name of a worker, even of a removed one.
    pub fn name(&self, worker: WorkerNo) -> &Arc<str> {
        match self.find(worker) {
            Some(row) => &row.name,
            None => &self.tombstone(worker).name,
        }
    }

    fn tombstone(&self, worker: WorkerNo) -> &Tombstone {
        match self.tombstones.get(&worker) {
            Some(tombstone) => tombstone,
            None => unreachable!("no worker has had the number {worker}"),
        }
    }

    pub fn tombstones(&self) -> &CowMap<WorkerNo, Tombstone> {
        &self.tombstones
    }

    pub fn iter(&self) -> impl Iterator<Item = (WorkerNo, &WorkerRow)> + Clone {
        self.iter_from(WorkerNo(0))
    }

    /// The workers whose numbers are `first` or higher, in order.
    pub fn iter_from(
        &self,
        first: WorkerNo,
    ) -> impl Iterator<Item = (WorkerNo, &WorkerRow)> + Clone {
        let rows = self.rows.iter_from(&first);
        rows.map(|(number, row)| (*number, row.as_ref()))
    }

    pub fn values(&self) -> impl Iterator<Item = &WorkerRow> + Clone {
        self.rows.values().map(Arc::as_ref)
    }

    /// The numbers of all rows, for a loop that changes them.
    pub fn all_numbers(&self) -> Vec<WorkerNo> {
        self.rows.keys().copied().collect()
    }

    /// The number that the next new worker gets.
    pub fn next_number(&self) -> WorkerNo {
        WorkerNo((self.rows.len() + self.tombstones.len()) as u32)
    }

    pub fn add(&mut self, row: WorkerRow) -> WorkerNo {
        let worker = self.next_number();
        self.note_change(worker);
        self.capacity += u64::from(row.cpu_millis);
        self.leases += u64::from(row.leases);
        self.numbers.insert(row.id.into(), worker);
        self.rows.insert(worker, Arc::new(row));
        worker
    }

    /// Replaces the row of a worker by a tombstone. The worker must have no live leases.
    pub fn remove(&mut self, worker: WorkerNo) {
        let Some(row) = self.rows.remove(&worker) else {
            return;
        };
        self.note_change(worker);
        self.capacity -= u64::from(row.cpu_millis);
        let tombstone = Tombstone {
            id: row.id,
            name: row.name.clone(),
        };
        self.tombstones.insert(worker, tombstone);
    }

    /// Every write to a row passes through here, so that no index can miss a change.
    fn note_change(&mut self, worker: WorkerNo) {
        self.changed.insert(worker);
        self.changed_for_scheduler.insert(worker);
    }

    /// Returns a copy that later writes do not change, in constant time.
    pub fn freeze(&self) -> Self {
        Workers {
            rows: self.rows.clone(),
            tombstones: self.tombstones.clone(),
            numbers: self.numbers.clone(),
            capacity: self.capacity,
            leases: self.leases,
            loss_times: self.loss_times.clone(),
            ..Workers::default()
        }
    }
}

impl SchedulerState {
    /// Updates what is derived from the workers that have changed since the last call.
    pub(crate) fn reindex_changed_workers(&mut self) {
        while let Some(worker) = self.workers.changed.pop_first() {
            self.reindex_worker(worker);
        }
    }

    fn reindex_worker(&mut self, worker: WorkerNo) {
        self.recount_worker(worker);
        match self.compute_loss_time(worker) {
            Some(time) => self.workers.loss_times.set(worker, time),
            None => self.workers.loss_times.remove(&worker),
        }
    }

    /// The time at which the first lease of a suspended worker can end.
    pub(crate) fn compute_loss_time(&self, worker: WorkerNo) -> Option<LogTime> {
        let row = self.workers.find(worker)?;
        let since = row.suspended_since(self.leader_epoch)?;
        self.leases_of(worker)
            .map(|fence| since + self.lost_after(worker, fence))
            .min()
    }
}
