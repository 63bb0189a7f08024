//! `dagmar.v1.BlobService`: code snapshots and artifacts, by the hash of their content.
//!
//! Clients and workers ask which blobs are missing, and upload those. Workers also keep cache
//! entries and checkpoints here. Such writes carry the fence of the worker's lease, so that a
//! worker that has lost its step is refused.

mod checkpoints;
mod downloads;
mod leases;
mod pins;
mod uploads;

use std::sync::{Arc, Mutex, PoisonError};

use dagmar_access::auth::caller::Caller;
use dagmar_cache::CacheEntry;
use dagmar_daemon::host_name;
use dagmar_history::cluster::blobs::{ClusterBlobs, NamedStore};
use dagmar_proto::convert::{MalformedMessage, digest, digest_bytes, digests, to_status};
use dagmar_proto::transport::{ResponseStream, RpcServer, Streaming};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_server::BlobService;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_storage::SignedRequest;
use dagmar_storage::transfer::{BlobTransport as _, SizedBlob, WHOLE_BYTES_MAX};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Fence;
use dagmar_types::scratch_files::ScratchBudget;
use tonic::{Request, Response, Status};

use self::downloads::{BlobMessages, read_object, wait_for_memory};
use self::uploads::UploadStream;
use super::handlers::blocking;
use super::streams::stream_blocking;

/// Each digest in a call of `FindMissingChunks` costs one request to the store.
const CHECKED_CHUNKS_MAX: usize = 1_024;

pub struct BlobGrpc {
    blobs: ClusterBlobs,
    /// Knows who holds which lease. Without it, nobody may write a cache entry or a checkpoint.
    driver: Option<NamespaceHandle>,
    scratch_budget: Mutex<ScratchBudget>,
}

impl BlobGrpc {
    pub fn server(blobs: ClusterBlobs, driver: Option<NamespaceHandle>) -> RpcServer {
        BlobService::into_server(BlobGrpc {
            blobs,
            driver,
            scratch_budget: Mutex::default(),
        })
    }

    fn require_store(&self) -> Result<&NamedStore, Error> {
        self.blobs.named_store().ok_or_else(|| {
            Error::new(Code::Usage, "this cluster has no shared store")
                .with_help("use PutBlobs and GetBlobs")
        })
    }
}

/// Adds the host name to a store error, since `this host` would mislead a remote reader.
fn with_host(error: Error) -> Error {
    error.with_detail(format!("reported by the coordinator on {}", host_name()))
}

impl BlobService for BlobGrpc {
    async fn get_store(
        &self,
        _: Request<v1::GetStoreRequest>,
    ) -> Result<v1::GetStoreResponse, Error> {
        let accessible = self
            .blobs
            .named_store()
            .filter(|shared| !shared.store.is_private());
        let response = accessible.map(|shared| v1::GetStoreResponse {
            url: shared.store.url().to_owned(),
            store_id: shared.id.clone(),
        });
        Ok(response.unwrap_or_default())
    }

    async fn pin_blobs(
        &self,
        request: Request<v1::PinBlobsRequest>,
    ) -> Result<v1::PinBlobsResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        if request.owner.is_none() {
            return Err(MalformedMessage("owner").into());
        }
        let blobs = digests(&request.digests)?;
        self.pin(caller, request.owner, &blobs).await?;
        Ok(v1::PinBlobsResponse {})
    }

    async fn hold_pins(
        &self,
        request: Request<v1::HoldPinsRequest>,
    ) -> Result<ResponseStream<v1::HoldPinsResponse>, Error> {
        self.hold_upload(request.into_inner().upload_id)
    }

    async fn find_missing_blobs(
        &self,
        request: Request<v1::FindMissingBlobsRequest>,
    ) -> Result<v1::FindMissingBlobsResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let blobs = digests(&request.digests)?;
        self.pin(caller, request.owner, &blobs).await?;
        // Look only after pinning. Otherwise garbage collection could delete a blob that was just
        // reported as present, and that the caller therefore does not upload.
        let missing = self.blobs.find_missing(&blobs).await;
        let digests = digest_bytes(missing.map_err(with_host)?);
        Ok(v1::FindMissingBlobsResponse { digests })
    }

    async fn put_blobs(
        &self,
        request: Request<Streaming<v1::BlobChunk>>,
    ) -> Result<Response<v1::PutBlobsResponse>, Status> {
        let incoming = UploadStream(request.into_inner());
        let stored = match self.blobs.named_store() {
            Some(shared) => incoming.forward_to(&shared.store).await,
            None => incoming.save_to(self.blobs.local_store()).await,
        };
        stored.map_err(|error| to_status(&with_host(error)))?;
        Ok(Response::new(v1::PutBlobsResponse {}))
    }

    async fn get_blobs(
        &self,
        request: Request<v1::GetBlobsRequest>,
    ) -> Result<ResponseStream<v1::BlobChunk>, Error> {
        let (_, extensions, request) = request.into_parts();
        let blobs = digests(&request.digests)?;
        let messages = BlobMessages::new(self.blobs.clone(), blobs).await;
        let messages = messages.map_err(with_host)?;
        Ok(stream_blocking(extensions, messages))
    }

    async fn get_transfer_options(
        &self,
        _: Request<v1::GetTransferOptionsRequest>,
    ) -> Result<v1::GetTransferOptionsResponse, Error> {
        let shared = self.blobs.named_store();
        Ok(v1::GetTransferOptionsResponse {
            has_shared_store: shared.is_some(),
            has_urls: shared.is_some_and(|shared| shared.presigner.has_urls()),
        })
    }

    async fn probe_store(
        &self,
        _: Request<v1::ProbeStoreRequest>,
    ) -> Result<v1::ProbeStoreResponse, Error> {
        let shared = self.require_store()?;
        shared.store.check().await.map_err(with_host)?;
        Ok(v1::ProbeStoreResponse {
            request: shared.presigner.store_id(&shared.store).await.map(to_wire),
            store_id: shared.id.clone(),
        })
    }

    async fn sign_upload(
        &self,
        request: Request<v1::SignUploadRequest>,
    ) -> Result<v1::SignUploadResponse, Error> {
        let shared = self.require_store()?;
        let content = SizedBlob {
            blob: digest(&request.get_ref().digest)?,
            size: request.get_ref().size,
        };
        let signed = shared.presigner.upload(&shared.store, content).await;
        let request = signed.map_err(with_host)?.map(to_wire);
        Ok(v1::SignUploadResponse { request })
    }

    async fn sign_download(
        &self,
        request: Request<v1::SignDownloadRequest>,
    ) -> Result<v1::SignDownloadResponse, Error> {
        let shared = self.require_store()?;
        let blob = digest(&request.get_ref().digest)?;
        let signed = shared.presigner.download(&shared.store, blob).await;
        let request = signed.map(to_wire);
        Ok(v1::SignDownloadResponse { request })
    }

    async fn find_missing_chunks(
        &self,
        request: Request<v1::FindMissingChunksRequest>,
    ) -> Result<v1::FindMissingChunksResponse, Error> {
        let store = &self.require_store()?.store;
        let request = request.into_inner();
        let blobs = digests(&request.digests)?;
        let has_sizes = !request.sizes.is_empty();
        if blobs.len() > CHECKED_CHUNKS_MAX || (has_sizes && request.sizes.len() != blobs.len()) {
            return Err(MalformedMessage("number of digests").into());
        }

        let missing = if has_sizes {
            let pairs = blobs.into_iter().zip(request.sizes);
            let sized = Vec::from_iter(pairs.map(|(blob, size)| SizedBlob { blob, size }));
            store.absent(&sized).await
        } else {
            store.with_health_checks(store.missing_whole(&blobs)).await
        };
        let digests = digest_bytes(missing.map_err(with_host)?);
        Ok(v1::FindMissingChunksResponse { digests })
    }

    async fn put_chunk_list(
        &self,
        request: Request<Streaming<v1::BlobChunk>>,
    ) -> Result<Response<v1::PutChunkListResponse>, Status> {
        let store = &self
            .require_store()
            .map_err(|error| to_status(&error))?
            .store;
        let stored = UploadStream(request.into_inner())
            .forward_list_to(store)
            .await;
        stored.map_err(|error| to_status(&with_host(error)))?;
        Ok(Response::new(v1::PutChunkListResponse {}))
    }

    async fn read_blob(
        &self,
        request: Request<v1::ReadBlobRequest>,
    ) -> Result<ResponseStream<v1::ReadBlobResponse>, Error> {
        let store = &self.require_store()?.store;
        let request = request.into_inner();
        let read = read_object(store, digest(&request.digest)?, request.range).await;
        read.map_err(with_host)
    }

    async fn discard_corrupt_blob(
        &self,
        request: Request<v1::DiscardCorruptBlobRequest>,
    ) -> Result<v1::DiscardCorruptBlobResponse, Error> {
        let store = &self.require_store()?.store;
        let blob = digest(&request.get_ref().digest)?;
        wait_for_memory(WHOLE_BYTES_MAX).await.map_err(with_host)?;
        let is_discarded = store.discard_corrupt(blob).await.map_err(with_host)?;
        Ok(v1::DiscardCorruptBlobResponse { is_discarded })
    }

    async fn put_checkpoint(
        &self,
        request: Request<v1::PutCheckpointRequest>,
    ) -> Result<v1::PutCheckpointResponse, Error> {
        let caller = Caller::of(request.extensions());
        self.commit_checkpoint(caller, request.into_inner()).await?;
        Ok(v1::PutCheckpointResponse {})
    }

    async fn register_files(
        &self,
        request: Request<v1::RegisterFilesRequest>,
    ) -> Result<v1::RegisterFilesResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let roots = digests(&request.digests)?;
        let step = self.leased_step(caller, Fence(request.fence)).await?;

        let blobs = Arc::new(self.blobs.clone());
        blocking(&blobs, move |blobs| {
            blobs.register_failed_files(&step.run, &roots)
        })
        .await?;
        Ok(v1::RegisterFilesResponse {})
    }

    async fn reserve_scratch(
        &self,
        request: Request<v1::ReserveScratchRequest>,
    ) -> Result<v1::ReserveScratchResponse, Error> {
        let caller = Caller::of(request.extensions());
        let v1::ReserveScratchRequest { fence, sizes } = request.into_inner();
        let step = self.leased_step(caller, Fence(fence)).await?;

        let budget = self.scratch_budget.lock();
        let mut budget = budget.unwrap_or_else(PoisonError::into_inner);
        let granted = budget.reserve(&step.run, &step.path, &sizes);
        Ok(v1::ReserveScratchResponse { granted })
    }

    async fn put_cache_entries(
        &self,
        request: Request<v1::PutCacheEntriesRequest>,
    ) -> Result<v1::PutCacheEntriesResponse, Error> {
        let caller = Caller::of(request.extensions());
        let v1::PutCacheEntriesRequest { fence, entries } = request.into_inner();
        let mut parsed = Vec::new();
        for v1::KeyedCacheEntry { key, entry } in entries {
            let entry = CacheEntry::from_bytes(&entry).ok_or(MalformedMessage("cache entry"));
            parsed.push((digest(&key)?, entry?));
        }

        // Any lease in this namespace permits the write, so the step itself is not needed.
        self.leased_step(caller, Fence(fence)).await?;
        self.blobs
            .add_cache_entries(parsed)
            .await
            .map_err(with_host)?;
        Ok(v1::PutCacheEntriesResponse {})
    }

    async fn get_cache_entry(
        &self,
        request: Request<v1::GetCacheEntryRequest>,
    ) -> Result<v1::GetCacheEntryResponse, Error> {
        let key = digest(&request.into_inner().key)?;
        let entry = self.blobs.cache_entry(key).await.map_err(with_host)?;
        Ok(v1::GetCacheEntryResponse {
            entry: entry.to_bytes(),
        })
    }

    async fn prefetch_cache_entries(
        &self,
        request: Request<v1::PrefetchCacheEntriesRequest>,
    ) -> Result<v1::PrefetchCacheEntriesResponse, Error> {
        let keys = digests(&request.into_inner().keys)?;
        self.blobs.prefetch_cache_entries(keys);
        Ok(v1::PrefetchCacheEntriesResponse {})
    }

    async fn get_cache_salt(
        &self,
        _: Request<v1::GetCacheSaltRequest>,
    ) -> Result<v1::GetCacheSaltResponse, Error> {
        let salt = self.blobs.cache_salt().await.map_err(with_host)?;
        Ok(v1::GetCacheSaltResponse {
            salt: salt.0.to_vec(),
        })
    }

    async fn get_checkpoint(
        &self,
        request: Request<v1::GetCheckpointRequest>,
    ) -> Result<v1::GetCheckpointResponse, Error> {
        self.find_checkpoint(request.into_inner()).await
    }
}

fn to_wire(signed: SignedRequest) -> v1::PresignedRequest {
    v1::PresignedRequest {
        url: signed.url,
        headers: signed.headers.into_iter().collect(),
    }
}
