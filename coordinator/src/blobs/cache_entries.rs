//! The entries of the result cache: in the shared store if there is one, else beside the blobs.
//!
//! An entry lists earlier results for one cache key. Each result names a *trace*: the blob that
//! records what the attempt read and wrote.

use std::collections::{BTreeMap, HashSet};

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_storage::trace::Salt;
use dagmar_storage::{CacheEntry, ResultCache, SharedStore};
use tokio::task::block_in_place;

use super::ClusterBlobs;

/// In the shared store.
const RESULTS_DIR: &str = "results";
const SALT_FILE: &str = "results/salt";

impl ClusterBlobs {
    /// Drops the entries whose traces are gone. Call it outside the async runtime.
    pub fn prune_cache(&self) -> Result<(), Error> {
        let Some(store) = self.durable_shared_store() else {
            // If the lookup fails, keep the entry.
            let has_trace = |trace| self.sizes(&[trace]).map_or(true, |sizes| !sizes.is_empty());
            return self.result_cache().prune(has_trace);
        };
        self.runtime.block_on(prune_entries(store))
    }

    pub(crate) async fn cache_entry(&self, key: Digest) -> Result<CacheEntry, Error> {
        match self.durable_shared_store() {
            Some(store) => read_entry(store, key).await,
            None => block_in_place(|| self.result_cache().read(key)),
        }
    }

    /// In a shared store, one of two simultaneous additions to an entry can be lost.
    pub(crate) async fn add_cache_entries(
        &self,
        entries: Vec<(Digest, CacheEntry)>,
    ) -> Result<(), Error> {
        let Some(store) = self.durable_shared_store() else {
            return block_in_place(|| self.result_cache().add(entries));
        };
        for (key, new) in entries {
            let old = read_entry(store, key).await?;
            write_entry(store, key, &new.followed_by(old)).await?;
        }
        Ok(())
    }

    /// The salt that all hosts use for this namespace's traces. If the shared store has none yet,
    /// this coordinator stores its own there.
    pub(crate) async fn cache_salt(&self) -> Result<Salt, Error> {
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
    let mut entries = BTreeMap::new();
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

    for (key, entry) in CacheEntry::prune(entries, |trace| stored.contains(&trace)) {
        write_entry(store, key, &entry).await?;
    }
    Ok(())
}

async fn read_entry(store: &SharedStore, key: Digest) -> Result<CacheEntry, Error> {
    let bytes = store
        .get_bytes_if_exists(&format!("{RESULTS_DIR}/{key}"))
        .await?;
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
