//! The interface through which the stages reach the blobs, checkpoints and cache of a cluster.

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, Fence};
use dagmar_storage::trace::Salt;
use dagmar_storage::{BlobStore, CacheEntry};

/// The cluster's store, from which workers fetch blobs and to which they upload them.
pub trait RemoteStore: Send + Sync {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Returns when the blobs are durable there.
    fn send(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Points `key` at the file list of a trial's checkpoint; None clears it.
    fn set_checkpoint(
        &self,
        _key: Digest,
        _trial: (&str, Fence),
        _list: Option<Digest>,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The file list of the latest checkpoint under this key.
    fn checkpoint(&self, _key: Digest) -> Result<Option<Digest>, Error> {
        Ok(None)
    }

    /// Restarts the retention of blobs. Returns those that must be sent again for that.
    fn renew(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        Ok(blobs.to_vec())
    }

    /// Adds the result of the trial with this lease to the cache, if the store has one.
    fn add_cache_entries(
        &self,
        _fence: Fence,
        _entries: Vec<(Digest, CacheEntry)>,
    ) -> Result<(), Error> {
        Ok(())
    }

    fn cache_entry(&self, _key: Digest) -> Result<CacheEntry, Error> {
        Ok(CacheEntry::default())
    }

    /// The salt that all workers of the store use; None if each has its own.
    fn cache_salt(&self) -> Result<Option<Salt>, Error> {
        Ok(None)
    }
}
