//! Uploads and downloads blobs, skipping those that the other side already has.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_proto::convert::{blob_chunk_from_wire, blob_chunks, digest_bytes, digests};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, CodeManifest, ManifestContent, hash};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::malformed_error;
use crate::Client;

/// Chunks buffered for the network.
const CHUNKS_MAX: usize = 4;
/// The coordinator may have to query a bucket, which can be unavailable for a minute.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit of a whole upload. A broken connection is noticed much earlier.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Upload attempts for one set of files, in case `rm` deletes some of them meanwhile.
const ROUNDS_MAX: u32 = 3;

/// Blobs that one request downloads.
const FETCH_BATCH: usize = 10_000;

/// How many changed files an error message lists.
const LISTED_FILES_MAX: usize = 5;

/// The path of each blob, and how many bytes to read from it.
type Files = BTreeMap<Digest, (PathBuf, u64)>;

impl Client {
    /// Sends the files of a project, and returns the hash of its manifest.
    pub fn upload_code(&self, root: &Path, manifest: &CodeManifest) -> Result<Digest, Error> {
        let bytes = manifest.encode();
        let code = Digest::of(&bytes);
        let files = manifest.entries().iter().filter_map(|entry| match entry.content {
            ManifestContent::File { blob, size, .. } => {
                Some((blob, (root.join(&entry.path), size)))
            }
            ManifestContent::Link { .. } => None,
        });
        let files: Files = files.collect();
        match self.upload_files(&files, Some((code, &bytes))) {
            Err(error) if error.code == Code::Damaged => {
                let changed = files.iter().filter(|(blob, file)| {
                    let actual = open(file).and_then(hash);
                    actual.ok() != Some(**blob)
                });
                let names = changed.map(|(_, (path, _))| path.display().to_string());
                let message = "project files changed during the upload";
                let error = Error::new(Code::BadProject, message);
                Err(names.take(LISTED_FILES_MAX).fold(error, Error::with_detail).with_help(
                    "add files that steps do not need to .gitignore, or rerun the command",
                ))
            }
            sent => sent.map(|()| code),
        }
    }

    /// Sends blobs of a store.
    pub fn upload_blobs(
        &self,
        store: &BlobStore,
        blobs: impl Iterator<Item = Digest>,
    ) -> Result<(), Error> {
        let files: Files = blobs.map(|blob| (blob, (store.path(blob), u64::MAX))).collect();
        if files.is_empty() { Ok(()) } else { self.upload_files(&files, None) }
    }

    pub(super) fn fetch_missing(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let missing: Vec<Digest> =
            blobs.iter().copied().filter(|blob| !store.contains(*blob)).collect();
        missing.chunks(FETCH_BATCH).try_for_each(|batch| self.fetch(batch, store))
    }

    fn fetch(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let request = v1::GetBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
        let mut service = BlobServiceClient::new(self.connection());
        let get = |_| async move { service.get_blobs(request).await };
        let (mut chunks, mut writer) =
            (self.call_with_timeout(LOOKUP_TIMEOUT, get)?, store.writer()?);
        let mut next = || self.runtime.block_on(chunks.message());
        while let Some(chunk) = next().map_err(|status| self.target.to_error(&status))? {
            let (blob, bytes, is_last) = blob_chunk_from_wire(chunk).map_err(malformed_error)?;
            writer.append(blob, &bytes, is_last)?;
        }
        writer.commit_durably()
    }

    /// Sends the files that the coordinator does not have, and perhaps a manifest.
    fn upload_files(&self, files: &Files, manifest: Option<(Digest, &[u8])>) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            if !self.upload_missing(files, manifest)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns true if the coordinator may have removed some of the other files meanwhile.
    fn upload_missing(
        &self,
        files: &Files,
        manifest: Option<(Digest, &[u8])>,
    ) -> Result<bool, Error> {
        let mut service = BlobServiceClient::new(self.connection());
        let candidates = files.keys().copied().chain(manifest.map(|(code, _)| code));
        let request = v1::FindMissingBlobsRequest { digests: digest_bytes(candidates) };
        let mut lookup = service.clone();
        let find = |_| async move { lookup.find_missing_blobs(request).await };
        let response = self.call_with_timeout(LOOKUP_TIMEOUT, find)?;
        let missing = digests(&response.digests).map_err(malformed_error)?;
        if missing.is_empty() {
            return Ok(false);
        }
        let manifest = manifest.map_or(&[][..], |(_, bytes)| bytes);
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| read_chunks(&missing, files, manifest, sender));
            let chunks = ReceiverStream::new(chunks);
            let put = |_| async move { service.put_blobs(chunks).await };
            let response = self.call_with_timeout(UPLOAD_TIMEOUT, put);
            match reader.join() {
                // A read error takes precedence, since it explains whatever the response is.
                Ok(read) => read.and(response.map(|response| response.has_recent_deletions)),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }
}

fn open((path, size): &(PathBuf, u64)) -> io::Result<impl Read> {
    Ok(File::open(path)?.take(*size))
}

/// Reads missing blobs until the receiver is dropped. The blob that is not in `files` is the
/// manifest.
fn read_chunks(
    missing: &[Digest],
    files: &Files,
    manifest: &[u8],
    sender: mpsc::Sender<v1::BlobChunk>,
) -> Result<(), Error> {
    for blob in missing {
        let Some(file) = files.get(blob) else {
            for chunk in blob_chunks(*blob, manifest).flatten() {
                // If the receiver is gone, the response says why.
                let _ = sender.blocking_send(chunk);
            }
            continue;
        };
        let to_error = |error| Error::storage("read", &file.0, &error);
        for chunk in blob_chunks(*blob, open(file).map_err(to_error)?) {
            if sender.blocking_send(chunk.map_err(to_error)?).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
