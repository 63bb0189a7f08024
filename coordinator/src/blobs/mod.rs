//! The blobs of one namespace of a cluster, with its cache entries and checkpoints.
//!
//! Without a shared store the coordinator's own directory has all blobs. With one, the directory is
//! a cache for hosts that cannot use the store themselves.

mod cache_entries;
mod checkpoint_files;
mod deletion_lock;
pub(crate) mod partial_blobs;

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_integrations::sinks::BlobLocator;
use dagmar_storage::checkpoint::CheckpointStore;
use dagmar_storage::upload::{self, WriteBlobs};
use dagmar_storage::{BLOB_RETENTION, BlobSource, BlobStore, SharedStore, files};
use tokio::runtime::Handle;

pub(crate) use self::deletion_lock::RunStartGuard;
use crate::allowance;

/// The store of `--store`, with the id by which hosts verify that they all reach the same one.
#[derive(Clone, Debug)]
pub struct NamedStore {
    pub store: SharedStore,
    /// The identity recorded in the store.
    pub id: String,
    /// The size limit of this coordinator's local copies of the store's blobs.
    pub cache_bytes_max: u64,
}

#[derive(Clone)]
pub struct ClusterBlobs {
    local: Arc<BlobStore>,
    shared: Option<NamedStore>,
    /// Runs the shared store's requests for the blocking methods, which therefore must be called
    /// outside the async runtime.
    runtime: Handle,
    deletion_lock: Arc<deletion_lock::DeletionLock>,
}

impl ClusterBlobs {
    pub fn open(
        directory: &Path,
        shared: Option<NamedStore>,
        runtime: &Handle,
    ) -> Result<ClusterBlobs, Error> {
        let local = match &shared {
            Some(shared) => {
                migrate_to_shared_store(directory, shared, runtime)?;
                BlobStore::open_cache(directory, shared.cache_bytes_max)?
            }
            None => BlobStore::open(directory)?,
        };
        Ok(ClusterBlobs {
            local: Arc::new(local),
            shared,
            runtime: runtime.clone(),
            deletion_lock: Arc::default(),
        })
    }

    /// This coordinator's own directory.
    pub(crate) fn local_store(&self) -> &Arc<BlobStore> {
        &self.local
    }

    /// The store of `--store`, even if it is `memory:`, which only this process can use.
    pub(crate) fn named_store(&self) -> Option<&NamedStore> {
        self.shared.as_ref()
    }

    /// Locates the files of blobs. Call it outside the async runtime.
    pub fn locator(&self) -> Arc<BlobLocator> {
        let blobs = self.clone();
        Arc::new(move |blob| blobs.with_local(blob, BlobStore::locate))
    }

    /// Reads a blob. Call it outside the async runtime.
    pub fn read(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        self.with_local(blob, BlobStore::content)
    }

    /// Stores blobs that this coordinator has made. Call it outside the async runtime.
    pub fn store_own(&self, write: WriteBlobs<'_>) -> Result<(), Error> {
        let Some(shared) = &self.shared else {
            return upload::into_store(&self.local, &|_| {}, write);
        };
        // The coordinator's own store is a cache, which could evict them before they are sent.
        let temp = files::private_temp_dir()?;
        let staged = BlobStore::open(temp.path())?;
        upload::into_store(&staged, &|_| {}, write)?;
        self.runtime
            .block_on(shared.store.upload(&staged, &staged.list()?))
            .map(drop)
    }

    /// Opens a blob. Call it outside the async runtime.
    pub fn open_file(&self, blob: Digest) -> Result<File, Error> {
        self.with_local(blob, BlobStore::read)
    }

    /// Calls `read` on the local copy of a blob. If the copy is missing or corrupt, fetches the
    /// blob from the shared store and tries again.
    ///
    /// Garbage collection relies on this: if the listing of a directory were reported as lost by
    /// mistake, the files that it names would count as unreferenced and be deleted.
    fn with_local<T>(
        &self,
        blob: Digest,
        read: impl Fn(&BlobStore, Digest) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match (read(&self.local, blob), &self.shared) {
            (Err(error), Some(shared)) if matches!(error.code, Code::NotFound | Code::Damaged) => {
                self.runtime
                    .block_on(shared.store.fetch(&self.local, &[blob]))?;
                read(&self.local, blob)
            }
            (result, _) => result,
        }
    }

    /// The blobs unused for [`BLOB_RETENTION`]. Call it outside the async runtime.
    pub fn expired(&self, now: WallTime) -> Result<Vec<Digest>, Error> {
        self.older_than(clock::system(now) - BLOB_RETENTION)
    }

    /// Deletes the partial files of uploads that were never continued.
    pub fn remove_abandoned_uploads(&self) -> Result<(), Error> {
        partial_blobs::remove_expired(&self.local)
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

    /// The blobs last stored before this time. Call it outside the async runtime.
    pub fn older_than(&self, cutoff: SystemTime) -> Result<Vec<Digest>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.older_than(cutoff)),
            None => self.local.older_than(cutoff),
        }
    }

    /// Deletes blobs permanently. Call it outside the async runtime.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.record_removal(blobs);
        self.free_blobs(blobs)
    }

    /// Returns those of `blobs` that nobody has used since `time`. A run that is about to be
    /// submitted may rely on the others.
    ///
    /// The local store counts uploading a blob and asking for it as uses. With a shared store, the
    /// only known use is that a submission has named the blob as data.
    pub fn unused_since(
        &self,
        time: WallTime,
        blobs: impl IntoIterator<Item = Digest>,
    ) -> Vec<Digest> {
        let is_unused = |blob: &Digest| {
            let last_used = match self.shared {
                Some(_) => self.renewed().get(blob).copied().map(clock::system),
                None => self.local.last_used(*blob),
            };
            last_used.is_none_or(|at| at <= clock::system(time))
        };
        blobs.into_iter().filter(is_unused).collect()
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

/// Call it outside the async runtime.
impl BlobSource for ClusterBlobs {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.open_file(blob)
    }

    fn open_for_loading(&self, blob: Digest) -> Result<File, Error> {
        let file = self.open_file(blob)?;
        let metadata = file
            .metadata()
            .map_err(|error| Error::storage("read", &self.local.path(blob), &error))?;
        allowance::before_loading(metadata.len())?;
        Ok(file)
    }

    fn hold_for_decoding(&self, bytes: usize) -> Result<(), Error> {
        allowance::while_decoding(bytes)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        match (self.local.read_part(blob, range.clone()), &self.shared) {
            (Err(_), Some(shared)) => self.runtime.block_on(shared.store.read_part(blob, range)),
            (result, _) => result,
        }
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        let Some(shared) = &self.shared else {
            return Ok(());
        };
        let missing: Vec<Digest> = blobs
            .iter()
            .copied()
            .filter(|blob| !self.local.contains(*blob))
            .collect();
        if missing.is_empty() {
            Ok(())
        } else {
            self.runtime
                .block_on(shared.store.fetch(&self.local, &missing))
        }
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
pub(crate) mod tests {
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
            cache_bytes_max: 100,
        };
        ClusterBlobs::open(&directory, Some(shared), runtime.handle()).unwrap();
        assert_eq!(runtime.block_on(store.missing(&[blob])).unwrap(), []);
    }

    /// A shared store with one blob, which is also in the cache.
    pub(crate) fn with_shared_blob(dir: &Path, runtime: &Handle) -> (ClusterBlobs, Digest) {
        let store = SharedStore::open("memory:").unwrap();
        let shared = NamedStore {
            store: store.clone(),
            id: String::new(),
            cache_bytes_max: 100,
        };
        let blobs = ClusterBlobs::open(&dir.join("blobs"), Some(shared), runtime).unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.local.writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        runtime
            .block_on(store.upload(&blobs.local, &[blob]))
            .unwrap();
        (blobs, blob)
    }

    #[test]
    fn data_that_is_submitted_during_a_scan_stays_in_a_shared_store() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let (blobs, blob) = with_shared_blob(dir.path(), runtime.handle());
        let cutoff = WallTime(clock::wall().0 - 1);
        assert_eq!(blobs.unused_since(cutoff, [blob]), [blob]);
        assert_eq!(blobs.renew_and_find_missing(&[blob]).unwrap(), []);
        assert_eq!(blobs.unused_since(cutoff, [blob]), []);
    }

    #[test]
    fn recently_queried_blobs_survive_the_removal_of_their_run() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let blobs = ClusterBlobs::open(&dir.path().join("blobs"), None, runtime.handle()).unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.local.writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        let ended = clock::wall();
        assert_eq!(blobs.unused_since(ended, [blob]), [blob]);
        // A run about to be submitted is told that the file exists.
        assert!(blobs.local.renew(blob));
        assert_eq!(blobs.unused_since(ended, [blob]), []);
    }
}
