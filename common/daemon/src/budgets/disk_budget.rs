//! Divides the disk of a coordinator between the Raft log and everything else.
//!
//! A coordinator stops when it cannot write its log, so other writers ask here first:
//!
//! - The cached copies of the shared store's objects, of all namespaces, share `--cache-size`, and
//!   the least recently used ones are deleted to make room.
//! - The history's index and its unfinished segments cannot be refused. They are measured, and
//!   cached files make way for them.
//! - Without a shared store, this disk has the only copy of blobs and step output. They may use all
//!   of it except the log's reserve; see `free_space::check_room`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::limits::CACHE_BYTES_DEFAULT;
use rustix::fs::{FallocateFlags, fallocate};

use crate::budgets::free_space::DiskSpace;
use crate::spawn_thread;

/// Without `--cache-size`, the budget is at most the size of the disk divided by this number.
const DEFAULT_SHARE_DIVISOR: u64 = 4;
/// A cached file counts as at least this large. That bounds the number of files, and with it their
/// inodes and the memory that their entries take.
const FILE_BYTES_MIN: u64 = 64 << 10;
/// How soon the caches shrink after something else has taken space on the disk.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The budget of one data directory. Clones share it.
#[derive(Clone, Debug)]
pub struct DiskBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    directory: PathBuf,
    bytes_max: u64,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    cached: HashMap<Arc<Path>, CachedFile>,
    by_last_use: SortedMap<u64, Arc<Path>>,
    /// Counts insertions and reads, and serves as the clock for [`CachedFile::last_use`].
    uses: u64,
    cached_bytes: u64,
    reserved_bytes: u64,
    measured: SortedSet<PathBuf>,
    measured_bytes: u64,
}

#[derive(Debug)]
struct CachedFile {
    last_use: u64,
    bytes: u64,
}

impl Usage {
    fn total(&self) -> u64 {
        self.cached_bytes + self.reserved_bytes + self.measured_bytes
    }

    /// Enters a file as the most recently used one.
    fn insert(&mut self, path: &Path, bytes: u64) {
        self.forget(path);
        self.uses += 1;
        let file = CachedFile {
            last_use: self.uses,
            bytes,
        };
        let path = Arc::<Path>::from(path);
        self.by_last_use.insert(file.last_use, path.clone());
        self.cached.insert(path, file);
        self.cached_bytes += bytes;
    }

    fn forget(&mut self, path: &Path) -> Option<CachedFile> {
        let file = self.cached.remove(path)?;
        self.by_last_use.remove(&file.last_use);
        self.cached_bytes -= file.bytes;
        Some(file)
    }

    fn delete(&mut self, path: &Path) {
        self.forget(path);
        // The file may be gone already, for example because its run or namespace was removed.
        let _ = fs::remove_file(path);
    }
}

impl DiskBudget {
    /// Creates the budget for a data directory. `cache_size` is the value of `--cache-size`.
    pub fn new(directory: &Path, cache_size: Option<u64>) -> DiskBudget {
        let disk_bytes = DiskSpace::of(directory).map_or(u64::MAX, |space| space.total);
        let default = CACHE_BYTES_DEFAULT.min(disk_bytes / DEFAULT_SHARE_DIVISOR);
        DiskBudget(Arc::new(Shared {
            directory: directory.to_owned(),
            bytes_max: cache_size.unwrap_or(default),
            usage: Mutex::default(),
        }))
    }

    /// Starts a thread that shrinks the caches when other files grow, and keeps disk blocks
    /// allocated for the Raft log. It ends when the budget is dropped.
    pub fn start_upkeep(&self, log_file: PathBuf) -> Result<(), Error> {
        let weak = Arc::downgrade(&self.0);
        spawn_thread("disk-budget", move || {
            while let Some(budget) = weak.upgrade().map(DiskBudget) {
                budget.trim();
                budget.preallocate(&log_file);
                // Do not keep the budget alive while this thread sleeps.
                drop(budget);
                std::thread::sleep(UPKEEP_INTERVAL);
            }
        })?;
        Ok(())
    }

    /// Reserves space for a file that will be cached. Returns None if it does not fit.
    pub fn reserve_for_cache(&self, bytes: u64) -> Option<DiskReservation> {
        let bytes = bytes.max(FILE_BYTES_MIN);
        let mut usage = self.usage();
        // The caches are not emptied for a file that would not fit even then.
        if self.shortfall(&usage, bytes) > usage.cached_bytes {
            return None;
        }
        self.evict_for(&mut usage, bytes);
        // Check again: an evicted file keeps its disk space for as long as a reader has it open.
        if self.shortfall(&usage, bytes) > 0 {
            return None;
        }
        usage.reserved_bytes += bytes;
        Some(DiskReservation {
            budget: self.clone(),
            bytes,
        })
    }

    /// Counts an existing file as cached. From now on, it can be deleted at any time.
    pub fn add_cached(&self, path: &Path, bytes: u64) {
        self.usage().insert(path, bytes.max(FILE_BYTES_MIN));
    }

    /// Marks a cached file as just used, which delays its deletion.
    pub fn touch(&self, path: &Path) {
        let mut usage = self.usage();
        if let Some(file) = usage.forget(path) {
            usage.insert(path, file.bytes);
        }
    }

    pub fn delete_cached(&self, path: &Path) {
        self.usage().delete(path);
    }

    /// Counts a file or a directory that grows without asking, whenever it exists.
    pub fn measure(&self, path: PathBuf) {
        self.usage().measured.insert(path);
    }

    /// Deletes the cached files that no longer fit.
    pub fn trim(&self) {
        let mut usage = self.usage();
        usage.measured_bytes = usage.measured.iter().map(|path| size_at(path)).sum();
        self.evict_for(&mut usage, 0);
    }

    /// Deletes cached files until `bytes` more fit, or none is left.
    fn evict_for(&self, usage: &mut Usage, bytes: u64) {
        let kept_bytes = usage
            .cached_bytes
            .saturating_sub(self.shortfall(usage, bytes));
        while usage.cached_bytes > kept_bytes
            && let Some((_, oldest)) = usage.by_last_use.pop_first()
        {
            usage.delete(&oldest);
        }
    }

    /// How much must be deleted so that `bytes` more fit both into the budget and onto the disk.
    fn shortfall(&self, usage: &Usage, bytes: u64) -> u64 {
        let over_budget = usage
            .total()
            .saturating_add(bytes)
            .saturating_sub(self.0.bytes_max);
        let Some(space) = DiskSpace::of(&self.0.directory) else {
            return over_budget;
        };
        let needed = (space.free_min_for_caches() + usage.reserved_bytes).saturating_add(bytes);
        over_budget.max(needed.saturating_sub(space.free))
    }

    /// Allocates blocks beyond the end of the log file, without changing its length or content. If
    /// another program fills the disk, the log can still grow into them.
    fn preallocate(&self, log_file: &Path) {
        if let Some(space) = DiskSpace::of(&self.0.directory)
            && let Ok(file) = File::options().write(true).open(log_file)
            && let Ok(metadata) = file.metadata()
        {
            let length = metadata.len() + space.log_preallocation();
            // This fails on a full disk, and on a file system that cannot do it. The log then has
            // only the free space that this coordinator's other writers leave alone.
            let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, length);
        }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The size of a file, or of all files below a directory.
fn size_at(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_at(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}

/// A part of the budget, which is released when this is dropped.
#[derive(Debug)]
pub struct DiskReservation {
    budget: DiskBudget,
    bytes: u64,
}

impl DiskReservation {
    /// Hands the space over to the cached file that has been written into it.
    pub fn into_cached(self, path: &Path) {
        self.budget.add_cached(path, self.bytes);
    }
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.budget.usage().reserved_bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_files_make_way_for_everything_else() {
        let dir = tempfile::tempdir().unwrap();
        let budget = DiskBudget::new(dir.path(), Some(3 * FILE_BYTES_MIN));
        let paths = ["a", "b", "c"].map(|name| dir.path().join(name));
        let existing = || paths.each_ref().map(|path| path.exists());
        for path in &paths {
            let reservation = budget.reserve_for_cache(1).unwrap();
            fs::write(path, "1").unwrap();
            reservation.into_cached(path);
        }

        assert!(budget.reserve_for_cache(4 * FILE_BYTES_MIN).is_none());
        assert_eq!(existing(), [true, true, true]);

        budget.touch(&paths[0]);
        let held = budget.reserve_for_cache(1).unwrap();
        assert_eq!(existing(), [true, false, true]);

        let index = dir.path().join("index");
        fs::write(&index, "1").unwrap();
        budget.measure(index);
        budget.trim();
        assert_eq!(existing(), [true, false, false]);

        assert!(budget.reserve_for_cache(2 * FILE_BYTES_MIN).is_none());
        drop(held);
        assert!(budget.reserve_for_cache(2 * FILE_BYTES_MIN).is_some());
    }
}
