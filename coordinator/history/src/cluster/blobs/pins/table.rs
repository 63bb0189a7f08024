//! Which blobs are pinned, and which are being deleted. This file has the rules; the parent module
//! does the I/O.
//!
//! A sweep, by garbage collection or `dagmar rm`, searches all runs for references, and then
//! deletes in batches. It never deletes a blob that was pinned at any time since it began, because
//! the reference that replaces a pin may appear in a run that it has searched already.
//!
//! Another kind of sweep frees the blobs of a replaced checkpoint. The run still holds the pins
//! from uploading those blobs, so respecting all pins would free nothing. This kind of sweep
//! therefore spares only the blobs that are pinned again after it began.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunNo};

/// The pins of one namespace take at most about 20 MB.
const PINS_MAX: usize = 1 << 20;
/// Clients choose the IDs of their uploads, so their number needs a limit of its own.
const UPLOADS_MAX: usize = 4_096;
/// An upload whose client has no `HoldPins` call open keeps its pins this long after its last one.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// Who relies on a pinned blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Owner {
    /// The steps of a run, until the run ends.
    Run(RunNo),
    /// A client that is about to submit, with the ID that it has chosen.
    Upload(u64),
    /// A request that this coordinator is serving.
    Request(u64),
}

/// A set of pinned blobs. A set that takes the table over [`PINS_MAX`] overflows: it frees its
/// entries and counts as containing every blob. That is safe, since it only delays deletions.
#[derive(Default)]
struct PinSet {
    /// The first 64 bits of each hash, to save memory. A collision only protects one more blob.
    prefixes: HashSet<u64>,
    has_overflowed: bool,
}

impl PinSet {
    /// `total` is the number of pins in all sets.
    fn extend(&mut self, prefixes: impl Iterator<Item = u64>, total: &mut usize) {
        if self.has_overflowed {
            return;
        }
        for prefix in prefixes {
            if self.prefixes.insert(prefix) {
                *total += 1;
            }
        }
        if *total > PINS_MAX {
            *total -= self.prefixes.len();
            self.prefixes = HashSet::new();
            self.has_overflowed = true;
        }
    }

    fn contains(&self, blob: &Digest) -> bool {
        self.has_overflowed || self.prefixes.contains(&prefix_of(blob))
    }
}

fn prefix_of(blob: &Digest) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&blob.0[..8]);
    u64::from_le_bytes(prefix)
}

struct Upload {
    open_calls: usize,
    last_used: Instant,
}

/// Blobs for which a DELETE may still reach the store.
struct Batch {
    blobs: HashSet<Digest>,
    /// None while this coordinator waits for the store's answers.
    settles_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct PinTable {
    owners: HashMap<Owner, PinSet>,
    uploads: HashMap<u64, Upload>,
    /// For each sweep in progress, the pins that were released since it began.
    sweeps: HashMap<u64, PinSet>,
    /// For each checkpoint sweep in progress, the pins that were taken since it began.
    checkpoint_sweeps: HashMap<u64, PinSet>,
    /// By the ID of their sweep, which deletes one batch at a time.
    batches: HashMap<u64, Batch>,
    /// The requests during which no sweep and no batch may begin.
    pauses: HashSet<Owner>,
    total: usize,
    last_id: u64,
}

impl PinTable {
    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The owner may rely on the blobs only once [`Self::is_deleting`] is false for them.
    pub fn pin(&mut self, owner: Owner, blobs: &[Digest], now: Instant) -> Result<(), Error> {
        if let Owner::Upload(id) = owner {
            self.upload(id, now)?.last_used = now;
        }
        let pins = self.owners.entry(owner).or_default();
        pins.extend(blobs.iter().map(prefix_of), &mut self.total);
        for recent in self.checkpoint_sweeps.values_mut() {
            recent.extend(blobs.iter().map(prefix_of), &mut self.total);
        }
        Ok(())
    }

    /// Keeps the pins of an upload from timing out, until it is released.
    pub fn hold_upload(&mut self, id: u64, now: Instant) -> Result<(), Error> {
        self.upload(id, now)?.open_calls += 1;
        Ok(())
    }

    fn upload(&mut self, id: u64, now: Instant) -> Result<&mut Upload, Error> {
        if self.uploads.len() >= UPLOADS_MAX && !self.uploads.contains_key(&id) {
            let message = format!("this namespace has {UPLOADS_MAX} uploads in progress");
            return Err(Error::new(Code::Busy, message).with_help("try again in a few minutes"));
        }
        Ok(self.uploads.entry(id).or_insert(Upload {
            open_calls: 0,
            last_used: now,
        }))
    }

    pub fn pause(&mut self, owner: Owner) {
        self.pauses.insert(owner);
    }

    pub fn release(&mut self, owner: Owner) {
        if let Owner::Upload(id) = owner {
            // A client that has reconnected has two calls open, until the first one times out.
            if let Some(upload) = self.uploads.get_mut(&id)
                && upload.open_calls > 1
            {
                upload.open_calls -= 1;
                return;
            }
            self.uploads.remove(&id);
        }
        self.pauses.remove(&owner);

        let Some(pins) = self.owners.remove(&owner) else {
            return;
        };
        self.total -= pins.prefixes.len();
        // Sweeps in progress must keep sparing these blobs: a run that they have already searched
        // may have gained a reference to one.
        for released in self.sweeps.values_mut() {
            released.has_overflowed |= pins.has_overflowed;
            released.extend(pins.prefixes.iter().copied(), &mut self.total);
        }
    }

    pub fn release_idle_uploads(&mut self, now: Instant) {
        let mut idle = Vec::new();
        for (id, upload) in &self.uploads {
            if upload.open_calls == 0 && now >= upload.last_used + UPLOAD_TIMEOUT {
                idle.push(*id);
            }
        }
        for id in idle {
            self.release(Owner::Upload(id));
        }
    }

    /// The runs that have pins.
    pub fn runs(&self) -> Vec<RunNo> {
        let runs = self.owners.keys().filter_map(|owner| match owner {
            Owner::Run(run) => Some(*run),
            Owner::Upload(_) | Owner::Request(_) => None,
        });
        runs.collect()
    }

    /// Returns the ID of the sweep, or None during a pause.
    pub fn begin_sweep(&mut self) -> Option<u64> {
        if !self.pauses.is_empty() {
            return None;
        }
        let sweep = self.new_id();
        self.sweeps.insert(sweep, PinSet::default());
        Some(sweep)
    }

    pub fn begin_checkpoint_sweep(&mut self) -> u64 {
        let sweep = self.new_id();
        self.checkpoint_sweeps.insert(sweep, PinSet::default());
        sweep
    }

    pub fn end_sweep(&mut self, sweep: u64) {
        if let Some(recent) = self.checkpoint_sweeps.remove(&sweep) {
            self.total -= recent.prefixes.len();
        }
        if let Some(released) = self.sweeps.remove(&sweep) {
            self.total -= released.prefixes.len();
        }
    }

    fn pins_for(&self, sweep: u64) -> impl Iterator<Item = &PinSet> {
        self.owners.values().chain(self.sweeps.get(&sweep))
    }

    /// Whether a sweep has to treat every blob as pinned.
    pub fn has_overflowed(&self, sweep: u64) -> bool {
        self.pins_for(sweep).any(|pins| pins.has_overflowed)
    }

    pub fn unpinned(&self, sweep: u64, blobs: &[Digest]) -> Vec<Digest> {
        let mut unpinned = blobs.to_vec();
        if let Some(recent) = self.checkpoint_sweeps.get(&sweep) {
            unpinned.retain(|blob| !recent.contains(blob));
            return unpinned;
        }
        for pins in self.pins_for(sweep) {
            unpinned.retain(|blob| !pins.contains(blob));
        }
        unpinned
    }

    /// Returns those of the blobs that the sweep may delete now, or None during a pause.
    pub fn begin_batch(&mut self, sweep: u64, blobs: &[Digest]) -> Option<Vec<Digest>> {
        // A request that has paused deletions needs no replaced checkpoint, and may replace one itself.
        if !self.pauses.is_empty() && !self.checkpoint_sweeps.contains_key(&sweep) {
            return None;
        }
        let unpinned = self.unpinned(sweep, blobs);
        let batch = Batch {
            blobs: unpinned.iter().copied().collect(),
            settles_at: None,
        };
        self.batches.insert(sweep, batch);
        Some(unpinned)
    }

    pub fn end_batch(&mut self, sweep: u64) {
        self.batches.remove(&sweep);
    }

    /// Notes deletions whose outcome is unknown, and that may take effect until `settles_at`.
    pub fn add_unsettled(&mut self, blobs: &[Digest], settles_at: Instant) {
        let batch = Batch {
            blobs: blobs.iter().copied().collect(),
            settles_at: Some(settles_at),
        };
        let id = self.new_id();
        self.batches.insert(id, batch);
    }

    pub fn is_deleting(&mut self, blobs: &[Digest], now: Instant) -> bool {
        self.forget_settled(now);
        let overlaps = |batch: &Batch| blobs.iter().any(|blob| batch.blobs.contains(blob));
        self.batches.values().any(overlaps)
    }

    pub fn is_deleting_anything(&mut self, now: Instant) -> bool {
        self.forget_settled(now);
        !self.batches.is_empty()
    }

    fn forget_settled(&mut self, now: Instant) {
        self.batches
            .retain(|_, batch| batch.settles_at.is_none_or(|at| now < at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: Owner = Owner::Run(RunNo(1));
    const A: Digest = Digest([1; 32]);
    const B: Digest = Digest([2; 32]);

    #[test]
    fn a_pin_outlasts_its_owner_only_for_sweeps_that_have_begun() {
        let mut table = PinTable::default();
        let early = table.begin_sweep().unwrap();
        table.pin(RUN, &[A], Instant::now()).unwrap();
        table.release(RUN);
        let late = table.begin_sweep().unwrap();

        assert_eq!(table.begin_batch(early, &[A, B]).unwrap(), [B]);
        assert_eq!(table.begin_batch(late, &[A, B]).unwrap(), [A, B]);
        table.end_sweep(early);
        assert_eq!(table.total, 0);
    }

    #[test]
    fn a_blob_cannot_be_relied_on_until_its_deletion_has_settled() {
        let mut table = PinTable::default();
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let sweep = table.begin_sweep().unwrap();
        table.begin_batch(sweep, &[A]).unwrap();
        assert!(table.is_deleting(&[A, B], later));
        assert!(!table.is_deleting(&[B], now));

        table.add_unsettled(&[A], later);
        table.end_batch(sweep);
        assert!(table.is_deleting(&[A], now));
        assert!(!table.is_deleting(&[A], later));
    }

    #[test]
    fn a_checkpoint_sweep_spares_new_pins_and_delays_later_ones() {
        let mut table = PinTable::default();
        let now = Instant::now();
        table.pin(RUN, &[A, B], now).unwrap();
        let sweep = table.begin_checkpoint_sweep();
        table.pin(RUN, &[A], now).unwrap();

        assert_eq!(table.begin_batch(sweep, &[A, B]).unwrap(), [B]);
        assert!(table.is_deleting(&[B], now));
        table.end_sweep(sweep);
        assert_eq!(table.total, 2);
    }

    #[test]
    fn nothing_begins_during_a_pause() {
        let mut table = PinTable::default();
        let sweep = table.begin_sweep().unwrap();
        table.pause(Owner::Request(9));
        assert_eq!(table.begin_sweep(), None);
        assert_eq!(table.begin_batch(sweep, &[A]), None);
        table.release(Owner::Request(9));
        assert_eq!(table.begin_batch(sweep, &[A]).unwrap(), [A]);
    }

    #[test]
    fn only_an_upload_without_an_open_call_times_out() {
        let mut table = PinTable::default();
        let now = Instant::now();
        table.hold_upload(1, now).unwrap();
        table.pin(Owner::Upload(1), &[A], now).unwrap();
        table.pin(Owner::Upload(2), &[B], now).unwrap();
        table.release_idle_uploads(now + UPLOAD_TIMEOUT);
        let sweep = table.begin_sweep().unwrap();
        assert_eq!(table.unpinned(sweep, &[A, B]), [B]);
    }

    #[test]
    fn an_owner_beyond_the_budget_pins_everything() {
        let mut table = PinTable {
            total: PINS_MAX,
            ..PinTable::default()
        };
        let sweep = table.begin_sweep().unwrap();
        table.pin(RUN, &[A], Instant::now()).unwrap();
        table.release(RUN);
        assert_eq!(table.total, PINS_MAX);
        assert_eq!(table.unpinned(sweep, &[A, B]), []);
    }
}
