//! The store that all processes of an exported run share, with a local cache.
//!
//! When another engine such as Argo runs each step in its own container, this object store is all
//! that connects them. It takes the coordinator's place for blobs and checkpoints. The client of
//! the store is async, and this wrapper blocks on it.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use dagmar_daemon::tasks;
use dagmar_files::RemoteStore;
use dagmar_history::blobs;
use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_storage::checkpoint::{CheckpointOwner, CheckpointStore, CheckpointVersion};
use dagmar_storage::references::References;
use dagmar_storage::{BlobSource, BlobStore, SharedStore};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::TrialName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

#[derive(Clone)]
pub struct ExportStore {
    pub shared: SharedStore,
    pub(crate) cache: Arc<BlobStore>,
    runtime: Arc<Runtime>,
}

impl ExportStore {
    /// Opens the store at a URL, with its cache in the directory `cache`.
    pub fn open(url: &str, cache: &Path) -> Result<ExportStore, Error> {
        let runtime = dagmar_api::client::runtime()?;
        let shared = SharedStore::open_patiently(url)?;
        let cache = Arc::new(BlobStore::open(cache)?);
        Ok(ExportStore {
            shared,
            cache,
            runtime: Arc::new(runtime),
        })
    }

    /// Blocks on a request to the shared store.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        tasks::block_on(&self.runtime, future)
    }

    /// The finished runs in the shared store.
    pub fn segments(&self) -> SegmentStore {
        SegmentStore::new(self.shared.clone(), self.runtime.handle().clone())
    }

    /// Creates an empty object, whose name is its only content.
    pub fn put_marker(&self, name: &str) -> Result<(), Error> {
        self.block_on(self.shared.put_marker(name))
    }

    /// Writes an object under a name.
    pub(super) fn put_json(&self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        self.block_on(self.shared.put_bytes(name, to_json(value)?))
    }

    pub(super) fn get_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(bytes) = self.block_on(self.shared.get_bytes_if_exists(name))? else {
            return Ok(None);
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            let message = format!("{name} in {} is damaged", self.shared.url());
            Error::new(Code::Damaged, message).caused_by(error)
        })
    }

    /// The names of the objects below a prefix.
    pub fn list(&self, prefix: &str) -> Result<Vec<String>, Error> {
        self.block_on(self.shared.list_after(prefix, ""))
    }

    /// Stores bytes by content hash, both locally and in the shared store.
    pub fn put(&self, bytes: &[u8]) -> Result<Digest, Error> {
        let digest = Digest::of(bytes);
        let mut writer = self.cache.writer()?;
        writer.append(digest, bytes, true)?;
        writer.commit()?;
        self.block_on(self.shared.upload(&self.cache, &[digest]))?;
        Ok(digest)
    }

    /// Stores a file by content hash, both locally and in the shared store.
    pub fn put_file(&self, path: &Path) -> Result<Digest, Error> {
        let mut writer = self.cache.writer()?;
        let (digest, _) = writer.add_file(path)?;
        writer.commit()?;
        self.block_on(self.shared.upload(&self.cache, &[digest]))?;
        Ok(digest)
    }

    /// Downloads the blobs that are not cached yet.
    pub fn download(&self, mut blobs: Vec<Digest>) -> Result<(), Error> {
        blobs.retain(|blob| !self.cache.contains(*blob));
        self.block_on(self.shared.fetch(&self.cache, &blobs))
    }

    /// Downloads the blobs that `follow` reaches.
    pub fn download_referenced(
        &self,
        follow: &dyn Fn(&mut References<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        blobs::download(&self.cache, &|blobs| self.download(blobs.to_vec()), follow)
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map_err(|error| Error::from_cause(Code::Internal, error))
}

impl BlobSource for ExportStore {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.download(vec![blob])?;
        self.cache.read(blob)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        self.block_on(self.shared.read_part(blob, range))
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.download(blobs.to_vec())
    }
}

impl RemoteStore for ExportStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.block_on(self.shared.fetch(store, blobs))
    }

    /// Nothing collects garbage in the store of an exported run, so this only checks.
    fn pin(&self, _: Fence, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        self.block_on(self.shared.missing(blobs))
    }

    fn send(&self, _: Fence, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.block_on(self.shared.upload(store, blobs))
    }

    /// Ignores the version, because each container counts its fences from the start.
    fn replace_checkpoint(
        &self,
        trial: &TrialName,
        _: CheckpointVersion,
        root: Option<Digest>,
    ) -> Result<(), Error> {
        let version = CheckpointVersion::outside_of_leases();
        CheckpointOwner::new(&trial.run_id, &trial.path).replace(self, version, root)
    }

    fn checkpoint(&self, trial: &TrialName) -> Result<Option<Digest>, Error> {
        CheckpointOwner::new(&trial.run_id, &trial.path).current(self)
    }
}

impl CheckpointStore for ExportStore {
    fn list_markers(&self, directory: &str) -> Result<Vec<String>, Error> {
        self.list(directory)
    }

    fn add_marker(&self, name: &str) -> Result<(), Error> {
        self.put_marker(name)
    }

    fn remove_marker(&self, name: &str) -> Result<(), Error> {
        match self.block_on(self.shared.remove_marker(name)) {
            // An exported run needs no right to delete, and never repeats a step that has succeeded.
            Err(error) if error.code == Code::Forbidden => Ok(()),
            removed => removed,
        }
    }

    fn free_blobs(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.block_on(self.shared.remove(blobs))?;
        self.cache.remove(blobs)
    }
}
