//! Leases by fence: the latest one of each unfinished trial, and the outcomes recorded last.
//!
//! Fences increase with each grant, so live ones are mostly consecutive and serve as indexes into a
//! sparse, paged array.

use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::cow_table::{Column, Freeze, Page};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, WorkerNo};

use super::class::{ClassNo, SetupId};

/// The low 48 bits of a fence count grants. The bits above them are an epoch, which is raised when
/// fences may exist that this state does not know, as after a restore from a backup.
const EPOCH_SHIFT: u32 = 48;
/// Stands for the absence of a lease. The first fence that is granted is 1.
pub const NO_FENCE: u64 = 0;
/// Consecutive fences in one block.
const BLOCK_FENCES: u64 = 64;
/// Blocks in one page: the unit that is frozen, and copied by the first write after that.
const PAGE_BLOCKS: u64 = 64;
/// The number of outcomes remembered for deduplication. An outcome repeated more than this many
/// grants later is refused; its worker discards it either way.
pub const RECORDED_OUTCOMES_MAX: u64 = 1 << 16;

/// A lease. One that its worker has lost is kept, as expired, until the trial is granted again.
#[derive(Clone, Debug, Default)]
pub struct LeaseRow {
    /// The index of its run in the run table.
    pub run_index: u32,
    /// The row of its node in that run.
    pub node: u32,
    pub class: ClassNo,
    pub worker: WorkerNo,
    pub is_live: bool,
    /// Whether it occupies CPUs of its worker; otherwise it was prefetched.
    pub is_charged: bool,
    /// Whether its worker was asked to return it.
    pub is_recalled: bool,
    /// Whether its process waits for other steps, and has released its CPUs meanwhile.
    pub is_waiting: bool,
    /// Whether it has taken back CPUs that a new lease would not have got. They count only against
    /// its own namespace.
    pub is_overcommitted: bool,
    /// It produces a stream whose consumers could not start, so it no longer waits for them.
    pub has_blocked_consumers: bool,
    /// Its worker is drained, and was told to stop it, because its calls can run nowhere else.
    pub is_evicted: bool,
    /// The process that occupies its resources, named by the fence of the first lease in it. It is
    /// set for a task with `concurrency`, and for a resident process that can prefetch.
    pub process: Option<Fence>,
    /// Whether it was prefetched by that process, which still runs the lease before it.
    pub awaits_process: bool,
    /// Which trials that process can run. Set whenever `process` is.
    pub setup: Option<SetupId>,
    /// The index of the entry that granted it.
    pub granted_at: u64,
    /// The fences of the worker's previous and next lease, or [`NO_FENCE`].
    pub previous: u64,
    pub next: u64,
}

impl LeaseRow {
    /// Whether the lease takes CPUs of its own once it is charged.
    #[inline]
    pub fn needs_cpus(&self) -> bool {
        !self.is_waiting && self.process.is_none()
    }

    /// Whether its trial queues on the worker, for CPUs or for a resident process.
    #[inline]
    pub fn is_prefetched(&self) -> bool {
        self.awaits_process || (!self.is_charged && self.needs_cpus())
    }
}

/// Pages of blocks of leases. A lease that outlives its neighbours keeps only its own block in
/// memory.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    pages: SortedMap<u64, LeasePage>,
    /// Derived from the rows: the expired leases of each worker. Its row lists the live ones.
    expired: CowMap<(WorkerNo, Fence), ()>,
    pub last_fence: u64,
    /// The latest recorded outcomes; a fence has row `fence % RECORDED_OUTCOMES_MAX`.
    pub(crate) recorded: Column<RecordedOutcome, 512>,
    /// Each lease with the index of its run. Derived from the rows.
    by_run: SortedSet<(u32, Fence)>,
    /// The leases that the current entry has added, written or removed. The leader updates its
    /// running trials from them.
    pub changed: Vec<Fence>,
}

/// The part of a recorded outcome needed to detect a duplicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordedOutcome {
    /// [`NO_FENCE`] in a row that was never written.
    pub(crate) fence: u64,
    pub(crate) digest: u64,
}

#[derive(Clone, Debug)]
struct LeasePage {
    blocks: Page<Option<LeaseBlock>>,
    used_blocks: u32,
}

#[derive(Clone, Debug)]
struct LeaseBlock {
    rows: Box<[Option<LeaseRow>]>,
    used_rows: u32,
}

/// Page, block in the page, and row in the block of a fence.
fn address_of(fence: Fence) -> (u64, usize, usize) {
    let block = fence.0 / BLOCK_FENCES;
    let row = fence.0 % BLOCK_FENCES;
    (
        block / PAGE_BLOCKS,
        (block % PAGE_BLOCKS) as usize,
        row as usize,
    )
}

impl Leases {
    #[inline]
    pub fn get(&self, fence: Fence) -> Option<&LeaseRow> {
        let (page, block, row) = address_of(fence);
        self.pages.get(&page)?.blocks.row(block).as_ref()?.rows[row].as_ref()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    #[inline]
    pub fn live(&self, fence: Fence) -> Option<&LeaseRow> {
        self.get(fence).filter(|lease| lease.is_live)
    }

    /// Changes a lease, and returns it.
    #[inline]
    fn change(&mut self, fence: Fence, change: impl FnOnce(&mut LeaseRow)) -> Option<&LeaseRow> {
        self.changed.push(fence);
        let lease = self.row_mut(fence)?;
        change(lease);
        Some(lease)
    }

    /// Unlike `change`, this does not list the lease as changed. That suits the links of neighbours.
    #[inline]
    fn row_mut(&mut self, fence: Fence) -> Option<&mut LeaseRow> {
        let (page, block, row) = address_of(fence);
        let page = self.pages.get_mut(&page)?;
        let block = page.blocks.make_mut(PAGE_BLOCKS as usize)[block].as_mut()?;
        block.rows[row].as_mut()
    }

    /// Appends a lease to the list of its worker, which ends with `previous`.
    #[inline]
    pub fn link(&mut self, fence: Fence, previous: u64, is_charged: bool, awaits_process: bool) {
        self.change(fence, |lease| {
            lease.previous = previous;
            lease.next = NO_FENCE;
            lease.is_charged = is_charged;
            lease.awaits_process = awaits_process;
        });
        if let Some(neighbour) = self.row_mut(Fence(previous)) {
            neighbour.next = fence.0;
        }
    }

    /// Closes the gap that a lease leaves in the list of its worker.
    #[inline]
    pub fn unlink(&mut self, lease: &LeaseRow) {
        if let Some(neighbour) = self.row_mut(Fence(lease.previous)) {
            neighbour.next = lease.next;
        }
        if let Some(neighbour) = self.row_mut(Fence(lease.next)) {
            neighbour.previous = lease.previous;
        }
    }

    /// Gives a prefetched lease its CPUs.
    #[inline]
    pub fn charge(&mut self, fence: Fence) {
        self.change(fence, |lease| lease.is_charged = true);
    }

    /// Gives a lease its turn in the process that has prefetched it.
    pub fn enter_process(&mut self, fence: Fence) {
        self.change(fence, |lease| lease.awaits_process = false);
    }

    /// Records that its process has begun to wait for other steps, or computes again.
    pub fn on_waiting_changed(&mut self, fence: Fence, is_waiting: bool, is_overcommitted: bool) {
        self.change(fence, |lease| {
            lease.is_waiting = is_waiting;
            lease.is_overcommitted = is_overcommitted;
        });
    }

    pub fn admit_overcommitted(&mut self, fence: Fence) {
        self.change(fence, |lease| lease.is_overcommitted = false);
    }

    pub fn let_producer_continue(&mut self, fence: Fence) -> Option<&LeaseRow> {
        self.change(fence, |lease| lease.has_blocked_consumers = true)
    }

    pub fn recall(&mut self, fence: Fence) {
        self.change(fence, |lease| lease.is_recalled = true);
    }

    pub fn evict(&mut self, fence: Fence) -> Option<&LeaseRow> {
        self.change(fence, |lease| lease.is_evicted = true)
    }

    pub fn expire(&mut self, fence: Fence) {
        if let Some(&LeaseRow { worker, .. }) = self.change(fence, |lease| lease.is_live = false) {
            self.expired.insert((worker, fence), ());
        }
    }

    /// Makes an expired lease live again.
    pub fn reacquire(&mut self, fence: Fence) {
        let revive = |lease: &mut LeaseRow| {
            lease.is_live = true;
            lease.is_recalled = false;
        };
        if let Some(&LeaseRow { worker, .. }) = self.change(fence, revive) {
            self.expired.remove(&(worker, fence));
        }
    }

    /// The leases that the worker has lost, and whose trials have not been granted again.
    pub fn expired_of(&self, worker: WorkerNo) -> impl Iterator<Item = Fence> {
        self.expired
            .iter_from(&(worker, Fence(NO_FENCE)))
            .take_while(move |((owner, _), ())| *owner == worker)
            .map(|((_, fence), ())| *fence)
    }

    pub fn is_expired_index_consistent(&self) -> bool {
        let expired = self.iter().filter(|(_, lease)| !lease.is_live);
        let keys = expired.map(|(fence, lease)| ((lease.worker, fence), ()));
        self.expired == keys.collect()
    }

    /// Lists consecutive changes of one lease only once.
    pub fn dedup_changes(&mut self) {
        self.changed.dedup();
    }

    /// Hands over the changes at the end of an entry.
    pub fn report_changes(&mut self, changed: &mut Vec<Fence>) {
        changed.append(&mut self.changed);
    }

    /// Takes the fence for a new lease.
    #[inline]
    pub fn next_fence(&mut self) -> Fence {
        self.skip_fences(1);
        Fence(self.last_fence)
    }

    #[inline]
    pub fn skip_fences(&mut self, count: u64) {
        self.last_fence += count;
    }

    /// Adds a lease whose fence is not in the table.
    #[inline]
    pub fn insert(&mut self, fence: Fence, lease: LeaseRow) {
        self.changed.push(fence);
        self.load(fence, lease);
    }

    /// Like [`insert`](Self::insert), for a lease from a snapshot or from another table.
    pub fn load(&mut self, fence: Fence, lease: LeaseRow) {
        self.by_run.insert((lease.run_index, fence));
        if !lease.is_live {
            self.expired.insert((lease.worker, fence), ());
        }
        let (page, block, row) = address_of(fence);
        let page = self.pages.entry(page).or_insert_with(LeasePage::new);
        let block = &mut page.blocks.make_mut(PAGE_BLOCKS as usize)[block];
        page.used_blocks += u32::from(block.is_none());
        let block = block.get_or_insert_with(LeaseBlock::new);
        block.rows[row] = Some(lease);
        block.used_rows += 1;
    }

    #[inline]
    pub fn remove(&mut self, fence: Fence) -> Option<LeaseRow> {
        let (page_number, block_index, row) = address_of(fence);
        let page = self.pages.get_mut(&page_number)?;
        let block = page.blocks.make_mut(PAGE_BLOCKS as usize)[block_index].as_mut()?;
        let lease = block.rows[row].take()?;
        block.used_rows -= 1;
        if block.used_rows == 0 {
            page.blocks.make_mut(PAGE_BLOCKS as usize)[block_index] = None;
            page.used_blocks -= 1;
        }
        if page.used_blocks == 0 {
            self.pages.remove(&page_number);
        }
        if !lease.is_live {
            self.expired.remove(&(lease.worker, fence));
        }
        self.by_run.remove(&(lease.run_index, fence));
        self.changed.push(fence);
        Some(lease)
    }

    /// The live and the expired leases of the run at this index, in the order of their fences.
    #[inline]
    pub fn of_run(&self, run_index: u32) -> impl Iterator<Item = (Fence, &LeaseRow)> {
        self.by_run
            .range((run_index, Fence(u64::MIN))..=(run_index, Fence(u64::MAX)))
            .filter_map(|(_, fence)| Some((*fence, self.get(*fence)?)))
    }

    pub fn is_index_consistent(&self) -> bool {
        let expected = self.iter().map(|(fence, lease)| (lease.run_index, fence));
        self.by_run == expected.collect()
    }

    /// Remembers the digest of the outcome recorded under this fence.
    #[inline]
    pub fn record(&mut self, fence: Fence, digest: u64) {
        let row = (fence.0 % RECORDED_OUTCOMES_MAX) as u32;
        let missing = (row as usize + 1).saturating_sub(self.recorded.len());
        self.recorded
            .extend(missing as u32, &RecordedOutcome::default());
        *self.recorded.get_mut(row) = RecordedOutcome {
            fence: fence.0,
            digest,
        };
    }

    /// Whether exactly this outcome was recorded.
    #[inline]
    pub fn is_recorded(&self, fence: Fence, digest: u64) -> bool {
        let row = (fence.0 % RECORDED_OUTCOMES_MAX) as u32;
        fence.0 != NO_FENCE
            && (row as usize) < self.recorded.len()
            && *self.recorded.get(row)
                == RecordedOutcome {
                    fence: fence.0,
                    digest,
                }
    }

    /// Raises fences above all that any earlier cluster can have granted.
    pub fn advance_epoch(&mut self) {
        self.last_fence = ((self.last_fence >> EPOCH_SHIFT) + 1) << EPOCH_SHIFT;
    }

    /// Raises fences to the given epoch, unless they are beyond it.
    pub fn raise_epoch_to(&mut self, epoch: u32) {
        self.last_fence = self.last_fence.max(u64::from(epoch) << EPOCH_SHIFT);
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Fence, &LeaseRow)> {
        let blocks = self.pages.iter().flat_map(|(page, rows)| {
            (0..PAGE_BLOCKS)
                .map(move |block| (page * PAGE_BLOCKS + block, rows.blocks.row(block as usize)))
        });
        blocks.flat_map(|(number, block)| {
            let rows = block.iter().flat_map(|block| &block.rows);
            let first = number * BLOCK_FENCES;
            (first..)
                .zip(rows)
                .filter_map(|(fence, row)| Some((Fence(fence), row.as_ref()?)))
        })
    }

    /// Returns a copy that later writes do not change.
    pub fn freeze(&mut self) -> Self {
        for page in self.pages.values_mut() {
            page.blocks.share();
        }
        self.recorded.share_if_long();
        // The index is left out, because a snapshot does not store it.
        Leases {
            pages: self.pages.clone(),
            last_fence: self.last_fence,
            recorded: self.recorded.clone(),
            ..Leases::default()
        }
    }
}

impl LeasePage {
    fn new() -> Self {
        LeasePage {
            blocks: Page::Owned(vec![None; PAGE_BLOCKS as usize]),
            used_blocks: 0,
        }
    }
}

impl LeaseBlock {
    fn new() -> Self {
        LeaseBlock {
            rows: vec![None; BLOCK_FENCES as usize].into(),
            used_rows: 0,
        }
    }
}

impl Freeze for LeaseBlock {}

impl Freeze for RecordedOutcome {}
