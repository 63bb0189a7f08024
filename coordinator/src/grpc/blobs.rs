//! `dagmar.v1.BlobService`: code snapshots and artifacts, by the hash of their content.
//!
//! Without a shared store the coordinator's own directory has all blobs. With one, the directory is
//! a cache for hosts that cannot use the store themselves.

mod cache_entries;
mod checkpoint_files;
mod deletion_lock;
mod leases;
mod partial_blobs;

use std::fs::File;
use std::io::Read as _;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_integrations::sinks::BlobLocator;
use dagmar_proto::convert::{
    MalformedMessage, blob_chunk_from_wire, digest_bytes, digests, from_status, to_status,
};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_server::{BlobService, BlobServiceServer};
use dagmar_storage::upload::{self, WriteBlobs};
use dagmar_storage::{BLOB_RETENTION, BlobSource, BlobStore, CacheEntry, SharedStore, files};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use self::deletion_lock::RunStartGuard;
use self::partial_blobs::PartialBlob;
use super::handlers::{blocking, malformed_error, malformed_status};
use super::streams::{FILE_CHUNK_BYTES, ResponseStream, stream_blocking};
use crate::auth::caller::Caller;
use crate::free_space;
use crate::grpc::{checkpoints, memory};
use crate::raft::handle::NamespaceHandle;

/// A store that all hosts of the cluster use.
#[derive(Clone, Debug)]
pub struct NamedStore {
    pub store: SharedStore,
    /// The identity recorded in the store.
    pub id: String,
    /// The limit of this coordinator's cache of it.
    pub cache_bytes_max: u64,
}

/// The gRPC service on top of a blob store.
#[derive(Clone)]
pub struct ClusterBlobs {
    store: Arc<BlobStore>,
    shared: Option<NamedStore>,
    /// For callers on other threads.
    runtime: Handle,
    deletion_lock: Arc<deletion_lock::DeletionLock>,
    /// Knows who holds which lease. Without it, nobody may write a cache entry or a checkpoint.
    driver: Option<NamespaceHandle>,
}

impl ClusterBlobs {
    pub fn open(
        directory: &Path,
        shared: Option<NamedStore>,
        runtime: &Handle,
    ) -> Result<ClusterBlobs, Error> {
        let store = match &shared {
            Some(shared) => {
                migrate_to_shared_store(directory, shared, runtime)?;
                BlobStore::open_cache(directory, shared.cache_bytes_max)?
            }
            None => BlobStore::open(directory)?,
        };
        Ok(ClusterBlobs {
            store: Arc::new(store),
            shared,
            runtime: runtime.clone(),
            deletion_lock: Arc::default(),
            driver: None,
        })
    }

    /// Lets the holders of leases write cache entries.
    pub fn with_leases(self, driver: NamespaceHandle) -> ClusterBlobs {
        ClusterBlobs {
            driver: Some(driver),
            ..self
        }
    }

    pub fn server(self) -> BlobServiceServer<ClusterBlobs> {
        BlobServiceServer::new(self)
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
            return upload::into_store(&self.store, &|_| {}, write);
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

    /// Only the shared store can tell that a blob is lost: garbage collection deletes what a lost
    /// listing names. So a copy that is evicted or corrupt is fetched again.
    fn with_local<T>(
        &self,
        blob: Digest,
        read: impl Fn(&BlobStore, Digest) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match (read(&self.store, blob), &self.shared) {
            (Err(error), Some(shared)) if matches!(error.code, Code::NotFound | Code::Damaged) => {
                self.runtime
                    .block_on(shared.store.fetch(&self.store, &[blob]))?;
                read(&self.store, blob)
            }
            (result, _) => result,
        }
    }

    /// The blobs unused for [`BLOB_RETENTION`]. Call it outside the async runtime.
    pub fn expired(&self, now: WallTime) -> Result<Vec<Digest>, Error> {
        let cutoff = clock::system(now) - BLOB_RETENTION;
        checkpoints::expire(&self.store, cutoff)?;
        partial_blobs::remove_expired(&self.store)?;
        self.older_than(cutoff)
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
    pub fn older_than(&self, cutoff: SystemTime) -> Result<Vec<Digest>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.older_than(cutoff)),
            None => self.store.older_than(cutoff),
        }
    }

    /// Deletes blobs permanently. Call it outside the async runtime.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.recently_removed()
            .push((Instant::now(), blobs.to_vec()));
        if let Some(shared) = &self.shared {
            self.runtime.block_on(shared.store.remove(blobs))?;
        }
        self.store.remove(blobs)
    }

    /// Filters out the blobs that were stored or queried since `time`: a run about to be submitted
    /// already relies on them. Of a shared store, only the data of submissions is tracked.
    pub fn unused_since(
        &self,
        time: WallTime,
        blobs: impl IntoIterator<Item = Digest>,
    ) -> Vec<Digest> {
        let is_unused = |blob: &Digest| {
            let last_used = match self.shared {
                Some(_) => self.renewed().get(blob).copied().map(clock::system),
                None => self.store.last_used(*blob),
            };
            last_used.is_none_or(|at| at <= clock::system(time))
        };
        blobs.into_iter().filter(is_unused).collect()
    }

    /// Removes local copies of the shared store's blobs.
    pub fn remove_local_copies(&self, blobs: &[Digest]) -> Result<(), Error> {
        if self.shared.is_some() {
            self.store.remove(blobs)
        } else {
            Ok(())
        }
    }

    /// The shared store, if other coordinators use it, too.
    fn shared_store(&self) -> Option<&SharedStore> {
        self.shared
            .as_ref()
            .map(|shared| &shared.store)
            .filter(|store| !store.is_private())
    }

    /// Passes received blobs on to the shared store.
    async fn finish_upload(
        &self,
        stored: Result<Vec<Digest>, Error>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let stored =
            stored.map_err(|error| to_status(&transient_if_disk_full(error, &self.store)))?;
        if let Some(NamedStore { store, .. }) = &self.shared {
            let sent = store
                .with_health_checks(store.upload(&self.store, &stored))
                .await;
            sent.map_err(status_with_host)?;
        }
        let has_recent_deletions = !self.recently_removed().is_empty();
        Ok(Response::new(v1::PutBlobsResponse {
            has_recent_deletions,
        }))
    }

    async fn missing_locally(&self, blobs: Vec<Digest>) -> Result<Vec<Digest>, Status> {
        let missing = move |store: &BlobStore| {
            Ok(blobs
                .into_iter()
                .filter(|blob| !store.renew(*blob))
                .collect::<Vec<Digest>>())
        };
        blocking(&self.store, missing).await
    }
}

/// Call it outside the async runtime.
impl BlobSource for ClusterBlobs {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.open_file(blob)
    }

    fn open_for_loading(&self, blob: Digest) -> Result<File, Error> {
        let file = self.open_file(blob)?;
        let metadata = file.metadata();
        let metadata =
            metadata.map_err(|error| Error::storage("read", &self.store.path(blob), &error))?;
        memory::before_loading(metadata.len())?;
        Ok(file)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        match (self.store.read_part(blob, range.clone()), &self.shared) {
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
            .filter(|blob| !self.store.contains(*blob))
            .collect();
        if missing.is_empty() {
            Ok(())
        } else {
            self.runtime
                .block_on(shared.store.fetch(&self.store, &missing))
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
    let marker = directory.with_extension("shared");
    if shared.store.is_private()
        || files::read_if_exists(&marker)?.as_deref() == Some(shared.id.as_bytes())
    {
        return Ok(());
    }

    let store = BlobStore::open(directory)?;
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

/// Adds the host name to a store error, since `this host` would mislead a remote reader.
fn status_with_host(error: Error) -> Status {
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    to_status(&error.with_detail(format!("reported by the coordinator on {host}")))
}

#[tonic::async_trait]
impl BlobService for ClusterBlobs {
    type GetBlobsStream = ResponseStream<v1::BlobChunk>;

    async fn get_store(
        &self,
        _: Request<v1::GetStoreRequest>,
    ) -> Result<Response<v1::GetStoreResponse>, Status> {
        let accessible = self
            .shared
            .as_ref()
            .filter(|shared| !shared.store.is_private());
        let response = accessible.map(|shared| v1::GetStoreResponse {
            url: shared.store.url().to_owned(),
            store_id: shared.id.clone(),
        });
        Ok(Response::new(response.unwrap_or_default()))
    }

    async fn find_missing_blobs(
        &self,
        request: Request<v1::FindMissingBlobsRequest>,
    ) -> Result<Response<v1::FindMissingBlobsResponse>, Status> {
        let blobs = digests(&request.into_inner().digests).map_err(malformed_status)?;
        let missing = match &self.shared {
            Some(NamedStore { store, .. }) => {
                let missing = store.with_health_checks(store.missing(&blobs)).await;
                missing.map_err(status_with_host)?
            }
            None => self.missing_locally(blobs).await?,
        };
        let digests = digest_bytes(missing);
        Ok(Response::new(v1::FindMissingBlobsResponse { digests }))
    }

    async fn put_blobs(
        &self,
        request: Request<Streaming<v1::BlobChunk>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        self.finish_upload(receive_blobs(&self.store, request.into_inner()).await)
            .await
    }

    async fn get_upload_offset(
        &self,
        request: Request<v1::GetUploadOffsetRequest>,
    ) -> Result<Response<v1::GetUploadOffsetResponse>, Status> {
        let uploader = Caller::of(request.extensions()).submitter().name;
        let blob = parse_digest(&request.into_inner().digest)?;
        let offset = move |store: &BlobStore| Ok(partial_blobs::offset(store, &uploader, blob));
        let offset = blocking(&self.store, offset).await?;
        Ok(Response::new(v1::GetUploadOffsetResponse { offset }))
    }

    async fn put_blob_parts(
        &self,
        request: Request<Streaming<v1::BlobPart>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let uploader = Caller::of(request.extensions()).submitter().name;
        let stored = receive_parts(&self.store, &uploader, request.into_inner()).await;
        self.finish_upload(stored.map(|blob| vec![blob])).await
    }

    async fn get_blobs(
        &self,
        request: Request<v1::GetBlobsRequest>,
    ) -> Result<Response<Self::GetBlobsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let blobs = digests(&request.digests).map_err(malformed_status)?;
        if let Some(shared) = &self.shared {
            let missing = self.missing_locally(blobs.clone()).await?;
            shared
                .store
                .fetch(&self.store, &missing)
                .await
                .map_err(status_with_host)?;
        }

        Ok(Response::new(stream_blocking(
            extensions,
            read_chunks(self.clone(), blobs),
        )))
    }

    async fn put_checkpoint(
        &self,
        request: Request<v1::PutCheckpointRequest>,
    ) -> Result<Response<v1::PutCheckpointResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let v1::PutCheckpointRequest {
            key,
            fence,
            digest,
            run_id,
        } = request.into_inner();
        let run = self
            .leased_run(caller, Fence(fence))
            .await
            .map_err(|error| to_status(&error))?;
        if run.as_str() != run_id {
            let error = Error::new(Code::Usage, format!("lease {fence} belongs to another run"));
            return Err(to_status(&error));
        }

        let key = parse_digest(&key)?;
        let listing = (!digest.is_empty()).then(|| parse_digest(&digest));
        let listing = listing.transpose()?;
        if let Some(listing) = listing {
            self.share_checkpoint(&run_id, listing)
                .await
                .map_err(|error| to_status(&error))?;
        }

        blocking(&self.store, move |store| {
            checkpoints::save(store, key, &run_id, fence, listing)
        })
        .await?;
        Ok(Response::new(v1::PutCheckpointResponse {}))
    }

    async fn put_cache_entries(
        &self,
        request: Request<v1::PutCacheEntriesRequest>,
    ) -> Result<Response<v1::PutCacheEntriesResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let v1::PutCacheEntriesRequest { fence, entries } = request.into_inner();
        let mut parsed = Vec::new();
        for v1::KeyedCacheEntry { key, entry } in entries {
            let entry = CacheEntry::from_bytes(&entry).ok_or(MalformedMessage("cache entry"));
            parsed.push((parse_digest(&key)?, entry.map_err(malformed_status)?));
        }

        self.leased_run(caller, Fence(fence))
            .await
            .map_err(|error| to_status(&error))?;
        self.add_cache_entries(parsed)
            .await
            .map_err(status_with_host)?;
        Ok(Response::new(v1::PutCacheEntriesResponse {}))
    }

    async fn get_cache_entry(
        &self,
        request: Request<v1::GetCacheEntryRequest>,
    ) -> Result<Response<v1::GetCacheEntryResponse>, Status> {
        let key = parse_digest(&request.into_inner().key)?;
        let entry = self.cache_entry(key).await.map_err(status_with_host)?;
        Ok(Response::new(v1::GetCacheEntryResponse {
            entry: entry.to_bytes(),
        }))
    }

    async fn get_cache_salt(
        &self,
        _: Request<v1::GetCacheSaltRequest>,
    ) -> Result<Response<v1::GetCacheSaltResponse>, Status> {
        let salt = self.cache_salt().await.map_err(status_with_host)?;
        Ok(Response::new(v1::GetCacheSaltResponse {
            salt: salt.0.to_vec(),
        }))
    }

    async fn get_checkpoint(
        &self,
        request: Request<v1::GetCheckpointRequest>,
    ) -> Result<Response<v1::GetCheckpointResponse>, Status> {
        let key = parse_digest(&request.into_inner().key)?;
        let checkpoint = blocking(&self.store, move |store| checkpoints::find(store, key)).await?;
        let digest = checkpoint.map_or_else(Vec::new, |(_, listing)| listing.0.to_vec());
        Ok(Response::new(v1::GetCheckpointResponse { digest }))
    }
}

fn parse_digest(bytes: &[u8]) -> Result<Digest, Status> {
    let parsed = digests(&[bytes.to_vec()]).map_err(malformed_status)?;
    parsed
        .into_iter()
        .next()
        .ok_or_else(|| malformed_status(MalformedMessage("digest")))
}

/// Returns the blobs when all of them are durable. Blocks a thread only while it writes, never
/// while it waits for the client.
async fn receive_blobs(
    store: &BlobStore,
    mut chunks: Streaming<v1::BlobChunk>,
) -> Result<Vec<Digest>, Error> {
    let mut writer = block_in_place(|| store.writer())?;
    while let Some(chunk) = chunks
        .message()
        .await
        .map_err(|status| from_status(&status))?
    {
        let (blob, bytes, is_last) = blob_chunk_from_wire(chunk).map_err(malformed_error)?;
        block_in_place(|| writer.append(blob, &bytes, is_last))?;
    }
    let stored = writer.blobs().collect();
    block_in_place(|| writer.commit_durably())?;
    Ok(stored)
}

/// Returns the blob when it is durable. If the stream ends early, its parts stay.
async fn receive_parts(
    store: &BlobStore,
    uploader: &str,
    mut parts: Streaming<v1::BlobPart>,
) -> Result<Digest, Error> {
    let mut open = None;
    while let Some(part) = parts
        .message()
        .await
        .map_err(|status| from_status(&status))?
    {
        let blob = parse_digest(&part.digest).map_err(|status| from_status(&status))?;
        let mut partial = match open.take() {
            Some(partial) => partial,
            None => block_in_place(|| PartialBlob::open(store, uploader, blob, part.offset))?,
        };
        block_in_place(|| partial.append(blob, part.offset, &part.data))?;
        if part.is_last {
            return block_in_place(|| partial.commit()).map(|()| blob);
        }
        open = Some(partial);
    }

    Err(Error::new(
        Code::Usage,
        "the stream ended before the last part of the blob",
    )
    .with_help("continue at the offset that GetUploadOffset returns"))
}

/// Marks a full disk as transient, so that workers keep their files and retry.
fn transient_if_disk_full(error: Error, store: &BlobStore) -> Error {
    if error.code == Code::Storage && free_space::check(store.root()).is_err() {
        Error {
            code: Code::Busy,
            ..error
        }
    } else {
        error
    }
}

/// Reads blobs in chunks.
fn read_chunks(
    source: ClusterBlobs,
    blobs: Vec<Digest>,
) -> impl Iterator<Item = Result<v1::BlobChunk, Error>> {
    let mut blobs = blobs.into_iter();
    let mut open = None::<(Digest, File)>;
    let mut next = move || -> Result<_, Error> {
        let (blob, file) = match open.take() {
            Some(open) => open,
            None => {
                let Some(blob) = blobs.next() else {
                    return Ok(None);
                };
                (blob, source.open_file(blob)?)
            }
        };

        let mut data = Vec::new();
        let read = (&file).take(FILE_CHUNK_BYTES).read_to_end(&mut data);
        read.map_err(|error| Error::storage("read", &source.store.path(blob), &error))?;
        let is_last = (data.len() as u64) < FILE_CHUNK_BYTES;
        open = (!is_last).then_some((blob, file));
        Ok(Some(v1::BlobChunk {
            digest: blob.0.to_vec(),
            data,
            is_last,
        }))
    };
    std::iter::from_fn(move || next().transpose())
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
            cache_bytes_max: 100,
        };
        ClusterBlobs::open(&directory, Some(shared), runtime.handle()).unwrap();
        assert_eq!(runtime.block_on(store.missing(&[blob])).unwrap(), []);
    }

    /// A shared store with one blob, which is also in the cache.
    fn with_shared_blob(dir: &Path, runtime: &Handle) -> (ClusterBlobs, Digest) {
        let store = SharedStore::open("memory:").unwrap();
        let shared = NamedStore {
            store: store.clone(),
            id: String::new(),
            cache_bytes_max: 100,
        };
        let blobs = ClusterBlobs::open(&dir.join("blobs"), Some(shared), runtime).unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.store.writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        runtime
            .block_on(store.upload(&blobs.store, &[blob]))
            .unwrap();
        (blobs, blob)
    }

    #[test]
    fn a_corrupt_copy_of_a_shared_blob_is_fetched_again() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let (blobs, blob) = with_shared_blob(dir.path(), runtime.handle());
        std::fs::write(blobs.store.path(blob), "changed").unwrap();
        let chunk = read_chunks(blobs, vec![blob]).next().unwrap().unwrap();
        assert_eq!(chunk.data, b"content");
    }

    #[test]
    fn data_that_is_submitted_during_a_scan_stays_in_a_shared_store() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let (blobs, blob) = with_shared_blob(dir.path(), runtime.handle());
        let cutoff = WallTime(clock::wall().0 - 1);
        assert_eq!(blobs.unused_since(cutoff, [blob]), [blob]);
        assert_eq!(blobs.renew_or_miss(&[blob]).unwrap(), []);
        assert_eq!(blobs.unused_since(cutoff, [blob]), []);
    }

    #[test]
    fn recently_queried_blobs_survive_the_removal_of_their_run() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let blobs = ClusterBlobs::open(&dir.path().join("blobs"), None, runtime.handle()).unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.store.writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        let ended = clock::wall();
        assert_eq!(blobs.unused_since(ended, [blob]), [blob]);
        // A run about to be submitted is told that the file exists.
        assert!(blobs.store.renew(blob));
        assert_eq!(blobs.unused_since(ended, [blob]), []);
    }
}
