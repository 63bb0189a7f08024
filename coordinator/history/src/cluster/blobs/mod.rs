//! The blobs of one namespace of a cluster, with its cache entries and checkpoints.
//!
//! Without a shared store the coordinator's own directory has all blobs. With one, the directory is
//! a cache of the blobs that the coordinator itself has to read.

mod cache_entries;
mod checkpoint_files;
mod deferred;
mod large_submissions;
mod list_and_delete;
mod pins;
mod reading;
mod value_copies;

use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_storage::{BLOB_RETENTION, BlobStore, Presigner, SharedStore, files};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use tokio::runtime::Handle;

pub use self::pins::PinGuard;

/// The store of `--store`, with the id by which hosts verify that they all reach the same one.
#[derive(Clone, Debug)]
pub struct NamedStore {
    pub store: SharedStore,
    /// The identity recorded in the store.
    pub id: String,
    pub presigner: Arc<Presigner>,
}

#[derive(Clone)]
pub struct ClusterBlobs {
    local: Arc<BlobStore>,
    disk: DiskBudget,
    shared: Option<NamedStore>,
    /// Runs the shared store's requests for the blocking methods, which therefore must be called
    /// outside the async runtime.
    runtime: Handle,
    pins: Option<Arc<pins::Pins>>,
    deferred: Arc<deferred::DeferredDeletions>,
    entries: Arc<cache_entries::RememberedEntries>,
}

impl ClusterBlobs {
    pub fn open(
        directory: &Path,
        shared: Option<NamedStore>,
        disk: &DiskBudget,
        runtime: &Handle,
    ) -> Result<ClusterBlobs, Error> {
        if let Some(shared) = &shared {
            migrate_to_shared_store(directory, shared, runtime)?;
        }
        let local = BlobStore::open(directory)?;
        let blobs = ClusterBlobs {
            local: Arc::new(local),
            shared,
            runtime: runtime.clone(),
            pins: None,
            deferred: Arc::default(),
            entries: Arc::default(),
            disk: disk.clone(),
        };
        // Files from before a `memory:` store were not uploaded to it, so they must stay.
        if blobs.durable_shared_store().is_some() {
            blobs.adopt_cached_copies()?;
        }
        Ok(blobs)
    }

    /// This coordinator's own directory.
    pub fn local_store(&self) -> &Arc<BlobStore> {
        &self.local
    }

    /// The store of `--store`, even if it is `memory:`, which only this process can use.
    pub fn named_store(&self) -> Option<&NamedStore> {
        self.shared.as_ref()
    }

    /// Reads a blob. Call it outside the async runtime.
    pub fn read(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        let read = self.open_file(blob)?.read_to_end(&mut content);
        read.map_err(|error| Error::storage("read", &self.local.path(blob), &error))?;
        Ok(content)
    }

    pub fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// The sizes of those blobs that exist. Call it outside the async runtime.
    pub fn sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.sizes(blobs)),
            None => Ok(self.local.sizes(blobs)),
        }
    }

    /// Removes local copies of the shared store's blobs.
    pub fn remove_local_copies(&self, blobs: &[Digest]) -> Result<(), Error> {
        if self.shared.is_some() {
            self.local.remove(blobs)
        } else {
            Ok(())
        }
    }

    /// The shared store, unless it is `memory:`. Cache entries and markers are kept in this store
    /// if there is one, and otherwise beside the local blobs.
    fn durable_shared_store(&self) -> Option<&SharedStore> {
        self.shared
            .as_ref()
            .map(|shared| &shared.store)
            .filter(|store| !store.is_private())
    }
}

/// Uploads the blobs that predate this shared store, before the directory becomes a cache that may
/// evict them.
fn migrate_to_shared_store(
    directory: &Path,
    shared: &NamedStore,
    runtime: &Handle,
) -> Result<(), Error> {
    // The marker holds the id of the store to which the blobs have already been uploaded.
    let marker = directory.with_extension("shared");
    if shared.store.is_private()
        || files::read_if_exists(&marker)?.as_deref() == Some(shared.id.as_bytes())
    {
        return Ok(());
    }

    let store = BlobStore::open(directory)?;
    // A cutoff in the future selects all blobs.
    let blobs = store.older_than(SystemTime::now() + BLOB_RETENTION)?;
    if !blobs.is_empty() {
        tracing::info!(
            files = blobs.len(),
            "uploading local files to the shared store"
        );
        runtime.block_on(shared.store.upload(&store, &blobs))?;
    }
    files::replace(&marker, shared.id.as_bytes())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn existing_blobs_are_uploaded_to_a_new_shared_store() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let store_dir = TempDir::new().unwrap();
        let directory = dir.path().join("blobs");
        let blob = Digest::of(b"content");
        {
            let store = BlobStore::open(&directory).unwrap();
            let mut writer = store.writer().unwrap();
            writer.append(blob, b"content", true).unwrap();
            writer.commit().unwrap();
        }

        let store = SharedStore::open(&format!("file://{}", store_dir.path().display())).unwrap();
        let shared = NamedStore {
            store: store.clone(),
            id: "the store".to_owned(),
            presigner: Arc::default(),
        };
        ClusterBlobs::open(
            &directory,
            Some(shared),
            &DiskBudget::new(dir.path(), None),
            runtime.handle(),
        )
        .unwrap();
        assert_eq!(runtime.block_on(store.missing(&[blob])).unwrap(), []);
    }
}
