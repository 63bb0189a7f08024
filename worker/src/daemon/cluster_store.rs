//! A worker's access to the cluster's blob store: direct if possible, else through the coordinator.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_client::connection::{self, AddressList, Connection, Credentials};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_proto::convert::{
    blob_chunk_from_wire, blob_chunks, digest_bytes, digests, from_status,
};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_supervisor::sync::lock;
use tokio::runtime::Runtime;
use tonic::{Response, Status};

use crate::run_as;
use crate::stages::RemoteStore;

/// How long to wait before retrying a store that this host could not use.
const RETRY_AFTER: Duration = Duration::from_secs(60);

type Service = BlobServiceClient<Connection>;

/// Each call opens its own connection, so that transfers do not delay lease messages.
pub struct ClusterStore {
    endpoints: AddressList,
    credentials: Credentials,
    runtime: Runtime,
    cached: Mutex<CachedStore>,
}

/// The store that the coordinator named last.
#[derive(Default)]
struct CachedStore {
    description: v1::GetStoreResponse,
    store: Option<SharedStore>,
    /// When this host last failed to use it.
    failed_at: Option<Instant>,
}

impl ClusterStore {
    pub fn new(endpoints: &AddressList, credentials: &Credentials) -> Result<Self, Error> {
        // One thread is enough: the threads of the stages wait for their own calls.
        let runtime = dagmar_client::runtime()?;
        let (endpoints, credentials) = (endpoints.clone(), credentials.clone());
        Ok(ClusterStore { endpoints, credentials, runtime, cached: Mutex::default() })
    }

    async fn connect(&self) -> Result<Service, Error> {
        let connection = connection::connect(&self.endpoints, &self.credentials).await?;
        Ok(BlobServiceClient::new(connection))
    }

    /// Makes one unary call, and blocks until it has ended.
    fn call<T>(
        &self,
        rpc: impl AsyncFnOnce(Service) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        self.runtime.block_on(async {
            let response = rpc(self.connect().await?).await;
            response.map(Response::into_inner).map_err(|status| from_status(&status))
        })
    }

    /// The shared store, if there is one and this host can use it. The coordinator is asked every
    /// time, because it may have restarted with a different store.
    async fn shared_store(&self, service: &mut Service) -> Result<Option<SharedStore>, Error> {
        let description = service.get_store(v1::GetStoreRequest {}).await;
        let description = description.map_err(|status| from_status(&status))?.into_inner();
        {
            let cached = lock(&self.cached);
            let is_fresh = cached.failed_at.is_none_or(|at| at.elapsed() < RETRY_AFTER);
            if cached.description == description && is_fresh {
                return Ok(cached.store.clone());
            }
        }
        let store = if description.url.is_empty() {
            None
        } else {
            match open(&description).await {
                Ok(store) => Some(store),
                Err(error) => {
                    warn_fallback(&error);
                    None
                }
            }
        };
        let failed_at = (!description.url.is_empty() && store.is_none()).then(Instant::now);
        *lock(&self.cached) = CachedStore { description, store: store.clone(), failed_at };
        Ok(store)
    }

    /// Whether the store denied access, for example because credentials expired. If so, it is
    /// bypassed for a while.
    fn bypass_if_denied(&self, result: &Result<(), Error>) -> bool {
        let Some(error) = result.as_ref().err().filter(|it| it.code == Code::Forbidden) else {
            return false;
        };
        warn_fallback(error);
        let mut cached = lock(&self.cached);
        (cached.store, cached.failed_at) = (None, Some(Instant::now()));
        true
    }
}

fn warn_fallback(error: &Error) {
    let details = error.details.join("; ");
    tracing::warn!("{error} ({details}); transferring files through the coordinator instead");
}

/// Opens the cluster's store, and verifies that its URL leads to the same store on this host.
async fn open(description: &v1::GetStoreResponse) -> Result<SharedStore, Error> {
    // The coordinator could neither read nor remove the files that root writes into its directory.
    let directory =
        description.url.strip_prefix("file://").and_then(|path| std::fs::metadata(path).ok());
    if run_as::current().is_some() && directory.is_some_and(|directory| directory.uid() != 0) {
        return Err(Error::new(
            Code::Forbidden,
            format!("{} belongs to another user", description.url),
        )
        .with_detail("this worker runs as root"));
    }
    let store = SharedStore::open(&description.url)?;
    if store.probe(None).await? == description.store_id {
        return Ok(store);
    }
    let message = format!("{} points to a different store on this host", description.url);
    Err(Error::new(Code::Storage, message)
        .with_detail("its store ID does not match the coordinator's"))
}

impl RemoteStore for ClusterStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.runtime.block_on(async {
            let mut service = self.connect().await?;
            if let Some(shared) = self.shared_store(&mut service).await? {
                let fetched = shared.fetch(store, blobs).await;
                if !self.bypass_if_denied(&fetched) {
                    return fetched;
                }
            }
            fetch(service, store, blobs).await
        })
    }

    fn send(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        if blobs.is_empty() {
            return Ok(());
        }
        self.runtime.block_on(async {
            let mut service = self.connect().await?;
            if let Some(shared) = self.shared_store(&mut service).await? {
                let sent = shared.upload(store, blobs).await;
                if !self.bypass_if_denied(&sent) {
                    return sent;
                }
            }
            send(service, store, blobs).await
        })
    }

    fn set_checkpoint(
        &self,
        key: Digest,
        (run, fence): (&str, Fence),
        file_list: Option<Digest>,
    ) -> Result<(), Error> {
        let (key, digest) =
            (key.0.to_vec(), file_list.map_or_else(Vec::new, |file_list| file_list.0.to_vec()));
        let request =
            v1::PutCheckpointRequest { key, fence: fence.0, digest, run_id: run.to_owned() };
        self.call(async |mut service| service.put_checkpoint(request).await).map(drop)
    }

    fn checkpoint(&self, key: Digest) -> Result<Option<Digest>, Error> {
        let request = v1::GetCheckpointRequest { key: key.0.to_vec() };
        let response = self.call(async |mut service| service.get_checkpoint(request).await)?;
        Ok(<[u8; 32]>::try_from(response.digest).ok().map(Digest))
    }

    fn put_cache_entry(&self, name: &str, entry: Vec<u8>) -> Result<(), Error> {
        let request = v1::PutCacheEntryRequest { key: name.to_owned(), entry };
        self.call(async |mut service| service.put_cache_entry(request).await).map(drop)
    }

    fn get_cache_entry(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let request = v1::GetCacheEntryRequest { key: name.to_owned() };
        Ok(self.call(async |mut service| service.get_cache_entry(request).await)?.entry)
    }
}

async fn fetch(mut service: Service, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
    let request = v1::GetBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
    let chunks = service.get_blobs(request).await.map_err(|status| from_status(&status))?;
    let (mut chunks, mut writer) = (chunks.into_inner(), store.writer()?);
    while let Some(chunk) = chunks.message().await.map_err(|status| from_status(&status))? {
        let (blob, bytes, is_last) =
            blob_chunk_from_wire(chunk).map_err(|it| protocol_error(&it.to_string()))?;
        writer.append(blob, &bytes, is_last)?;
    }
    writer.commit()
}

async fn send(mut service: Service, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
    let request = v1::FindMissingBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
    let missing = service.find_missing_blobs(request).await;
    let missing = missing.map_err(|status| from_status(&status))?.into_inner();
    let missing = digests(&missing.digests).map_err(|it| protocol_error(&it.to_string()))?;
    if missing.is_empty() {
        return Ok(());
    }
    let files = missing.iter().map(|blob| {
        let path = store.path(*blob);
        let file = File::open(&path).map_err(|e| Error::storage("read", &path, &e));
        file.map(|file| (*blob, file))
    });
    let files: Vec<(Digest, File)> = files.collect::<Result<_, _>>()?;
    let read_error = Arc::new(Mutex::new(None));
    let sent = service.put_blobs(tokio_stream::iter(chunks(files, read_error.clone()))).await;
    match lock(&read_error).take() {
        Some(error) => Err(Error::storage("read", store.root(), &error)),
        None => sent.map(|_| ()).map_err(|status| from_status(&status)),
    }
}

/// The chunks of all files. Stops at the first read error and stores it in `read_error`.
fn chunks(
    files: Vec<(Digest, File)>,
    read_error: Arc<Mutex<Option<io::Error>>>,
) -> impl Iterator<Item = v1::BlobChunk> {
    let chunks = files.into_iter().flat_map(|(blob, file)| blob_chunks(blob, file));
    chunks.map_while(move |chunk| chunk.map_err(|error| *lock(&read_error) = Some(error)).ok())
}

fn protocol_error(malformed: &str) -> Error {
    Error::new(Code::Newer, malformed)
}
