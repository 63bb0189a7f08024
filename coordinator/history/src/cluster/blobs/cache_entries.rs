//! The entries of the result cache: in the shared store if there is one, else beside the blobs.
//!
//! An entry lists earlier results for one cache key. Each result names the blob with the trace of
//! its attempt.
//!
//! All lookups and additions go to the leader, which remembers the entries that it has read or
//! written in its term. An outdated entry can only cause a miss, since workers verify each result.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dagmar_cache::{CacheEntry, CachedResult, ResultCache};
use dagmar_daemon::tasks;
use dagmar_storage::SharedStore;
use dagmar_storage::trace::Salt;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Term};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

use super::ClusterBlobs;

/// In the shared store.
const RESULTS_DIR: &str = "results";
const SALT_FILE: &str = "results/salt";

/// The limits for the entries that one namespace keeps in memory.
const REMEMBERED_MAX: usize = 4_096;
const REMEMBERED_ENTRY_BYTES_MAX: usize = 4 << 10;
const CONCURRENT_WRITES: usize = 16;
/// Limits the reads that no call waits for.
static PREFETCHES: Semaphore = Semaphore::const_new(256);

/// An entry in its stored form, if it is known. It is locked while the store is asked, so that
/// simultaneous lookups share one request, and no addition overwrites another.
type EntryLock = tokio::sync::Mutex<Option<Vec<u8>>>;

#[derive(Default)]
pub(super) struct RememberedEntries(Mutex<EntryLocks>);

#[derive(Default)]
struct EntryLocks {
    term: Option<Term>,
    by_key: HashMap<Digest, Arc<EntryLock>>,
}

impl RememberedEntries {
    fn entry_lock(&self, term: Option<Term>, key: Digest) -> Arc<EntryLock> {
        let mut locks = self.0.lock();
        // Another leader may have changed any entry in between.
        if locks.term != term {
            locks.term = term;
            locks.by_key.clear();
        }
        if locks.by_key.len() >= REMEMBERED_MAX {
            // Keep the locks that a call is using. Otherwise a second call for the same key would
            // get a new lock, and the two could overwrite each other's additions.
            locks
                .by_key
                .retain(|_, entry_lock| Arc::strong_count(entry_lock) > 1);
        }
        locks.by_key.entry(key).or_default().clone()
    }
}

impl ClusterBlobs {
    /// Drops the entries whose traces are gone. Call it outside the async runtime.
    pub fn prune_cache(&self) -> Result<(), Error> {
        let Some(store) = self.durable_shared_store() else {
            // If the lookup fails, keep the entry.
            let has_trace = |trace| self.sizes(&[trace]).map_or(true, |sizes| !sizes.is_empty());
            return self.result_cache().prune(has_trace);
        };
        let pruned = self.runtime.block_on(prune_entries(store));
        self.entries.0.lock().by_key.clear();
        pruned
    }

    /// Takes results out of their entries. Call it on the leader, outside the async runtime.
    pub fn drop_cached_results(&self, is_bad: &dyn Fn(&CachedResult) -> bool) -> Result<(), Error> {
        let Some(store) = self.durable_shared_store() else {
            return self.result_cache().drop_results(is_bad);
        };
        let mut keys = Vec::new();
        self.runtime
            .block_on(store.read_by_digest(RESULTS_DIR, |key, bytes| {
                let entry = CacheEntry::from_bytes(&bytes).unwrap_or_default();
                if entry.results.iter().any(is_bad) {
                    keys.push(key);
                }
            }))?;

        // Each entry is read again under its lock, or a concurrent addition could restore the result.
        let rewrites = stream::iter(keys).map(|key| async move {
            let entry_lock = self.entry_lock(key).await?;
            let mut known = entry_lock.lock().await;
            let mut entry = read_entry(store, key, known.take()).await?;
            entry.results.retain(|result| !is_bad(result));
            write_entry(store, key, &entry).await
        });
        self.runtime
            .block_on(rewrites.buffer_unordered(CONCURRENT_WRITES).try_collect())
    }

    pub async fn cache_entry(&self, key: Digest) -> Result<CacheEntry, Error> {
        let Some(store) = self.durable_shared_store() else {
            return block_in_place(|| self.result_cache().read(key));
        };
        let entry_lock = self.entry_lock(key).await?;
        let mut known = entry_lock.lock().await;
        let entry = read_entry(store, key, known.take()).await?;
        *known = to_remember(&entry);
        Ok(entry)
    }

    /// Starts to read entries into memory. Errors are left to the calls that need the entries.
    pub fn prefetch_cache_entries(&self, keys: Vec<Digest>) {
        if self.durable_shared_store().is_none() {
            return;
        }
        for key in keys {
            let Ok(permit) = PREFETCHES.try_acquire() else {
                return;
            };
            let blobs = self.clone();
            tasks::spawn_on(&self.runtime, async move {
                let _ = blobs.cache_entry(key).await;
                drop(permit);
            });
        }
    }

    pub async fn add_cache_entries(&self, entries: Vec<(Digest, CacheEntry)>) -> Result<(), Error> {
        let Some(store) = self.durable_shared_store() else {
            return block_in_place(|| self.result_cache().add(entries));
        };
        stream::iter(entries)
            .map(|(key, new)| self.add_cache_entry(store, key, new))
            .buffer_unordered(CONCURRENT_WRITES)
            .try_collect()
            .await
    }

    async fn add_cache_entry(
        &self,
        store: &SharedStore,
        key: Digest,
        new: CacheEntry,
    ) -> Result<(), Error> {
        let entry_lock = self.entry_lock(key).await?;
        let mut known = entry_lock.lock().await;
        // The entry stays unknown if the write fails, since the store may then have either version.
        let entry = new.followed_by(read_entry(store, key, known.take()).await?);
        write_entry(store, key, &entry).await?;
        *known = to_remember(&entry);
        Ok(())
    }

    async fn entry_lock(&self, key: Digest) -> Result<Arc<EntryLock>, Error> {
        Ok(self.entries.entry_lock(self.leading_term().await?, key))
    }

    /// The salt that all hosts use for this namespace's traces. If the shared store has none yet,
    /// this coordinator stores its own there.
    pub async fn cache_salt(&self) -> Result<Salt, Error> {
        let own = || block_in_place(|| self.result_cache().salt());
        let Some(store) = self.durable_shared_store() else {
            return own();
        };
        let shared = store.get_bytes_if_exists(SALT_FILE).await?;
        if let Some(salt) = shared.and_then(|bytes| bytes.try_into().ok()) {
            return Ok(Salt(salt));
        }

        let salt = own()?;
        store.put_bytes(SALT_FILE, salt.0.to_vec()).await?;
        Ok(salt)
    }

    fn result_cache(&self) -> ResultCache {
        ResultCache::next_to(self.local.root())
    }
}

async fn prune_entries(store: &SharedStore) -> Result<(), Error> {
    let mut entries = SortedMap::new();
    let add = |key, bytes: Vec<u8>| {
        // A malformed entry counts as empty, and so is removed below.
        entries.insert(key, CacheEntry::from_bytes(&bytes).unwrap_or_default());
    };
    store.read_by_digest(RESULTS_DIR, add).await?;

    let distinct: HashSet<_> = entries
        .values()
        .flat_map(|entry| &entry.results)
        .map(|result| result.trace)
        .collect();
    let traces = Vec::from_iter(distinct);
    let stored: HashSet<_> = store
        .sizes(&traces)
        .await?
        .iter()
        .map(|(trace, _)| *trace)
        .collect();

    stream::iter(CacheEntry::prune(entries, |trace| stored.contains(&trace)))
        .map(|(key, entry)| async move { write_entry(store, key, &entry).await })
        .buffer_unordered(CONCURRENT_WRITES)
        .try_collect()
        .await
}

fn to_remember(entry: &CacheEntry) -> Option<Vec<u8>> {
    Some(entry.to_bytes()).filter(|bytes| bytes.len() <= REMEMBERED_ENTRY_BYTES_MAX)
}

/// Asks the store unless the entry is `known`.
async fn read_entry(
    store: &SharedStore,
    key: Digest,
    known: Option<Vec<u8>>,
) -> Result<CacheEntry, Error> {
    let name = format!("{RESULTS_DIR}/{key}");
    let bytes = match known {
        Some(bytes) => Some(bytes),
        None => store.get_bytes_if_exists(&name).await?,
    };
    Ok(bytes
        .and_then(|bytes| CacheEntry::from_bytes(&bytes))
        .unwrap_or_default())
}

/// Writing an empty entry removes its file.
async fn write_entry(store: &SharedStore, key: Digest, entry: &CacheEntry) -> Result<(), Error> {
    let name = format!("{RESULTS_DIR}/{key}");
    if entry.is_empty() {
        store.remove_file(&name).await
    } else {
        store.put_bytes(&name, entry.to_bytes()).await
    }
}
