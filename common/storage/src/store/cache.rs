//! Stores that hold copies only: their bound, and what goes when it is reached.

use std::fs::{self, File};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;

use super::Store;

/// How often a cache is looked through while as much arrives as it holds.
const LOOKS_PER_FILL: u64 = 16;
/// Blobs that were used this recently stay in a cache, whatever its size.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// The bound of a store that holds copies only.
#[derive(Debug)]
pub struct Cache {
    pub bytes_max: u64,
    /// Bytes that came since the last look at all blobs.
    pub grown: AtomicU64,
}

impl Store {
    /// Notes that a blob is in use, so that a cache keeps it.
    pub fn touch(&self, blob: Digest) {
        if self.cache.is_some()
            && let Ok(file) = File::open(self.path(blob))
        {
            // A blob that looks older than it is may only be fetched once more.
            let _ = file.set_modified(SystemTime::now());
        }
    }

    pub(super) fn grew(&self, bytes: u64) {
        let Some(Cache { bytes_max, grown }) = &self.cache else { return };
        if grown.fetch_add(bytes, Ordering::Relaxed) + bytes > bytes_max / LOOKS_PER_FILL {
            grown.store(0, Ordering::Relaxed);
            if let Err(error) = self.shrink(|all| all.saturating_sub(*bytes_max), KEPT_FOR) {
                tracing::warn!("cannot bound the files in {}: {error}", self.root.display());
            }
        }
    }

    /// Frees up to `bytes` of a cache, least recently used blobs first. Without `is_idle` recently
    /// used ones stay: a step may be about to read them.
    pub fn evict(&self, bytes: u64, is_idle: bool) -> Result<(), Error> {
        if self.cache.is_none() {
            return Ok(());
        }
        let evicted = self.shrink(|_| bytes, if is_idle { Duration::ZERO } else { KEPT_FOR });
        evicted.map_err(|error| Error::storage("evict files from", &self.root, &error))
    }

    /// `excess` gives the bytes to remove from the bytes of all blobs.
    fn shrink(&self, excess: impl Fn(u64) -> u64, kept_for: Duration) -> io::Result<()> {
        let (mut blobs, mut all) = (Vec::new(), 0);
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                all += metadata.len();
                blobs.push((metadata.modified()?, metadata.len(), entry.path()));
            }
        }
        blobs.sort();
        let mut excess = excess(all);
        for (used, size, path) in blobs {
            if excess == 0 || used.elapsed().is_ok_and(|ago| ago < kept_for) {
                break;
            }
            fs::remove_file(path)?;
            excess = excess.saturating_sub(size);
        }
        Ok(())
    }

    /// Removes copies that a removed run has left, except for those that were used of late: a step
    /// may be about to read them. Returns whether all are gone.
    pub fn forget_unused(&self, blobs: &[Digest]) -> Result<bool, Error> {
        let is_used = |blob: &Digest| {
            let used = self.used(*blob);
            used.is_some_and(|at| at.elapsed().map_or(true, |ago| ago < KEPT_FOR))
        };
        let (used, unused): (Vec<_>, Vec<_>) = blobs.iter().copied().partition(is_used);
        self.remove(&unused)?;
        Ok(used.is_empty())
    }
}
