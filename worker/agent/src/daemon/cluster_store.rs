//! A tenant's access to the cluster's blob store: direct if possible, else through the coordinator.
//!
//! A tenant is the part of the worker that runs one namespace. Its staging threads call this
//! blocking `RemoteStore`. Only the content of blobs can go directly to a shared bucket or
//! directory; cache entries and checkpoint commits always go to the coordinator.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_api::client::connection::{AddressList, Credentials};
use dagmar_api::client::{RemoteBlobs, StoreLink};
use dagmar_cache::CacheEntry;
use dagmar_daemon::tasks;
use dagmar_environment::host::run_as::{self, StepRights};
use dagmar_files::{RemoteStore, is_transient};
use dagmar_proto::convert::{digest_bytes, digests, from_status};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::checkpoint::{CheckpointOwner, CheckpointVersion};
use dagmar_storage::trace::Salt;
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_supervisor::sync::lock;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::TrialName;
use dagmar_types::namespace::Namespace;
use tokio::runtime::Runtime;
use tonic::{Response, Status};

use super::transfer_connection::{OpenConnection, TransferConnection};

/// How long files go through the coordinator before this host looks for a usable store again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Requests to the coordinator name at most this many blobs, far below the limit of a message.
const BATCH_BLOBS_MAX: usize = 1_024;

type Service = BlobServiceClient;

pub struct ClusterStore {
    namespace: Namespace,
    runtime: Runtime,
    connection: TransferConnection,
    known: Mutex<Option<KnownStore>>,
    /// Held while a thread tests this host's own access to the store.
    choosing: tokio::sync::Mutex<()>,
    link: Arc<StoreLink>,
}

/// The store that the coordinator named last.
#[derive(Clone)]
struct KnownStore {
    description: v1::GetStoreResponse,
    /// None if the cluster has no shared store, or this host cannot use it by itself. The
    /// coordinator then signs URLs for the transfers, or carries the bytes.
    direct: Option<SharedStore>,
    /// When `direct` was decided.
    since: Instant,
}

impl ClusterStore {
    pub fn new(
        endpoints: &AddressList,
        credentials: &Credentials,
        namespace: Namespace,
    ) -> Result<Self, Error> {
        // One thread is enough: the threads of the stages wait for their own calls.
        let runtime = dagmar_api::client::runtime()?;
        Ok(ClusterStore {
            namespace,
            runtime,
            connection: TransferConnection::new(endpoints.clone(), credentials.clone()),
            known: Mutex::default(),
            choosing: tokio::sync::Mutex::default(),
            link: Arc::default(),
        })
    }

    /// Runs `work`, which must be idempotent, and blocks until it has ended.
    fn with_service<T>(&self, work: impl AsyncFn(Service) -> Result<T, Error>) -> Result<T, Error> {
        tasks::block_on(&self.runtime, async {
            if let Some(open) = self.connection.reuse() {
                let mut service = self.service(&open);
                let result = work(service.clone()).await;
                // A transient error may come from the store. Reconnect only if a trivial call shows
                // that the coordinator itself does not answer.
                let is_disconnected = result.as_ref().is_err_and(is_transient)
                    && service.get_store(v1::GetStoreRequest {}).await.is_err();
                if !is_disconnected {
                    return result;
                }
                self.connection.discard(&open);
            }

            let open = self.connection.connect().await?;
            work(self.service(&open)).await
        })
    }

    fn service(&self, open: &OpenConnection) -> Service {
        BlobServiceClient::new(open.connection.clone().in_namespace(&self.namespace))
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
        let known = lock(&self.known).clone();
        known.filter(|known| known.direct.is_some() || known.since.elapsed() < RETRY_AFTER)
    }

    /// The shared store, if there is one and this host can use it. The coordinator is asked,
    /// because it may have restarted with a different store.
    async fn current_store(&self, service: &mut Service) -> Result<Option<SharedStore>, Error> {
        // The coordinator can transfer the files of any store, so a host that bypasses the store
        // need not ask whether it has changed.
        if self
            .known_store()
            .is_some_and(|known| known.direct.is_none())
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
            return Ok(known.direct);
        }

        check_is_private(&description.url)?;
        // Looking for credentials can take seconds. Other transfers need not wait for that.
        let Ok(_choosing) = self.choosing.try_lock() else {
            return Ok(None);
        };
        let mut direct = None;
        if !description.url.is_empty() {
            match open(&description).await {
                Ok(store) => direct = Some(store.for_namespace(&self.namespace)),
                // Having no credentials is the recommended setup, so it is mentioned only once.
                Err(error) if lock(&self.known).is_none() => warn_fallback(&error),
                Err(_) => {}
            }
        }
        *lock(&self.known) = Some(KnownStore {
            description,
            direct: direct.clone(),
            since: Instant::now(),
        });
        Ok(direct)
    }

    /// Finishes a transfer without this host's credentials, unless `direct`, the result of a try
    /// with them, is final.
    async fn fall_back(
        &self,
        direct: Option<Result<(), Error>>,
        indirect: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let error = match direct {
            None => return indirect.await,
            Some(Err(error)) if error.code == Code::StoreUnavailable => error,
            Some(result) => return result,
        };
        indirect.await?;

        // The store works, so the fault is on this host. Its credentials may have expired.
        warn_fallback(&error);
        if let Some(known) = lock(&self.known).as_mut() {
            known.direct = None;
            known.since = Instant::now();
        }
        Ok(())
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
    tracing::warn!(
        cause = format!("{error} ({details})"),
        "no direct access to the store, which is normal for a worker without credentials; using \
         presigned URLs or sending files through the coordinator instead"
    );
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
        let known = self.known_store().and_then(|known| known.direct);
        let mut failure = None;
        if let Some(shared) = &known {
            let fetched = tasks::block_on(&self.runtime, shared.fetch(local, blobs));
            if fetched.is_ok() {
                return fetched;
            }
            failure = Some((shared.url(), fetched));
        }

        self.with_service(async |mut service| {
            let mut direct = None;
            if let Some(shared) = self.current_store(&mut service).await? {
                direct = Some(match &failure {
                    // Still the store that has just failed, so do not download again.
                    Some((url, fetched)) if *url == shared.url() => fetched.clone(),
                    _ => shared.fetch(local, &missing()).await,
                });
            }
            let remote = RemoteBlobs::open(service, self.link.clone()).await?;
            self.fall_back(direct, remote.fetch(local, &missing()))
                .await
        })
    }

    fn send(&self, fence: Fence, local: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        if blobs.is_empty() {
            return Ok(());
        }
        let owner = v1::PinOwner {
            fence: fence.0,
            upload_id: 0,
        };
        self.with_service(async |mut service| {
            let remote = RemoteBlobs::open(service.clone(), self.link.clone()).await?;
            let remote = remote.with_owner(owner);
            let mut direct = None;
            if let Some(shared) = self.current_store(&mut service).await? {
                direct = Some(remote.upload_directly(&shared, local, blobs).await);
            }
            self.fall_back(direct, remote.upload(local, blobs)).await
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

    fn reserve_scratch(&self, fence: Fence, sizes: &[u64]) -> Result<Vec<bool>, Error> {
        let request = v1::ReserveScratchRequest {
            fence: fence.0,
            sizes: sizes.to_vec(),
        };
        self.call(async |mut service| service.reserve_scratch(request.clone()).await)
            .map(|response| response.granted)
    }

    fn replace_checkpoint(
        &self,
        trial: &TrialName,
        version: CheckpointVersion,
        root: Option<Digest>,
    ) -> Result<(), Error> {
        let owner = CheckpointOwner::new(&trial.run_id, &trial.path);
        let request = v1::PutCheckpointRequest {
            key: owner.step.0.to_vec(),
            fence: version.fence.0,
            digest: root.map_or_else(Vec::new, |root| root.0.to_vec()),
            run_id: trial.run_id.to_string(),
            sequence: version.sequence,
        };
        self.call(async |mut service| service.put_checkpoint(request.clone()).await)
            .map(drop)
    }

    fn checkpoint(&self, trial: &TrialName) -> Result<Option<Digest>, Error> {
        let owner = CheckpointOwner::new(&trial.run_id, &trial.path);
        let request = v1::GetCheckpointRequest {
            key: owner.step.0.to_vec(),
            run_id: trial.run_id.to_string(),
        };
        let response =
            self.call(async |mut service| service.get_checkpoint(request.clone()).await)?;
        Ok(<[u8; 32]>::try_from(response.digest).ok().map(Digest))
    }

    fn pin(&self, fence: Fence, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for batch in blobs.chunks(BATCH_BLOBS_MAX) {
            let request = v1::FindMissingBlobsRequest {
                digests: digest_bytes(batch.iter().copied()),
                owner: Some(v1::PinOwner {
                    fence: fence.0,
                    upload_id: 0,
                }),
            };
            let response =
                self.call(async |mut service| service.find_missing_blobs(request.clone()).await)?;
            let reported = digests(&response.digests);
            missing.extend(reported.map_err(|error| protocol_error(&error.to_string()))?);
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

    fn prefetch_cache_entries(&self, keys: &[Digest]) {
        let request = v1::PrefetchCacheEntriesRequest {
            keys: digest_bytes(keys.iter().copied()),
        };
        // The calls that need the entries will meet the same error.
        let _ =
            self.call(async |mut service| service.prefetch_cache_entries(request.clone()).await);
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

fn protocol_error(malformed: &str) -> Error {
    Error::new(Code::Newer, malformed)
}
