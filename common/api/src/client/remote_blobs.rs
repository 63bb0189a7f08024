//! Moves blobs between a cluster and a host that has no credentials for its store.
//! Both clients and workers use this.
//!
//! - If the cluster has a shared store, `dagmar_storage::transfer` splits files into chunks, and
//!   the `transport` module moves each: by a presigned URL, or else through the coordinator.
//! - If it has none, the coordinator keeps whole files, and many of them travel in one stream.

mod own_credentials;
mod reach;
mod transport;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dagmar_proto::convert::{
    blob_chunk_from_wire, blob_chunks, digest_bytes, digests, from_status,
};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::BlobStore;
use dagmar_storage::http_client::StoreClient;
use dagmar_storage::transfer::{self, BlobTransport as _, LinkHealth};
use dagmar_storage::upload::OnProgress;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use self::reach::Reach;
use crate::client::calls::malformed_error;

/// The time limit of a call that carries no content. The coordinator may have to ask its store.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Keeps a request far below the 4 MiB that a message may have.
const DIGESTS_PER_REQUEST: usize = 1_024;
/// A stream of whole files ends after this many bytes. A failed upload repeats only that stream.
const STREAM_BYTES: u64 = 256 << 20;
/// How many messages are read from the disk ahead of the network.
const QUEUED_MESSAGES_MAX: usize = 4;

type StatusConverter = dyn Fn(&Status) -> Error + Send + Sync;

/// The state of this host's route to the cluster's store. It is kept across connections.
#[derive(Default)]
pub struct StoreLink {
    health: LinkHealth,
    /// A proxy can let downloads through and block uploads, so each direction is judged by itself.
    uploads: Reach,
    downloads: Reach,
    has_reached_store: AtomicBool,
    /// Created on first use, because loading the root certificates takes time.
    http: OnceLock<Result<StoreClient, Error>>,
}

/// The blobs of one namespace, for the duration of one transfer.
pub struct RemoteBlobs<'a> {
    service: BlobServiceClient,
    link: Arc<StoreLink>,
    options: v1::GetTransferOptionsResponse,
    to_error: Box<StatusConverter>,
    /// The lease or upload on whose behalf blobs are pinned, that is, protected from deletion.
    owner: Option<v1::PinOwner>,
    on_progress: OnProgress<'a>,
}

impl<'a> RemoteBlobs<'a> {
    /// Asks the coordinator how it keeps blobs. That can change whenever it restarts.
    pub async fn open(service: BlobServiceClient, link: Arc<StoreLink>) -> Result<Self, Error> {
        Self::open_with_errors(service, link, Box::new(from_status)).await
    }

    /// Like [`Self::open`], for a caller that has its own messages for a broken connection.
    pub(crate) async fn open_with_errors(
        service: BlobServiceClient,
        link: Arc<StoreLink>,
        to_error: Box<StatusConverter>,
    ) -> Result<Self, Error> {
        let mut remote = RemoteBlobs {
            service,
            link,
            options: v1::GetTransferOptionsResponse::default(),
            to_error,
            owner: None,
            on_progress: &|_| {},
        };
        let request = v1::GetTransferOptionsRequest {};
        remote.options = remote
            .call(remote.service().get_transfer_options(request))
            .await?;
        Ok(remote)
    }

    pub fn with_owner(self, owner: v1::PinOwner) -> Self {
        RemoteBlobs {
            owner: Some(owner),
            ..self
        }
    }

    /// Reports the bytes that have been sent.
    pub(crate) fn with_progress(self, on_progress: OnProgress<'a>) -> Self {
        RemoteBlobs {
            on_progress,
            ..self
        }
    }

    /// Whether this value may be passed to the functions of `dagmar_storage::transfer`.
    pub(crate) fn has_shared_store(&self) -> bool {
        self.options.has_shared_store
    }

    /// Downloads blobs into a local store.
    pub async fn fetch(&self, into: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        if self.has_shared_store() {
            return transfer::fetch(self, into, blobs).await;
        }
        for batch in blobs.chunks(DIGESTS_PER_REQUEST) {
            let mut writer = into.writer()?;
            self.get_whole(batch, |blob, data, is_last| {
                writer.append(blob, data, is_last)
            })
            .await?;
            writer.commit()?;
        }
        Ok(())
    }

    /// Passes the parts of whole blobs to `receive`, in order, and says whether a part ends its blob.
    pub(crate) async fn get_whole(
        &self,
        blobs: &[Digest],
        mut receive: impl FnMut(Digest, &[u8], bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let request = v1::GetBlobsRequest {
            digests: digest_bytes(blobs.iter().copied()),
        };
        let mut parts = self.call(self.service().get_blobs(request)).await?;
        // There is no time limit, because the coordinator verifies a blob before it sends any of it.
        while let Some(part) = self.convert(parts.message().await)? {
            let (blob, data, is_last) = blob_chunk_from_wire(part).map_err(malformed_error)?;
            receive(blob, &data, is_last)?;
        }
        Ok(())
    }

    /// Uploads blobs of a local store, and returns when they are durable in the cluster.
    pub async fn upload(&self, from: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        if self.has_shared_store() {
            return transfer::upload(self, from, blobs).await;
        }

        let mut missing = self
            .pin_and_find_missing(blobs)
            .await?
            .into_iter()
            .peekable();
        while missing.peek().is_some() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < STREAM_BYTES
                && batch.len() < DIGESTS_PER_REQUEST
                && let Some(blob) = missing.next()
            {
                // A file that is missing is reported when it is opened.
                bytes += from.path(blob).metadata().map_or(0, |file| file.len());
                batch.push(blob);
            }
            self.put_whole(batch.into_iter().flat_map(|blob| messages_of(from, blob)))
                .await?;
        }
        Ok(())
    }

    /// Protects blobs from deletion, and returns those that must be uploaded. A file that is stored
    /// in chunks is always returned, because somebody else may have forged its list of chunks.
    pub(crate) async fn pin_and_find_missing(
        &self,
        blobs: &[Digest],
    ) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for batch in blobs.chunks(DIGESTS_PER_REQUEST) {
            let asked = digest_bytes(batch.iter().copied());
            let answer = if self.has_shared_store() {
                self.pin(batch).await?;
                let request = v1::FindMissingChunksRequest {
                    digests: asked,
                    sizes: Vec::new(),
                };
                self.call(self.service().find_missing_chunks(request))
                    .await?
                    .digests
            } else {
                let request = v1::FindMissingBlobsRequest {
                    digests: asked,
                    owner: self.owner,
                };
                self.call(self.service().find_missing_blobs(request))
                    .await?
                    .digests
            };
            missing.extend(digests(&answer).map_err(malformed_error)?);
        }
        Ok(missing)
    }

    /// Sends whole blobs in one stream, and reads `messages` as fast as the network takes them.
    pub(crate) async fn put_whole(
        &self,
        messages: impl Iterator<Item = Result<v1::BlobChunk, Error>>,
    ) -> Result<(), Error> {
        let (sender, receiver) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let produce = async move {
            for message in messages {
                let message = message?;
                (self.on_progress)(message.data.len() as u64);
                // The call has ended early, and its response says why.
                if sender.send(message).await.is_err() {
                    break;
                }
            }
            Ok(())
        };

        let call = async {
            self.convert(
                self.service()
                    .put_blobs(ReceiverStream::new(receiver))
                    .await,
            )
        };
        tokio::try_join!(produce, call)?;
        Ok(())
    }

    fn service(&self) -> BlobServiceClient {
        self.service.clone()
    }

    async fn call<M>(
        &self,
        call: impl Future<Output = Result<Response<M>, Status>>,
    ) -> Result<M, Error> {
        let Ok(response) = tokio::time::timeout(CALL_TIMEOUT, call).await else {
            return Err(
                Error::new(Code::Unreachable, "the coordinator is not responding")
                    .with_help("dagmar doctor    checks the coordinators and their store"),
            );
        };
        self.convert(response).map(Response::into_inner)
    }

    fn convert<T>(&self, result: Result<T, Status>) -> Result<T, Error> {
        result.map_err(|status| (self.to_error)(&status))
    }
}

/// The messages with one blob of a local store, or the error from reading it.
fn messages_of(
    store: &BlobStore,
    blob: Digest,
) -> Box<dyn Iterator<Item = Result<v1::BlobChunk, Error>>> {
    let path = store.path(blob);
    let opened = std::fs::File::open(&path);
    let to_error = move |error| Error::storage("read", &path, &error);
    match opened {
        Ok(file) => Box::new(blob_chunks(blob, file).map(move |read| read.map_err(&to_error))),
        Err(error) => Box::new(std::iter::once(Err(to_error(error)))),
    }
}
