//! The store that all processes of an exported run share, with a local cache.

use std::path::Path;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::large;
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_worker::stages::Remote;
use tokio::runtime::{Builder, Handle, Runtime};

#[derive(Clone)]
pub struct ExportStore {
    pub shared: SharedStore,
    pub here: Arc<BlobStore>,
    runtime: Arc<Runtime>,
}

impl ExportStore {
    /// Opens the store at a URL, with its cache in the directory `here`.
    pub fn open(url: &str, here: &Path) -> Result<ExportStore, Error> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| {
            Error::new(Code::Internal, format!("cannot start a runtime: {error}"))
        })?;
        let (shared, here) = (SharedStore::open(url)?, Arc::new(BlobStore::open(here)?));
        Ok(ExportStore { shared, here, runtime: Arc::new(runtime) })
    }

    /// Blocks on a request to the shared store.
    pub fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        self.runtime.block_on(answer)
    }

    /// Stores bytes by content hash, both locally and in the shared store.
    pub fn keep(&self, bytes: &[u8]) -> Result<Digest, Error> {
        let digest = Digest::of(bytes);
        let mut writer = self.here.writer()?;
        writer.append(digest, bytes, true)?;
        writer.commit()?;
        self.wait(self.shared.send(&self.here, &[digest])).map(|()| digest)
    }

    /// Stores a file by content hash, both locally and in the shared store.
    pub fn keep_file(&self, path: &Path) -> Result<Digest, Error> {
        let mut writer = self.here.writer()?;
        let (digest, _) = writer.add_file(path)?;
        writer.commit()?;
        self.wait(self.shared.send(&self.here, &[digest])).map(|()| digest)
    }

    pub fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Downloads the blobs that are not cached yet.
    pub fn bring(&self, mut blobs: Vec<Digest>) -> Result<(), Error> {
        blobs.retain(|blob| !self.here.has(*blob));
        self.wait(self.shared.fetch(&self.here, &blobs))
    }

    pub fn content(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        self.bring(vec![blob])?;
        self.here.content(blob)
    }

    /// Reads the texts of large values.
    pub fn texts(&self) -> large::Read {
        let depot = self.clone();
        Arc::new(move |text| {
            let read = || depot.bring(vec![text]).and_then(|()| depot.here.text(text));
            // The first read removes a damaged copy, so the second downloads it again.
            read().or_else(|_| read())
        })
    }
}

impl Remote for ExportStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.wait(self.shared.fetch(store, blobs))
    }

    fn send(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.wait(self.shared.send(store, blobs))
    }

    /// Adds a numbered marker, because objects in the store are never overwritten.
    fn set_checkpoint(
        &self,
        key: Digest,
        _: (&str, Fence),
        list: Option<Digest>,
    ) -> Result<(), Error> {
        let number = self.wait(self.shared.list_after(&checkpoint_prefix(key), ""))?.len();
        let list = list.map_or_else(|| "none".to_owned(), |list| list.to_string());
        self.wait(
            self.shared.put_marker(&format!("{}/{number:010}-{list}", checkpoint_prefix(key))),
        )
    }

    fn checkpoint(&self, key: Digest) -> Result<Option<Digest>, Error> {
        let marks = self.wait(self.shared.list_after(&checkpoint_prefix(key), ""))?;
        Ok(marks.iter().max().and_then(|last| Digest::from_hex(last.split_once('-')?.1)))
    }
}

/// The prefix of the markers that record the checkpoints of one step.
fn checkpoint_prefix(key: Digest) -> String {
    format!("progress/{key}")
}
