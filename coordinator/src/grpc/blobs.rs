//! `dagmar.v1.BlobService`: files of projects and of steps, by the hash of their content.
//!
//! Without a shared store the coordinator's own directory has all blobs. With one, the directory is
//! a cache for hosts that cannot use the store themselves.

mod kept;
mod turns;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::large;
use dagmar_common::limits::BLOB_CACHE_BYTES_MAX;
use dagmar_common::time::WallTime;
use dagmar_integrations::sinks::BlobLocator;
use dagmar_proto::convert::{Malformed, blob_piece, digest_bytes, digests, from_status, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_server::{BlobService, BlobServiceServer};
use dagmar_storage::{BLOB_RETENTION, BlobStore, ResultCache, SharedStore, is_valid_entry_name};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use self::turns::RunStartGuard;
use super::streams::{FILE_PIECE_BYTES, Messages, on_demand};
use super::worker::blocking;
use crate::free_space;
use crate::grpc::checkpoints;
use dagmar_daemon::clock;
use dagmar_storage::files;

/// The shared store's directory of cached results.
const RESULTS: &str = "results";

/// A store that all hosts of the cluster use.
#[derive(Clone, Debug)]
pub struct Shared {
    pub store: SharedStore,
    /// The identity recorded in the store.
    pub name: String,
}

/// The gRPC service on top of a blob store.
#[derive(Clone)]
pub struct Blobs {
    store: Arc<BlobStore>,
    shared: Option<Shared>,
    /// For callers on other threads.
    runtime: Handle,
    turns: Arc<turns::Turns>,
}

impl Blobs {
    pub fn open(
        directory: &Path,
        shared: Option<Shared>,
        runtime: &Handle,
    ) -> Result<Blobs, Error> {
        let store = match &shared {
            Some(shared) => {
                hand_over(directory, shared, runtime)?;
                BlobStore::open_cache(directory, BLOB_CACHE_BYTES_MAX)?
            }
            None => BlobStore::open(directory)?,
        };
        Ok(Blobs {
            store: Arc::new(store),
            shared,
            runtime: runtime.clone(),
            turns: Arc::default(),
        })
    }

    pub fn server(self) -> BlobServiceServer<Blobs> {
        BlobServiceServer::new(self)
    }

    /// Reads the texts of large values. Call it outside the async runtime.
    pub fn texts(&self) -> large::Read {
        let blobs = self.clone();
        Arc::new(move |text| {
            blobs.bring(text)?;
            blobs.store.text(text)
        })
    }

    /// Locates the files of blobs. Call it outside the async runtime.
    pub fn locator(&self) -> Arc<BlobLocator> {
        let blobs = self.clone();
        Arc::new(move |blob| blobs.bring(blob).and_then(|()| blobs.store.locate(blob)))
    }

    /// Reads a blob. Call it outside the async runtime.
    pub fn read(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        self.bring(blob)?;
        self.store.content(blob)
    }

    /// Opens a blob. Call it outside the async runtime.
    pub fn open_file(&self, blob: Digest) -> Result<File, Error> {
        self.bring(blob)?;
        self.store.read(blob)
    }

    fn bring(&self, blob: Digest) -> Result<(), Error> {
        match &self.shared {
            Some(shared) if !self.store.has(blob) => {
                self.runtime.block_on(shared.store.fetch(&self.store, &[blob]))
            }
            _ => Ok(()),
        }
    }

    /// The blobs unused for [`BLOB_RETENTION`]. Call it outside the async runtime.
    pub fn old(&self, now: WallTime) -> Result<Vec<Digest>, Error> {
        let before = clock::system(now) - BLOB_RETENTION;
        checkpoints::forget(&self.store, before)?;
        self.older_than(before)
    }

    pub fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// The sizes of those blobs that exist. Call it outside the async runtime.
    pub fn sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.sizes(blobs)),
            None => Ok(self.store.sizes(blobs)),
        }
    }

    /// The blobs last stored before this time. Call it outside the async runtime.
    pub fn older_than(&self, before: SystemTime) -> Result<Vec<Digest>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.older_than(before)),
            None => self.store.older_than(before),
        }
    }

    /// Deletes blobs permanently. Call it outside the async runtime.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.recently_removed().push((Instant::now(), blobs.to_vec()));
        if let Some(shared) = &self.shared {
            self.runtime.block_on(shared.store.remove(blobs))?;
        }
        self.store.remove(blobs)
    }

    /// Filters out the blobs that were stored or queried since `time`: a run about to be submitted
    /// already relies on them. A shared store does not track queries.
    pub fn unneeded_since(
        &self,
        time: WallTime,
        blobs: impl IntoIterator<Item = Digest>,
    ) -> Vec<Digest> {
        let is_unneeded = |blob: &Digest| {
            self.shared.is_some()
                || self.store.used(*blob).is_none_or(|at| at <= clock::system(time))
        };
        blobs.into_iter().filter(is_unneeded).collect()
    }

    /// Removes local copies of the shared store's blobs.
    pub fn forget_copies(&self, blobs: &[Digest]) -> Result<(), Error> {
        if self.shared.is_some() { self.store.remove(blobs) } else { Ok(()) }
    }

    /// Removes the cached results of these runs. Call it outside the async runtime.
    pub fn forget_results(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        let notes = self.results();
        let fault = |error| Error::storage("clean up", &notes.path(""), &error);
        let Some(store) = self.shared_results() else {
            return notes.forget(|run| runs.contains(run)).map(drop).map_err(fault);
        };
        self.runtime.block_on(async {
            // Other coordinators may have written some.
            for name in store.list_after(RESULTS, "").await? {
                if notes.read(&name).map_err(fault)?.is_none() {
                    self.find_shared(store, &name).await;
                }
            }
            for name in notes.forget(|run| runs.contains(run)).map_err(fault)? {
                store.remove_file(&format!("{RESULTS}/{name}")).await?;
            }
            Ok(())
        })
    }

    fn results(&self) -> ResultCache {
        ResultCache::beside(self.store.root())
    }

    /// The shared store, if other coordinators use it, too.
    fn shared_results(&self) -> Option<&SharedStore> {
        self.shared.as_ref().map(|shared| &shared.store).filter(|store| !store.is_private())
    }

    /// Fetches a cache entry from the shared store. An unreadable entry is a cache miss.
    async fn find_shared(&self, store: &SharedStore, name: &str) {
        let (path, notes) = (self.results().path(name), self.results());
        let made = std::fs::create_dir_all(notes.path(""));
        let found = store.get_file(&format!("{RESULTS}/{name}"), &path).await;
        if let (Ok(()), Err(error)) = (made, found) {
            tracing::debug!("no result {name}: {error}");
            let _ = std::fs::remove_file(path);
        }
    }

    async fn missing_here(&self, blobs: Vec<Digest>) -> Result<Vec<Digest>, Status> {
        let missing = move |store: &BlobStore| {
            Ok(blobs.into_iter().filter(|blob| !store.renew(*blob)).collect::<Vec<Digest>>())
        };
        blocking(&self.store, missing).await
    }
}

/// Uploads the blobs that predate this shared store, before the directory becomes a cache that may
/// evict them.
fn hand_over(directory: &Path, shared: &Shared, runtime: &Handle) -> Result<(), Error> {
    let note = directory.with_extension("shared");
    if shared.store.is_private()
        || files::read_if_exists(&note)?.as_deref() == Some(shared.name.as_bytes())
    {
        return Ok(());
    }
    let store = BlobStore::open(directory)?;
    let all = store.older_than(SystemTime::now() + BLOB_RETENTION)?;
    if !all.is_empty() {
        tracing::info!(files = all.len(), "sends its files to the shared store");
        runtime.block_on(shared.store.send(&store, &all))?;
    }
    files::replace(&note, shared.name.as_bytes())
}

/// Adds the host name to a store error, since `this host` would mislead a remote reader.
fn of_this_host(error: Error) -> Status {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    to_status(&error.with_detail(format!("this has happened to the coordinator on {host}")))
}

#[tonic::async_trait]
impl BlobService for Blobs {
    type GetBlobsStream = Messages<v1::BlobChunk>;

    async fn get_store(
        &self,
        _: Request<v1::GetStoreRequest>,
    ) -> Result<Response<v1::GetStoreResponse>, Status> {
        let public = self.shared.as_ref().filter(|shared| !shared.store.is_private());
        let answer = public.map(|shared| v1::GetStoreResponse {
            url: shared.store.url().to_owned(),
            store_id: shared.name.clone(),
        });
        Ok(Response::new(answer.unwrap_or_default()))
    }

    async fn find_missing_blobs(
        &self,
        request: Request<v1::FindMissingBlobsRequest>,
    ) -> Result<Response<v1::FindMissingBlobsResponse>, Status> {
        let blobs = digests(&request.into_inner().digests).map_err(refused)?;
        let missing = match &self.shared {
            Some(Shared { store, .. }) => {
                let missing = store.with_health_checks(store.missing(&blobs)).await;
                missing.map_err(of_this_host)?
            }
            None => self.missing_here(blobs).await?,
        };
        let digests = digest_bytes(missing);
        Ok(Response::new(v1::FindMissingBlobsResponse { digests }))
    }

    async fn put_blobs(
        &self,
        request: Request<Streaming<v1::BlobChunk>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let came = put(&self.store, request.into_inner()).await;
        let came = came.map_err(|error| to_status(&may_pass(error, &self.store)))?;
        if let Some(Shared { store, .. }) = &self.shared {
            let sent = store.with_health_checks(store.send(&self.store, &came)).await;
            sent.map_err(of_this_host)?;
        }
        let has_removed = !self.recently_removed().is_empty();
        Ok(Response::new(v1::PutBlobsResponse { has_recent_deletions: has_removed }))
    }

    async fn get_blobs(
        &self,
        request: Request<v1::GetBlobsRequest>,
    ) -> Result<Response<Self::GetBlobsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let blobs = digests(&request.digests).map_err(refused)?;
        if let Some(shared) = &self.shared {
            let missing = self.missing_here(blobs.clone()).await?;
            shared.store.fetch(&self.store, &missing).await.map_err(of_this_host)?;
        }
        Ok(Response::new(on_demand(extensions, pieces(self.store.clone(), blobs))))
    }

    async fn put_checkpoint(
        &self,
        request: Request<v1::PutCheckpointRequest>,
    ) -> Result<Response<v1::PutCheckpointResponse>, Status> {
        let v1::PutCheckpointRequest { key, fence, digest, run_id } = request.into_inner();
        let (key, list) = (one_digest(&key)?, (!digest.is_empty()).then(|| one_digest(&digest)));
        let list = list.transpose()?;
        if let Some(list) = list {
            self.mark_checkpoint(&run_id, list).await.map_err(|error| to_status(&error))?;
        }
        blocking(&self.store, move |store| checkpoints::keep(store, key, (&run_id, fence), list))
            .await?;
        Ok(Response::new(v1::PutCheckpointResponse {}))
    }

    async fn put_cache_entry(
        &self,
        request: Request<v1::PutCacheEntryRequest>,
    ) -> Result<Response<v1::PutCacheEntryResponse>, Status> {
        let v1::PutCacheEntryRequest { key: name, entry: note } = request.into_inner();
        check_note(&name)?;
        let (notes, file) =
            (self.results(), (format!("{RESULTS}/{name}"), self.results().path(&name)));
        let write = move |_: &BlobStore| {
            let written = notes.write(&name, &note);
            written.map_err(|error| Error::storage("write", &notes.path(&name), &error))
        };
        blocking(&self.store, write).await?;
        if let Some(store) = self.shared_results() {
            store.put_files(&[file]).await.map_err(|error| to_status(&error))?;
        }
        Ok(Response::new(v1::PutCacheEntryResponse {}))
    }

    async fn get_cache_entry(
        &self,
        request: Request<v1::GetCacheEntryRequest>,
    ) -> Result<Response<v1::GetCacheEntryResponse>, Status> {
        let name = request.into_inner().key;
        check_note(&name)?;
        if let Some(store) = self.shared_results() {
            self.find_shared(store, &name).await;
        }
        let notes = self.results();
        let read = move |_: &BlobStore| {
            let read = notes.read(&name);
            read.map_err(|error| Error::storage("read", &notes.path(&name), &error))
        };
        Ok(Response::new(v1::GetCacheEntryResponse { entry: blocking(&self.store, read).await? }))
    }

    async fn get_checkpoint(
        &self,
        request: Request<v1::GetCheckpointRequest>,
    ) -> Result<Response<v1::GetCheckpointResponse>, Status> {
        let key = one_digest(&request.into_inner().key)?;
        let found = blocking(&self.store, move |store| checkpoints::find(store, key)).await?;
        let digest = found.map_or_else(Vec::new, |(_, list)| list.0.to_vec());
        Ok(Response::new(v1::GetCheckpointResponse { digest }))
    }
}

fn check_note(name: &str) -> Result<(), Status> {
    if is_valid_entry_name(name) { Ok(()) } else { Err(refused(Malformed("key"))) }
}

fn one_digest(bytes: &[u8]) -> Result<Digest, Status> {
    let all = digests(&[bytes.to_vec()]).map_err(refused)?;
    all.into_iter().next().ok_or_else(|| refused(Malformed("digest")))
}

/// Returns the blobs when all of them are durable. Blocks a thread only while it writes, never
/// while it waits for the client.
async fn put(
    store: &BlobStore,
    mut pieces: Streaming<v1::BlobChunk>,
) -> Result<Vec<Digest>, Error> {
    let mut writer = block_in_place(|| store.writer())?;
    while let Some(piece) = pieces.message().await.map_err(|it| from_status(&it))? {
        let (blob, bytes, is_last) = blob_piece(piece).map_err(malformed)?;
        block_in_place(|| writer.append(blob, &bytes, is_last))?;
    }
    let came = writer.blobs().collect();
    block_in_place(|| writer.commit_durably())?;
    Ok(came)
}

/// Marks a full disk as transient, so that workers keep their files and retry.
fn may_pass(error: Error, store: &BlobStore) -> Error {
    match error.code == Code::Storage && free_space::check(store.root()).is_err() {
        true => Error { code: Code::Busy, ..error },
        false => error,
    }
}

/// Reads blobs piece by piece.
fn pieces(
    store: Arc<BlobStore>,
    blobs: Vec<Digest>,
) -> impl Iterator<Item = Result<v1::BlobChunk, Error>> {
    let (mut blobs, mut open) = (blobs.into_iter(), None::<(Digest, File)>);
    let mut next = move || -> Result<_, Error> {
        let (blob, file) = match open.take() {
            Some(open) => open,
            None => {
                let Some(blob) = blobs.next() else { return Ok(None) };
                (blob, store.read(blob)?)
            }
        };
        let mut data = Vec::new();
        let read = (&file).take(FILE_PIECE_BYTES).read_to_end(&mut data);
        read.map_err(|error| Error::storage("read", &store.path(blob), &error))?;
        let is_last = (data.len() as u64) < FILE_PIECE_BYTES;
        open = (!is_last).then_some((blob, file));
        Ok(Some(v1::BlobChunk { digest: blob.0.to_vec(), data, is_last }))
    };
    std::iter::from_fn(move || next().transpose())
}

fn malformed(malformed: Malformed) -> Error {
    Error::new(Code::Usage, malformed.to_string())
}

fn refused(why: Malformed) -> Status {
    to_status(&malformed(why))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn existing_blobs_are_uploaded_to_a_new_shared_store() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (home, place) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let directory = home.path().join("blobs");
        let blob = Digest::of(b"content");
        {
            let store = BlobStore::open(&directory).unwrap();
            let mut writer = store.writer().unwrap();
            writer.append(blob, b"content", true).unwrap();
            writer.commit().unwrap();
        }
        let store = SharedStore::open(&format!("file://{}", place.path().display())).unwrap();
        let shared = Shared { store: store.clone(), name: "the store".to_owned() };
        Blobs::open(&directory, Some(shared), runtime.handle()).unwrap();
        assert_eq!(runtime.block_on(store.missing(&[blob])).unwrap(), []);
    }

    #[test]
    fn recently_queried_blobs_survive_the_removal_of_their_run() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let home = TempDir::new().unwrap();
        let blobs = Blobs::open(&home.path().join("blobs"), None, runtime.handle()).unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.store.writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        let ended = clock::wall();
        assert_eq!(blobs.unneeded_since(ended, [blob]), [blob]);
        // A run about to be submitted is told that the file exists.
        assert!(blobs.store.renew(blob));
        assert_eq!(blobs.unneeded_since(ended, [blob]), []);
    }
}
