//! A worker's access to the cluster's blob store: direct if possible, else through the coordinator.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dagmar_client::connection::{self, Connection, Credentials, Places};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_proto::convert::{blob_piece, blob_pieces, digest_bytes, digests, from_status};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, SharedStore};
use tokio::runtime::Runtime;

use crate::run_as;
use crate::stages::Remote;

/// How long to wait before retrying a store that this host could not use.
const RETRY_AFTER: Duration = Duration::from_secs(60);

type Service = BlobServiceClient<Connection>;

/// Each call opens its own connection, so that transfers do not delay lease messages.
pub struct ClusterStore {
    places: Places,
    credentials: Credentials,
    runtime: Runtime,
    known: Mutex<CachedStore>,
}

/// The store that the coordinator named last.
#[derive(Default)]
struct CachedStore {
    named: v1::GetStoreResponse,
    store: Option<SharedStore>,
    /// When this host last failed to use it.
    failed_at: Option<Instant>,
}

impl ClusterStore {
    pub fn of(places: &Places, credentials: &Credentials) -> Result<Self, Error> {
        // One thread is enough: the threads of the stages wait for their own calls.
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| {
            Error::new(Code::Busy, "no thread can be started").with_detail(error.to_string())
        })?;
        let (places, credentials) = (places.clone(), credentials.clone());
        Ok(ClusterStore { places, credentials, runtime, known: Mutex::default() })
    }

    async fn service(&self) -> Result<Service, Error> {
        let connection = connection::connect(&self.places, &self.credentials).await?;
        Ok(BlobServiceClient::new(connection))
    }

    /// The shared store, if there is one and this host can use it. The coordinator is asked every
    /// time, because it may have restarted with a different store.
    async fn shared(&self, service: &mut Service) -> Result<Option<SharedStore>, Error> {
        let named = service.get_store(v1::GetStoreRequest {}).await;
        let named = named.map_err(|status| from_status(&status))?.into_inner();
        {
            let known = lock(&self.known);
            let is_settled = known.failed_at.is_none_or(|at| at.elapsed() < RETRY_AFTER);
            if known.named == named && is_settled {
                return Ok(known.store.clone());
            }
        }
        let store = if named.url.is_empty() {
            None
        } else {
            match open(&named).await {
                Ok(store) => Some(store),
                Err(error) => {
                    warn_fallback(&error);
                    None
                }
            }
        };
        let failed_at = (!named.url.is_empty() && store.is_none()).then(Instant::now);
        *lock(&self.known) = CachedStore { named, store: store.clone(), failed_at };
        Ok(store)
    }

    /// Whether the store denied access, for example because credentials expired. If so, it is
    /// bypassed for a while.
    fn is_denied(&self, done: &Result<(), Error>) -> bool {
        let Some(error) = done.as_ref().err().filter(|it| it.code == Code::Forbidden) else {
            return false;
        };
        warn_fallback(error);
        let mut known = lock(&self.known);
        (known.store, known.failed_at) = (None, Some(Instant::now()));
        true
    }
}

fn warn_fallback(error: &Error) {
    let why = error.details.join("; ");
    tracing::warn!("{error} ({why}); files go through the coordinator instead");
}

/// Opens the cluster's store, and verifies that its URL leads to the same store on this host.
async fn open(named: &v1::GetStoreResponse) -> Result<SharedStore, Error> {
    // The coordinator could neither read nor remove the files that root writes into its directory.
    let directory = named.url.strip_prefix("file://").and_then(|path| std::fs::metadata(path).ok());
    if run_as::current().is_some() && directory.is_some_and(|directory| directory.uid() != 0) {
        return Err(Error::new(Code::Forbidden, format!("{} belongs to another user", named.url))
            .with_detail("this worker runs as root"));
    }
    let store = SharedStore::open(&named.url)?;
    if store.probe(None).await? == named.store_id {
        return Ok(store);
    }
    let message = format!("{} leads to another place on this host", named.url);
    Err(Error::new(Code::Storage, message)
        .with_detail("it does not hold what the coordinator wrote"))
}

impl Remote for ClusterStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.runtime.block_on(async {
            let mut service = self.service().await?;
            if let Some(shared) = self.shared(&mut service).await? {
                let fetched = shared.fetch(store, blobs).await;
                if !self.is_denied(&fetched) {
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
            let mut service = self.service().await?;
            if let Some(shared) = self.shared(&mut service).await? {
                let sent = shared.send(store, blobs).await;
                if !self.is_denied(&sent) {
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
        list: Option<Digest>,
    ) -> Result<(), Error> {
        let (key, digest) = (key.0.to_vec(), list.map_or_else(Vec::new, |list| list.0.to_vec()));
        let request =
            v1::PutCheckpointRequest { key, fence: fence.0, digest, run_id: run.to_owned() };
        self.runtime.block_on(async {
            let response = self.service().await?.put_checkpoint(request).await;
            response.map(|_| ()).map_err(|status| from_status(&status))
        })
    }

    fn checkpoint(&self, key: Digest) -> Result<Option<Digest>, Error> {
        let request = v1::GetCheckpointRequest { key: key.0.to_vec() };
        let found = self.runtime.block_on(async {
            let found = self.service().await?.get_checkpoint(request).await;
            found.map_err(|status| from_status(&status))
        })?;
        Ok(<[u8; 32]>::try_from(found.into_inner().digest).ok().map(Digest))
    }

    fn put_cache_entry(&self, name: &str, note: Vec<u8>) -> Result<(), Error> {
        let request = v1::PutCacheEntryRequest { key: name.to_owned(), entry: note };
        self.runtime.block_on(async {
            let response = self.service().await?.put_cache_entry(request).await;
            response.map(|_| ()).map_err(|status| from_status(&status))
        })
    }

    fn get_cache_entry(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let request = v1::GetCacheEntryRequest { key: name.to_owned() };
        let found = self.runtime.block_on(async {
            let found = self.service().await?.get_cache_entry(request).await;
            found.map_err(|status| from_status(&status))
        })?;
        Ok(found.into_inner().entry)
    }
}

async fn fetch(mut service: Service, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
    let request = v1::GetBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
    let pieces = service.get_blobs(request).await.map_err(|status| from_status(&status))?;
    let (mut pieces, mut writer) = (pieces.into_inner(), store.writer()?);
    while let Some(piece) = pieces.message().await.map_err(|status| from_status(&status))? {
        let (blob, bytes, is_last) = blob_piece(piece).map_err(|it| newer(&it.to_string()))?;
        writer.append(blob, &bytes, is_last)?;
    }
    writer.commit()
}

async fn send(mut service: Service, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
    let request = v1::FindMissingBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
    let missing = service.find_missing_blobs(request).await;
    let missing = missing.map_err(|status| from_status(&status))?.into_inner();
    let missing = digests(&missing.digests).map_err(|it| newer(&it.to_string()))?;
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
    let sent = service.put_blobs(tokio_stream::iter(pieces(files, read_error.clone()))).await;
    match lock(&read_error).take() {
        Some(error) => Err(Error::storage("read", store.root(), &error)),
        None => sent.map(|_| ()).map_err(|status| from_status(&status)),
    }
}

/// The chunks of all files. Stops at the first read error and stores it in `read_error`.
fn pieces(
    files: Vec<(Digest, File)>,
    read_error: Arc<Mutex<Option<io::Error>>>,
) -> impl Iterator<Item = v1::BlobChunk> {
    let pieces = files.into_iter().flat_map(|(blob, file)| blob_pieces(blob, file));
    pieces.map_while(move |piece| piece.map_err(|error| *lock(&read_error) = Some(error)).ok())
}

fn newer(malformed: &str) -> Error {
    Error::new(Code::Newer, malformed)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic cannot leave the state partially updated.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
