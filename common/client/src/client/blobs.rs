//! Downloads blobs and artifacts: into a local store, into unnamed files, or as a stream.
//!
//! These are blocking wrappers around [`RemoteBlobs`], which chooses the way that the bytes take.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;

use dagmar_api::RunService as _;
use dagmar_api::artifacts::{ArtifactChunks, stored_content};
use dagmar_common::data::FileLocation;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, files, hash, transfer};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc;

use super::{RETRIES_MAX, Server};
use crate::{Client, RemoteBlobs};

/// Each download may take one of the streams that a coordinator allows a member.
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
            self.runtime.block_on(async { work(opening.await?).await })
        })
    }

    /// Downloads the blobs that `store` does not have yet, and makes them durable.
    pub(super) fn fetch_missing(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let missing =
            || Vec::from_iter(blobs.iter().copied().filter(|blob| !store.contains(*blob)));
        let new_files = Vec::from_iter(missing().into_iter().map(|blob| store.path(blob)));
        if new_files.is_empty() {
            return Ok(());
        }
        self.transfer(async |remote| remote.fetch(store, &missing()).await)?;
        files::sync_all(&new_files)?;
        files::sync(store.root())
    }

    /// Downloads blobs to unnamed files in `dir`, for readers that keep no copy.
    pub(super) fn spool(&self, blobs: &[Digest], dir: &Path) -> Result<Vec<File>, Error> {
        self.transfer(async |remote| {
            let downloads = stream::iter(blobs).map(|blob| spool_one(&remote, *blob, dir));
            downloads.buffered(CONCURRENT_FILES).try_collect().await
        })
    }

    /// Streams a complete artifact from the shared store. Returns None if the request is for
    /// something that the server has to send.
    pub(super) fn read_from_store(
        &self,
        request: &v1::ReadArtifactRequest,
    ) -> Result<Option<ArtifactChunks>, Error> {
        let is_complete = request.offset == 0 && request.length.is_none();
        if !is_complete || matches!(self.target.server, Server::Owner { .. }) {
            return Ok(None);
        }
        let remote = self.transfer(async |remote| Ok(remote))?;
        if !remote.has_shared_store() {
            return Ok(None);
        }
        let artifact = self.artifact(request.selector.clone().unwrap_or_default())?;
        let content = stored_content(&artifact)?;
        if content.location != FileLocation::Blob {
            return Ok(None);
        }

        let (sender, mut receiver) = mpsc::channel(1);
        let mut reading = Some(self.runtime.spawn(async move {
            let mut pieces = transfer::read(&remote, content.hash);
            while let Some(piece) = pieces.next().await {
                if sender.send(piece).await.is_err() {
                    break;
                }
            }
        }));

        let runtime = self.runtime.clone();
        let mut artifact = Some(artifact);
        Ok(Some(Box::new(std::iter::from_fn(move || {
            let Some(piece) = runtime.block_on(receiver.recv()) else {
                // A panic closes the channel too, and must not look like the end of the file.
                let panic = runtime.block_on(reading.take()?).err()?;
                return Some(Err(Error::new(Code::Internal, panic.to_string())));
            };
            Some(piece.map(|data| v1::ReadArtifactResponse {
                artifact: artifact.take(),
                data: data.into(),
            }))
        }))))
    }
}

async fn spool_one(remote: &RemoteBlobs<'_>, blob: Digest, dir: &Path) -> Result<File, Error> {
    let to_error = |error| Error::storage("write to", dir, &error);
    let mut file = tempfile::tempfile_in(dir).map_err(to_error)?;
    if remote.has_shared_store() {
        transfer::fetch_file(remote, blob, file.try_clone().map_err(to_error)?, dir).await?;
    } else {
        remote
            .get_whole(&[blob], |_, data, _| file.write_all(data).map_err(to_error))
            .await?;
        file.rewind().map_err(to_error)?;
        if hash(&file).map_err(to_error)? != blob {
            let message = format!("blob {blob} was damaged in transit");
            return Err(Error::new(Code::Damaged, message).with_help("rerun the command"));
        }
    }
    file.rewind().map_err(to_error)?;
    Ok(file)
}
