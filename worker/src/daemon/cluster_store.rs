//! A tenant's access to the cluster's blob store: direct if possible, else through the coordinator.
//!
//! A tenant is the part of the worker that runs one namespace. Its staging threads call this
//! blocking `RemoteStore`. Only the content of blobs can go directly to a shared bucket or
//! directory; cache entries and checkpoint commits always go to the coordinator.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_client::connection::{self, Address, AddressList, Connection, Credentials};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::lease::TrialName;
use dagmar_common::namespace::Namespace;
use dagmar_proto::convert::{
    blob_chunk_from_wire, blob_chunks, digest_bytes, digests, from_status,
};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::checkpoint::{CheckpointSlot, CheckpointVersion};
use dagmar_storage::trace::Salt;
use dagmar_storage::{BlobStore, CacheEntry, SharedStore};
use dagmar_supervisor::sync::lock;
use tokio::runtime::Runtime;
use tonic::{Response, Status};

use crate::run_as::{self, StepRights};
use crate::stages::{RemoteStore, is_transient};

/// How long files go through the coordinator before this host looks for a usable store again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Requests to the coordinator name at most this many blobs, far below the limit of a message.
const BATCH_BLOBS_MAX: usize = 1_024;
/// A batch ends after this many bytes. A failed upload repeats only its last batch.
const BATCH_BYTES: u64 = 256 << 20;

type Service = BlobServiceClient<Connection>;

/// Has a connection of its own, so that transfers do not delay lease messages.
pub struct ClusterStore {
    endpoints: AddressList,
    credentials: Credentials,
    namespace: Namespace,
    runtime: Runtime,
    /// The open connection, and the address of the coordinator that was preferred at that time.
    connection: Mutex<Option<(Address, Service)>>,
    known: Mutex<Option<KnownStore>>,
}

/// The store that the coordinator named last.
#[derive(Clone)]
struct KnownStore {
    description: v1::GetStoreResponse,
    route: Route,
}

/// How the content of blobs travels between this host and the cluster's store.
#[derive(Clone)]
enum Route {
    Direct(SharedStore),
    /// The cluster has no shared store, or this host cannot use it.
    ThroughCoordinator {
        since: Instant,
    },
}

impl Route {
    fn through_coordinator() -> Route {
        Route::ThroughCoordinator {
            since: Instant::now(),
        }
    }

    fn has_expired(&self) -> bool {
        match self {
            Route::Direct(_) => false,
            Route::ThroughCoordinator { since } => since.elapsed() >= RETRY_AFTER,
        }
    }

    fn into_shared_store(self) -> Option<SharedStore> {
        match self {
            Route::Direct(store) => Some(store),
            Route::ThroughCoordinator { .. } => None,
        }
    }
}

impl ClusterStore {
    pub fn new(
        endpoints: &AddressList,
        credentials: &Credentials,
        namespace: Namespace,
    ) -> Result<Self, Error> {
        // One thread is enough: the threads of the stages wait for their own calls.
        let runtime = dagmar_client::runtime()?;
        Ok(ClusterStore {
            endpoints: endpoints.clone(),
            credentials: credentials.clone(),
            namespace,
            runtime,
            connection: Mutex::default(),
            known: Mutex::default(),
        })
    }

    /// Runs `work`, which must be idempotent, and blocks until it has ended.
    fn with_service<T>(&self, work: impl AsyncFn(Service) -> Result<T, Error>) -> Result<T, Error> {
        // The lease stream makes the leader the preferred address. Reconnect if that has changed.
        let open = lock(&self.connection)
            .clone()
            .filter(|(to, _)| *to == self.endpoints.first());
        self.runtime.block_on(async {
            if let Some((_, mut service)) = open {
                let result = work(service.clone()).await;
                // A transient error may come from the store. Reconnect only if a trivial call shows
                // that the coordinator itself does not answer.
                let is_disconnected = result.as_ref().is_err_and(is_transient)
                    && service.get_store(v1::GetStoreRequest {}).await.is_err();
                if !is_disconnected {
                    return result;
                }
            }

            *lock(&self.connection) = None;
            let connection = connection::connect(&self.endpoints, &self.credentials).await?;
            let service = BlobServiceClient::new(connection.in_namespace(&self.namespace));
            *lock(&self.connection) = Some((self.endpoints.first(), service.clone()));
            work(service).await
        })
    }

    /// Makes one unary call.
    fn call<T>(
        &self,
        rpc: impl AsyncFn(Service) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        self.with_service(async |service| {
            rpc(service)
                .await
                .map(Response::into_inner)
                .map_err(|status| from_status(&status))
        })
    }

    /// The result of the last [`current_store`](Self::current_store), while it is fresh.
    fn known_store(&self) -> Option<KnownStore> {
        lock(&self.known)
            .clone()
            .filter(|known| !known.route.has_expired())
    }

    /// The shared store, if there is one and this host can use it. The coordinator is asked,
    /// because it may have restarted with a different store.
    async fn current_store(&self, service: &mut Service) -> Result<Option<SharedStore>, Error> {
        // The coordinator can transfer the files of any store, so a host that bypasses the store
        // need not ask whether it has changed.
        if self
            .known_store()
            .is_some_and(|known| matches!(known.route, Route::ThroughCoordinator { .. }))
        {
            return Ok(None);
        }
        let description = service
            .get_store(v1::GetStoreRequest {})
            .await
            .map_err(|status| from_status(&status))?
            .into_inner();
        if let Some(known) = self.known_store()
            && known.description == description
        {
            return Ok(known.route.into_shared_store());
        }

        check_is_private(&description.url)?;
        let route = self.choose_route(&description).await;
        *lock(&self.known) = Some(KnownStore {
            description,
            route: route.clone(),
        });
        Ok(route.into_shared_store())
    }

    async fn choose_route(&self, description: &v1::GetStoreResponse) -> Route {
        if description.url.is_empty() {
            return Route::through_coordinator();
        }
        match open(description).await {
            Ok(store) => Route::Direct(store.for_namespace(&self.namespace)),
            Err(error) => {
                warn_fallback(&error);
                Route::through_coordinator()
            }
        }
    }

    /// Whether the store denied access, for example because credentials expired. If so, it is
    /// bypassed for a while.
    fn bypass_if_denied(&self, result: &Result<(), Error>) -> bool {
        let error = match result {
            Err(error) if error.code == Code::Forbidden => error,
            _ => return false,
        };
        warn_fallback(error);
        if let Some(known) = lock(&self.known).as_mut() {
            known.route = Route::through_coordinator();
        }
        true
    }
}

/// Fails if the store is a directory in which steps could read the files of all namespaces.
fn check_is_private(url: &str) -> Result<(), Error> {
    // Resolving `DIRECTORY/.` needs the permission to enter the directory.
    let can_enter = |directory| run_as::impersonate(|| Path::new(directory).join(".").exists());
    match url.strip_prefix("file://") {
        Some(directory) if StepRights::current().is_separated() && can_enter(directory) => {
            let message = format!("steps could read the files of other namespaces in {directory}");
            Err(Error::new(Code::Forbidden, message).with_help(format!("chmod o= {directory}")))
        }
        _ => Ok(()),
    }
}

fn warn_fallback(error: &Error) {
    let details = error.details.join("; ");
    tracing::warn!("{error} ({details}); transferring files through the coordinator instead");
}

/// Opens the cluster's store, and verifies that its URL leads to the same store on this host.
async fn open(description: &v1::GetStoreResponse) -> Result<SharedStore, Error> {
    // The coordinator could neither read nor remove the files that root writes into its directory.
    let directory = description
        .url
        .strip_prefix("file://")
        .and_then(|path| std::fs::metadata(path).ok());
    // Only root runs steps as another user.
    let is_root = run_as::current().is_some();
    if is_root && directory.is_some_and(|directory| directory.uid() != 0) {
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
    let message = format!(
        "{} points to a different store on this host",
        description.url
    );
    Err(Error::new(Code::Storage, message)
        .with_detail("its store ID does not match the coordinator's"))
}

impl RemoteStore for ClusterStore {
    fn fetch(&self, local: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        let missing =
            || Vec::from_iter(blobs.iter().copied().filter(|blob| !local.contains(*blob)));
        // Try the known store without asking the coordinator whether it is still current. Blobs are
        // named by their content, so even an outdated store cannot return a wrong one.
        let known = self
            .known_store()
            .and_then(|known| known.route.into_shared_store());
        let mut failure = None;
        if let Some(shared) = &known {
            let fetched = self.runtime.block_on(shared.fetch(local, blobs));
            if fetched.is_ok() {
                return fetched;
            }
            self.bypass_if_denied(&fetched);
            failure = Some((shared.url(), fetched));
        }

        self.with_service(async |mut service| {
            if let Some(shared) = self.current_store(&mut service).await? {
                let fetched = match &failure {
                    // Still the store that has just failed, so do not download again.
                    Some((url, fetched)) if *url == shared.url() => fetched.clone(),
                    _ => shared.fetch(local, &missing()).await,
                };
                if !self.bypass_if_denied(&fetched) {
                    return fetched;
                }
            }
            fetch_through_coordinator(service, local, &missing()).await
        })
    }

    fn send(&self, local: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        if blobs.is_empty() {
            return Ok(());
        }
        self.with_service(async |mut service| {
            if let Some(shared) = self.current_store(&mut service).await? {
                let sent = shared.upload(local, blobs).await;
                if !self.bypass_if_denied(&sent) {
                    return sent;
                }
            }
            send_through_coordinator(service, local, blobs).await
        })
    }

    fn register_files(&self, fence: Fence, roots: &[Digest]) -> Result<(), Error> {
        let request = v1::RegisterFilesRequest {
            fence: fence.0,
            digests: digest_bytes(roots.iter().copied()),
        };
        self.call(async |mut service| service.register_files(request.clone()).await)
            .map(drop)
    }

    fn replace_checkpoint(
        &self,
        trial: &TrialName,
        version: CheckpointVersion,
        root: Option<Digest>,
    ) -> Result<(), Error> {
        let slot = CheckpointSlot::new(&trial.run_id, &trial.path);
        let request = v1::PutCheckpointRequest {
            key: slot.step.0.to_vec(),
            fence: version.fence.0,
            digest: root.map_or_else(Vec::new, |root| root.0.to_vec()),
            run_id: trial.run_id.to_string(),
            sequence: version.sequence,
        };
        self.call(async |mut service| service.put_checkpoint(request.clone()).await)
            .map(drop)
    }

    fn checkpoint(&self, trial: &TrialName) -> Result<Option<Digest>, Error> {
        let slot = CheckpointSlot::new(&trial.run_id, &trial.path);
        let request = v1::GetCheckpointRequest {
            key: slot.step.0.to_vec(),
            run_id: trial.run_id.to_string(),
        };
        let response =
            self.call(async |mut service| service.get_checkpoint(request.clone()).await)?;
        Ok(<[u8; 32]>::try_from(response.digest).ok().map(Digest))
    }

    fn renew(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for batch in blobs.chunks(BATCH_BLOBS_MAX) {
            missing.extend(
                self.with_service(async |mut service| find_missing(&mut service, batch).await)?,
            );
        }
        Ok(missing)
    }

    fn add_cache_entries(
        &self,
        fence: Fence,
        entries: Vec<(Digest, CacheEntry)>,
    ) -> Result<(), Error> {
        let entries = entries.iter().map(|(key, entry)| v1::KeyedCacheEntry {
            key: key.0.to_vec(),
            entry: entry.to_bytes(),
        });
        let request = v1::PutCacheEntriesRequest {
            fence: fence.0,
            entries: entries.collect(),
        };
        self.call(async |mut service| service.put_cache_entries(request.clone()).await)
            .map(drop)
    }

    fn cache_entry(&self, key: Digest) -> Result<CacheEntry, Error> {
        let request = v1::GetCacheEntryRequest {
            key: key.0.to_vec(),
        };
        let response =
            self.call(async |mut service| service.get_cache_entry(request.clone()).await)?;
        Ok(CacheEntry::from_bytes(&response.entry).unwrap_or_default())
    }

    fn cache_salt(&self) -> Result<Option<Salt>, Error> {
        let response = self
            .call(async |mut service| service.get_cache_salt(v1::GetCacheSaltRequest {}).await)?;
        let salt = response
            .salt
            .try_into()
            .map_err(|_| protocol_error("invalid cache salt"))?;
        Ok(Some(Salt(salt)))
    }
}

async fn find_missing(service: &mut Service, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
    let request = v1::FindMissingBlobsRequest {
        digests: digest_bytes(blobs.iter().copied()),
    };
    let missing = service
        .find_missing_blobs(request)
        .await
        .map_err(|status| from_status(&status))?
        .into_inner();
    digests(&missing.digests).map_err(|error| protocol_error(&error.to_string()))
}

async fn fetch_through_coordinator(
    mut service: Service,
    local: &BlobStore,
    blobs: &[Digest],
) -> Result<(), Error> {
    for batch in blobs.chunks(BATCH_BLOBS_MAX) {
        let request = v1::GetBlobsRequest {
            digests: digest_bytes(batch.iter().copied()),
        };
        let mut chunks = service
            .get_blobs(request)
            .await
            .map_err(|status| from_status(&status))?
            .into_inner();
        let mut writer = local.writer()?;
        while let Some(chunk) = chunks
            .message()
            .await
            .map_err(|status| from_status(&status))?
        {
            let (blob, bytes, is_last) =
                blob_chunk_from_wire(chunk).map_err(|error| protocol_error(&error.to_string()))?;
            writer.append(blob, &bytes, is_last)?;
        }
        writer.commit()?;
    }
    Ok(())
}

async fn send_through_coordinator(
    mut service: Service,
    local: &BlobStore,
    blobs: &[Digest],
) -> Result<(), Error> {
    for blobs in blobs.chunks(BATCH_BLOBS_MAX) {
        let missing = find_missing(&mut service, blobs).await?;
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (index, blob) in missing.iter().enumerate() {
            let path = local.path(*blob);
            bytes += path
                .metadata()
                .map_err(|error| Error::storage("read", &path, &error))?
                .len();
            batch.push((*blob, path));
            if bytes >= BATCH_BYTES || index + 1 == missing.len() {
                put_blobs(&mut service, local, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
    }
    Ok(())
}

async fn put_blobs(
    service: &mut Service,
    local: &BlobStore,
    files: Vec<(Digest, PathBuf)>,
) -> Result<(), Error> {
    let read_error = Arc::new(Mutex::new(None));
    let sent = service
        .put_blobs(tokio_stream::iter(chunks(files, read_error.clone())))
        .await;
    // A local read error cuts the stream short, so it takes precedence over the server's answer.
    match lock(&read_error).take() {
        Some(error) => Err(Error::storage("read", local.root(), &error)),
        None => sent.map(|_| ()).map_err(|status| from_status(&status)),
    }
}

/// The chunks of all files, with one file open at a time. Stops at the first error and stores it in
/// `read_error`.
fn chunks(
    files: Vec<(Digest, PathBuf)>,
    read_error: Arc<Mutex<Option<io::Error>>>,
) -> impl Iterator<Item = v1::BlobChunk> {
    let chunks = files.into_iter().flat_map(|(blob, path)| {
        // A file yields either its chunks, or the error from opening it.
        let (file, error) = match File::open(path) {
            Ok(file) => (Some(file), None),
            Err(error) => (None, Some(Err(error))),
        };
        file.into_iter()
            .flat_map(move |file| blob_chunks(blob, file))
            .chain(error)
    });
    chunks.map_while(move |chunk| match chunk {
        Ok(chunk) => Some(chunk),
        Err(error) => {
            *lock(&read_error) = Some(error);
            None
        }
    })
}

fn protocol_error(malformed: &str) -> Error {
    Error::new(Code::Newer, malformed)
}
