//! Downloads blobs and artifacts: into a local store, into temporary files, or as a stream.
//!
//! These are blocking wrappers around [`RemoteBlobs`], which decides whether to download through a
//! coordinator or directly from the cluster's own bucket or directory.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use dagmar_daemon::tasks;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, files, hash, transfer};
use dagmar_types::data::FileLocation;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{OwnedRuntime, RETRIES_MAX, Server};
use crate::RunService as _;
use crate::artifacts::{ArtifactChunks, stored_content};
use crate::client::{Client, RemoteBlobs};

/// How many files we download at once. Each download may need a gRPC stream, and a coordinator
/// limits the number of streams that one user has open.
const CONCURRENT_FILES: usize = 16;

impl Client {
    /// Runs an idempotent transfer, and repeats it while the coordinator is unreachable.
    pub(super) fn transfer<T>(
        &self,
        work: impl AsyncFn(RemoteBlobs<'static>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.call_with_retries(RETRIES_MAX, || {
            let service = BlobServiceClient::new(self.connection());
            let target = self.target.clone();
            let to_error = Box::new(move |status: &tonic::Status| target.to_error(status));
            let opening = RemoteBlobs::open_with_errors(service, self.store_link.clone(), to_error);
            tasks::block_on(&self.runtime, async { work(opening.await?).await })
        })
    }

    /// Connects with retries, for a download that cannot be repeated once it has begun.
    fn open_remote_blobs(&self) -> Result<RemoteBlobs<'static>, Error> {
        self.transfer(async |remote| Ok(remote))
    }

    /// Downloads the blobs that `store` does not have yet, and makes them durable.
    pub(super) fn fetch_missing(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let missing = missing_blobs(blobs, store);
        let new_files = Vec::from_iter(missing.into_iter().map(|blob| store.path(blob)));
        if new_files.is_empty() {
            return Ok(());
        }
        // A failed attempt may have stored some blobs, so each attempt checks what is still
        // missing.
        self.transfer(async |remote| remote.fetch(store, &missing_blobs(blobs, store)).await)?;
        files::sync_all(&new_files)?;
        files::sync(store.root())
    }

    /// Downloads blobs to temporary files in `dir`, for readers that keep no copy.
    pub(super) fn spool(&self, blobs: &[Digest], dir: &Path) -> Result<Vec<File>, Error> {
        self.transfer(async |remote| {
            let downloads = stream::iter(blobs).map(|blob| spool_one(&remote, *blob, dir));
            downloads.buffered(CONCURRENT_FILES).try_collect().await
        })
    }

    /// Streams a whole artifact from the shared store. Returns None if the request cannot be served
    /// that way, in which case the caller has to ask the server for the artifact.
    pub(super) fn read_from_store(
        &self,
        request: &v1::ReadArtifactRequest,
    ) -> Result<Option<ArtifactChunks>, Error> {
        let is_whole_file = request.offset == 0 && request.length.is_none();
        // An `Owner` is the process that executes a local run, as opposed to a cluster.
        if !is_whole_file || matches!(self.target.server, Server::Owner { .. }) {
            return Ok(None);
        }
        let remote = self.open_remote_blobs()?;
        if !remote.has_shared_store() {
            return Ok(None);
        }
        let artifact = self.artifact(request.selector.clone().unwrap_or_default())?;
        let content = stored_content(&artifact)?;
        // We only handle a file that is a blob of its own. A small file, for example, may be packed
        // into one blob with others.
        if content.location != FileLocation::Blob {
            return Ok(None);
        }

        let (sender, receiver) = mpsc::channel(1);
        let download = self.runtime.spawn(async move {
            let mut pieces = transfer::read(&remote, content.hash);
            while let Some(piece) = pieces.next().await {
                if sender.send(piece).await.is_err() {
                    break;
                }
            }
        });
        Ok(Some(Box::new(BlockingDownload {
            runtime: self.runtime.clone(),
            pieces: receiver,
            task: Some(download),
            artifact: Some(artifact),
        })))
    }
}

/// Yields the pieces that an async task downloads, as if they were responses of the server.
struct BlockingDownload {
    runtime: Arc<OwnedRuntime>,
    pieces: mpsc::Receiver<Result<Bytes, Error>>,
    /// The task that sends the pieces. None once we have seen it end.
    task: Option<JoinHandle<()>>,
    /// The description of the artifact, which only the first response carries.
    artifact: Option<v1::Artifact>,
}

impl Iterator for BlockingDownload {
    type Item = Result<v1::ReadArtifactResponse, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(piece) = tasks::block_on(&self.runtime, self.pieces.recv()) {
            return Some(piece.map(|data| v1::ReadArtifactResponse {
                artifact: self.artifact.take(),
                data: data.into(),
            }));
        }

        // The channel also closes if the task panics. We check how the task ended, because the
        // caller would otherwise take a truncated file for a complete one.
        let task = self.task.take()?;
        match tasks::block_on(&self.runtime, task) {
            Ok(()) => None,
            Err(panic) => Some(Err(Error::new(Code::Internal, panic.to_string()))),
        }
    }
}

fn missing_blobs(blobs: &[Digest], store: &BlobStore) -> Vec<Digest> {
    Vec::from_iter(blobs.iter().copied().filter(|blob| !store.contains(*blob)))
}

/// Downloads a blob to a temporary file in `dir`, and returns the file positioned at its start.
async fn spool_one(remote: &RemoteBlobs<'_>, blob: Digest, dir: &Path) -> Result<File, Error> {
    let to_error = |error| Error::storage("write to", dir, &error);
    let mut file = tempfile::tempfile_in(dir).map_err(to_error)?;
    if remote.has_shared_store() {
        transfer::fetch_file(remote, blob, file.try_clone().map_err(to_error)?, dir).await?;
    } else {
        remote
            .get_whole(&[blob], |_blob, data, _is_last| {
                file.write_all(data).map_err(to_error)
            })
            .await?;
        // Unlike `fetch_file`, `get_whole` does not verify what it receives.
        file.rewind().map_err(to_error)?;
        if hash(&file).map_err(to_error)? != blob {
            let message = format!("blob {blob} was damaged in transit");
            return Err(Error::new(Code::Damaged, message).with_help("rerun the command"));
        }
    }
    file.rewind().map_err(to_error)?;
    Ok(file)
}
