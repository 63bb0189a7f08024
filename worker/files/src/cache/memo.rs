//! What a worker remembers about a run and its steps, so that the items of a map share their work.
//!
//! Everything here can be computed again.
//!
//! Inputs that many traces share, such as libraries, are listed in a separate blob, so that one
//! comparison with the disk serves all traces that refer to it.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use dagmar_cache::Selector;
use dagmar_inputs::Comparison;
use dagmar_storage::trace::{SharedInputs, TracedPath};
use dagmar_storage::tree::Tree;
use dagmar_supervisor::sync::lock;
use dagmar_types::data::FileContent;
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::lease::StartTrial;
use dagmar_types::step_path::wildcard_path;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::key::FixedKey;

/// What was read from the host is trusted for this long, unless a step changes the host.
/// Guarantee C23 states this delay.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// A table of runs or of steps is emptied when it would exceed its limit.
const RUNS_MAX: usize = 16;
const STEPS_MAX: usize = 64;

#[derive(Default)]
pub struct Memos {
    /// By run and origin time. A retry has another origin, so it shares no memo: its files may
    /// differ.
    runs: Mutex<HashMap<(RunNo, WallTime), Arc<RunMemo>>>,
    /// Counts the calls of [`Self::note_host_change`].
    host_changes: AtomicU64,
}

#[derive(Default)]
pub struct RunMemo {
    /// By path, with `*` for every item.
    steps: Mutex<HashMap<String, Arc<StepMemo>>>,
    /// The project at submission.
    pub(crate) snapshot: OnceLock<Tree>,
    /// The project files that traced steps have written, or that their cache hits have restored.
    pub(crate) written: Mutex<HashSet<TracedPath>>,
    /// For each updated file, the key of the cache entry that makes its writer up to date.
    pub(crate) updaters: Mutex<HashMap<TracedPath, Digest>>,
    /// The shared inputs that are in the project. If a cache hit restores one of these files, each
    /// [`Verdict`] may be outdated, so [`Memos::note_host_change`] must be called.
    pub(crate) shared_paths: Mutex<HashSet<TracedPath>>,
    /// The files stored with the traces of this run, by hash, so that none is stored twice.
    pub(crate) stored: Mutex<HashMap<Digest, FileContent>>,
    /// The files that the catalog stores in packs (blobs with several files), by hash. Building
    /// this index reads every listing in the catalog, so it is done only on demand.
    pub(crate) packed: OnceLock<HashMap<Digest, FileContent>>,
    /// A local cache hit restarts the retention of its blobs, to protect them from garbage
    /// collection. These are the blobs for which the run has done so already.
    pub(crate) renewed: Mutex<HashSet<Digest>>,
}

/// What the attempts of one step share, across all items of the maps around it.
#[derive(Default)]
pub struct StepMemo {
    /// The parts of the cache key that are known before the step runs.
    pub(crate) fixed_key: Mutex<Option<Fresh<Arc<FixedKey>>>>,
    pub(crate) selectors: Mutex<Option<Fresh<Selectors>>>,
    /// For each parameter name, the value that was hashed last, and its hash. A large value that
    /// all items receive is thus hashed only once.
    pub(crate) values: Mutex<HashMap<Arc<str>, (Value, Digest)>>,
    /// A value can refer to stored data, which this worker must be allowed to read. These are the
    /// hashes of the values that have passed that check.
    pub(crate) allowed_values: Mutex<HashSet<Digest>>,
    /// The latest verdict on each list of shared inputs, by the digest of the list's blob.
    pub(crate) verdicts: Mutex<HashMap<Digest, Fresh<Verdict>>>,
    /// The shared inputs of the step's last trace, which help to choose those of its next one.
    pub(crate) shared_inputs: Mutex<Option<Arc<SharedInputs>>>,
    /// How much the step has used of its budget for storing copies of the files that it read.
    pub(crate) input_bytes: AtomicU64,
    /// How much the step has used of its budget for storing copies of the files that it wrote.
    /// Published files, and those that a cache hit would restore, do not count.
    pub(crate) written_bytes: AtomicU64,
}

/// The key of a cache entry, and the selectors that were read from it. A selector lists the further
/// parts of the cache key that an earlier attempt turned out to need, such as parameters it read.
type Selectors = (Digest, Arc<[Selector]>);

/// A list of shared inputs, and whether they have changed on disk.
#[derive(Clone)]
pub struct Verdict {
    pub(crate) shared: Arc<SharedInputs>,
    pub(crate) comparison: Comparison,
}

/// A value that depends on the state of the host.
pub struct Fresh<T> {
    pub(crate) value: T,
    read_at: Moment,
}

/// A time, with the number of host changes until then.
#[derive(Clone, Copy)]
pub struct Moment {
    time: Instant,
    host_changes: u64,
}

impl Memos {
    /// Makes every [`Fresh`] value stale, because files on the host may have changed.
    pub fn note_host_change(&self) {
        self.host_changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Frees the memory of all that no trial is using.
    pub fn clear(&self) {
        lock(&self.runs).clear();
    }

    pub(super) fn now(&self) -> Moment {
        Moment {
            time: Instant::now(),
            host_changes: self.host_changes.load(Ordering::SeqCst),
        }
    }

    pub(super) fn of(&self, start: &StartTrial) -> (Arc<RunMemo>, Arc<StepMemo>) {
        let run = get_or_create(&self.runs, (start.name.run, start.name.origin), RUNS_MAX);
        let step = get_or_create(&run.steps, wildcard_path(&start.name.path), STEPS_MAX);
        (run, step)
    }
}

impl<T> Fresh<T> {
    /// `read_at` is a moment before the value was read.
    pub fn new(value: T, read_at: Moment) -> Self {
        Fresh { value, read_at }
    }

    /// None if the value is too old, or the host has changed since it was read. `read_at` can be
    /// later than `now`, if another thread has just stored the value.
    pub fn get(&self, now: Moment) -> Option<&T> {
        let is_fresh = now.host_changes <= self.read_at.host_changes
            && now.time.saturating_duration_since(self.read_at.time) < FRESH_FOR;
        is_fresh.then_some(&self.value)
    }
}

fn get_or_create<K: Eq + Hash, V: Default>(
    table: &Mutex<HashMap<K, Arc<V>>>,
    key: K,
    max: usize,
) -> Arc<V> {
    let mut table = lock(table);
    if table.len() >= max && !table.contains_key(&key) {
        table.clear();
    }
    table.entry(key).or_default().clone()
}
