//! `dagmar.v1.BlobService`: code snapshots and artifacts, by the hash of their content.
//!
//! Clients and workers ask which blobs are missing, and upload those. Workers also keep cache
//! entries and checkpoints here. Such writes carry a *fence*, the number of the worker's lease, so
//! that a worker that has lost its step is refused.

mod checkpoints;
mod leases;

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_proto::convert::{
    MalformedMessage, blob_chunk_from_wire, digest_bytes, digests, from_status, to_status,
};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_server::{BlobService, BlobServiceServer};
use dagmar_storage::{BlobStore, CacheEntry};
use tokio::task::block_in_place;
use tonic::{Request, Response, Status, Streaming};

use super::handlers::{blocking, malformed_status};
use super::streams::{FILE_CHUNK_BYTES, ResponseStream, stream_blocking};
use crate::auth::caller::Caller;
use crate::blobs::partial_blobs::{self, PartialBlob};
use crate::blobs::{ClusterBlobs, NamedStore};
use crate::free_space;
use crate::raft::handle::NamespaceHandle;
use crate::refusals::malformed_error;

pub struct BlobGrpc {
    blobs: ClusterBlobs,
    /// Knows who holds which lease. Without it, nobody may write a cache entry or a checkpoint.
    driver: Option<NamespaceHandle>,
}

impl BlobGrpc {
    pub fn server(
        blobs: ClusterBlobs,
        driver: Option<NamespaceHandle>,
    ) -> BlobServiceServer<BlobGrpc> {
        BlobServiceServer::new(BlobGrpc { blobs, driver })
    }

    /// Passes received blobs on to the shared store.
    async fn finish_upload(
        &self,
        stored: Result<Vec<Digest>, Error>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let stored = stored
            .map_err(|error| to_status(&transient_if_disk_full(error, self.blobs.local_store())))?;
        if let Some(NamedStore { store, .. }) = self.blobs.named_store() {
            let sent = store
                .with_health_checks(store.upload(self.blobs.local_store(), &stored))
                .await;
            sent.map_err(status_with_host)?;
        }
        let has_recent_deletions = self.blobs.has_recent_removals();
        Ok(Response::new(v1::PutBlobsResponse {
            has_recent_deletions,
        }))
    }

    /// The caller will rely on the blobs that exist, so they are marked as just used.
    async fn renew_and_find_missing_locally(
        &self,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, Status> {
        let blobs = Arc::new(self.blobs.clone());
        blocking(&blobs, move |blobs| {
            Ok(blobs.renew_and_find_missing_locally(&digests))
        })
        .await
    }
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
impl BlobService for BlobGrpc {
    type GetBlobsStream = ResponseStream<v1::BlobChunk>;

    async fn get_store(
        &self,
        _: Request<v1::GetStoreRequest>,
    ) -> Result<Response<v1::GetStoreResponse>, Status> {
        let accessible = self
            .blobs
            .named_store()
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
        let missing = match self.blobs.named_store() {
            Some(NamedStore { store, .. }) => {
                let missing = store.with_health_checks(store.missing(&blobs)).await;
                missing.map_err(status_with_host)?
            }
            None => self.renew_and_find_missing_locally(blobs).await?,
        };
        let digests = digest_bytes(missing);
        Ok(Response::new(v1::FindMissingBlobsResponse { digests }))
    }

    async fn put_blobs(
        &self,
        request: Request<Streaming<v1::BlobChunk>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        self.finish_upload(receive_blobs(self.blobs.local_store(), request.into_inner()).await)
            .await
    }

    async fn get_upload_offset(
        &self,
        request: Request<v1::GetUploadOffsetRequest>,
    ) -> Result<Response<v1::GetUploadOffsetResponse>, Status> {
        let uploader = Caller::of(request.extensions()).submitter().name;
        let blob = parse_digest(&request.into_inner().digest)?;
        let offset = blocking(self.blobs.local_store(), move |store| {
            Ok(partial_blobs::offset(store, &uploader, blob))
        })
        .await?;
        Ok(Response::new(v1::GetUploadOffsetResponse { offset }))
    }

    async fn put_blob_parts(
        &self,
        request: Request<Streaming<v1::BlobPart>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let uploader = Caller::of(request.extensions()).submitter().name;
        let stored = receive_parts(self.blobs.local_store(), &uploader, request.into_inner()).await;
        self.finish_upload(stored.map(|blob| vec![blob])).await
    }

    async fn get_blobs(
        &self,
        request: Request<v1::GetBlobsRequest>,
    ) -> Result<Response<Self::GetBlobsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let blobs = digests(&request.digests).map_err(malformed_status)?;
        if let Some(shared) = self.blobs.named_store() {
            let missing = self.renew_and_find_missing_locally(blobs.clone()).await?;
            shared
                .store
                .fetch(self.blobs.local_store(), &missing)
                .await
                .map_err(status_with_host)?;
        }

        Ok(Response::new(stream_blocking(
            extensions,
            read_chunks(self.blobs.clone(), blobs),
        )))
    }

    async fn put_checkpoint(
        &self,
        request: Request<v1::PutCheckpointRequest>,
    ) -> Result<Response<v1::PutCheckpointResponse>, Status> {
        let caller = Caller::of(request.extensions());
        self.commit_checkpoint(caller, request.into_inner()).await?;
        Ok(Response::new(v1::PutCheckpointResponse {}))
    }

    async fn register_files(
        &self,
        request: Request<v1::RegisterFilesRequest>,
    ) -> Result<Response<v1::RegisterFilesResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let roots = digests(&request.digests).map_err(malformed_status)?;
        let step = self
            .leased_step(caller, Fence(request.fence))
            .await
            .map_err(|error| to_status(&error))?;

        let blobs = Arc::new(self.blobs.clone());
        blocking(&blobs, move |blobs| {
            blobs.register_failed_files(&step.run, &roots)
        })
        .await?;
        Ok(Response::new(v1::RegisterFilesResponse {}))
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

        // Any lease in this namespace permits the write, so the step itself is not needed.
        self.leased_step(caller, Fence(fence))
            .await
            .map_err(|error| to_status(&error))?;
        self.blobs
            .add_cache_entries(parsed)
            .await
            .map_err(status_with_host)?;
        Ok(Response::new(v1::PutCacheEntriesResponse {}))
    }

    async fn get_cache_entry(
        &self,
        request: Request<v1::GetCacheEntryRequest>,
    ) -> Result<Response<v1::GetCacheEntryResponse>, Status> {
        let key = parse_digest(&request.into_inner().key)?;
        let entry = self
            .blobs
            .cache_entry(key)
            .await
            .map_err(status_with_host)?;
        Ok(Response::new(v1::GetCacheEntryResponse {
            entry: entry.to_bytes(),
        }))
    }

    async fn get_cache_salt(
        &self,
        _: Request<v1::GetCacheSaltRequest>,
    ) -> Result<Response<v1::GetCacheSaltResponse>, Status> {
        let salt = self.blobs.cache_salt().await.map_err(status_with_host)?;
        Ok(Response::new(v1::GetCacheSaltResponse {
            salt: salt.0.to_vec(),
        }))
    }

    async fn get_checkpoint(
        &self,
        request: Request<v1::GetCheckpointRequest>,
    ) -> Result<Response<v1::GetCheckpointResponse>, Status> {
        let response = self.find_checkpoint(request.into_inner()).await?;
        Ok(Response::new(response))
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
            block_in_place(|| partial.commit())?;
            return Ok(blob);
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
    if error.code == Code::Storage && free_space::is_low(store.root()) {
        Error {
            code: Code::Busy,
            ..error
        }
    } else {
        error
    }
}

/// Reads one blob after the other in chunks. Each file is opened when its first chunk is requested.
fn read_chunks(
    source: ClusterBlobs,
    blobs: Vec<Digest>,
) -> impl Iterator<Item = Result<v1::BlobChunk, Error>> {
    let mut blobs = blobs.into_iter();
    let mut partly_read: Option<(Digest, File)> = None;
    let mut next = move || -> Result<_, Error> {
        let (blob, file) = match partly_read.take() {
            Some(current) => current,
            None => {
                let Some(blob) = blobs.next() else {
                    return Ok(None);
                };
                (blob, source.open_file(blob)?)
            }
        };

        let mut data = Vec::new();
        let read = (&file).take(FILE_CHUNK_BYTES).read_to_end(&mut data);
        read.map_err(|error| Error::storage("read", &source.local_store().path(blob), &error))?;
        // A blob whose size is a multiple of the chunk size ends with an empty chunk.
        let is_last = (data.len() as u64) < FILE_CHUNK_BYTES;
        if !is_last {
            partly_read = Some((blob, file));
        }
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
    use crate::blobs::tests::with_shared_blob;

    #[test]
    fn a_corrupt_copy_of_a_shared_blob_is_fetched_again() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let (blobs, blob) = with_shared_blob(dir.path(), runtime.handle());
        std::fs::write(blobs.local_store().path(blob), "changed").unwrap();
        let chunk = read_chunks(blobs, vec![blob]).next().unwrap().unwrap();
        assert_eq!(chunk.data, b"content");
    }
}
