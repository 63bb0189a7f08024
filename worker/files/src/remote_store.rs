//! The interface through which a worker reaches the blobs, checkpoints and cache of its cluster.
//!
//! The daemon implements it in `cluster_store`; a local run has no remote store. Calls block. A
//! [`Fence`] identifies the lease under which the worker runs an attempt, and thereby its run.

use dagmar_cache::CacheEntry;
use dagmar_storage::BlobStore;
use dagmar_storage::checkpoint::CheckpointVersion;
use dagmar_storage::trace::Salt;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::TrialName;

/// The cluster's store, from which workers fetch blobs and to which they upload them.
pub trait RemoteStore: Send + Sync {
    /// Downloads blobs into the local `store`.
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Pins blobs, uploads them from the local `store`, and returns when they are durable.
    fn send(&self, fence: Fence, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error>;

    /// Commits the checkpoint of a trial, whose blobs were sent; None discards it.
    fn replace_checkpoint(
        &self,
        _trial: &TrialName,
        _version: CheckpointVersion,
        _root: Option<Digest>,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The root of the current checkpoint of a trial's step.
    fn checkpoint(&self, _trial: &TrialName) -> Result<Option<Digest>, Error> {
        Ok(None)
    }

    /// Ties trees to the run of a lease, so that they are deleted when that run is removed.
    fn register_files(&self, _fence: Fence, _roots: &[Digest]) -> Result<(), Error> {
        Ok(())
    }

    /// Says for each size whether a failed trial may keep that file, within the limit of its run.
    fn reserve_scratch(&self, _fence: Fence, sizes: &[u64]) -> Result<Vec<bool>, Error> {
        Ok(vec![true; sizes.len()])
    }

    /// Keeps blobs from being deleted until the run of a lease ends. Returns those that are missing.
    fn pin(&self, fence: Fence, blobs: &[Digest]) -> Result<Vec<Digest>, Error>;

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

    /// Announces entries that will be needed soon, so that the store can read them side by side.
    fn prefetch_cache_entries(&self, _keys: &[Digest]) {}

    /// The salt that all workers of the store use; None if each has its own.
    fn cache_salt(&self) -> Result<Option<Salt>, Error> {
        Ok(None)
    }
}
