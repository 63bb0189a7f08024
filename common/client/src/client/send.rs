//! Uploads and downloads blobs, skipping those that the other side already has.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_proto::convert::{blob_piece, blob_pieces, digest_bytes, digests};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::{BlobStore, CodeManifest, ManifestContent, hash};

use super::malformed;
use crate::Client;

/// Pieces buffered for the network.
const PIECES_MAX: usize = 4;
/// The coordinator may have to query a bucket, which can be unavailable for a minute.
const FOUND_WITHIN: Duration = Duration::from_secs(120);
/// Time limit of a whole upload. A broken connection is noticed much earlier.
const SENT_WITHIN: Duration = Duration::from_secs(3_600);
/// Upload attempts for one set of files, in case `rm` deletes some of them meanwhile.
const ROUNDS_MAX: u32 = 3;

/// Blobs that one request downloads.
const FETCH_BATCH: usize = 10_000;

/// How many changed files an error message lists.
const NAMED_MAX: usize = 5;

/// The path of each blob, and how many bytes to read from it.
type Files = BTreeMap<Digest, (PathBuf, u64)>;

impl Client {
    /// Sends the files of a project, and returns the hash of its manifest.
    pub fn send_code(&self, root: &Path, manifest: &CodeManifest) -> Result<Digest, Error> {
        let bytes = manifest.encode();
        let code = Digest::of(&bytes);
        let files = manifest.entries().iter().filter_map(|entry| match entry.content {
            ManifestContent::File { blob, size, .. } => {
                Some((blob, (root.join(&entry.path), size)))
            }
            ManifestContent::Link { .. } => None,
        });
        let files: Files = files.collect();
        match self.send_files(&files, Some((code, &bytes))) {
            Err(error) if error.code == Code::Damaged => {
                let changed = files.iter().filter(|(blob, file)| {
                    let now = open(file).and_then(hash);
                    now.ok() != Some(**blob)
                });
                let names = changed.map(|(_, (path, _))| path.display().to_string());
                let message = "files of this project changed while they were sent";
                let error = Error::new(Code::BadProject, message);
                Err(names
                    .take(NAMED_MAX)
                    .fold(error, Error::with_detail)
                    .with_help("name what no step needs in .gitignore, or the same again"))
            }
            sent => sent.map(|()| code),
        }
    }

    /// Sends blobs of a store.
    pub fn send_blobs(
        &self,
        store: &BlobStore,
        blobs: impl Iterator<Item = Digest>,
    ) -> Result<(), Error> {
        let files: Files = blobs.map(|blob| (blob, (store.path(blob), u64::MAX))).collect();
        if files.is_empty() { Ok(()) } else { self.send_files(&files, None) }
    }

    pub(super) fn fetch_missing(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let missing: Vec<Digest> = blobs.iter().copied().filter(|blob| !store.has(*blob)).collect();
        missing.chunks(FETCH_BATCH).try_for_each(|batch| self.fetch(batch, store))
    }

    fn fetch(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let request = v1::GetBlobsRequest { digests: digest_bytes(blobs.iter().copied()) };
        let mut service = BlobServiceClient::new(self.connection());
        let get = |_| async move { service.get_blobs(request).await };
        let (mut pieces, mut writer) = (self.ask_within(FOUND_WITHIN, get)?, store.writer()?);
        let mut next = || self.runtime.block_on(pieces.message());
        while let Some(piece) = next().map_err(|status| self.asked.told(&status))? {
            let (blob, bytes, is_last) = blob_piece(piece).map_err(malformed)?;
            writer.append(blob, &bytes, is_last)?;
        }
        writer.commit_durably()
    }

    /// Sends the files that the coordinator does not have, and perhaps a manifest.
    fn send_files(&self, files: &Files, manifest: Option<(Digest, &[u8])>) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            if !self.send_missing(files, manifest)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns true if the coordinator may have removed some of the other files meanwhile.
    fn send_missing(
        &self,
        files: &Files,
        manifest: Option<(Digest, &[u8])>,
    ) -> Result<bool, Error> {
        let mut service = BlobServiceClient::new(self.connection());
        let all = files.keys().copied().chain(manifest.map(|(code, _)| code));
        let request = v1::FindMissingBlobsRequest { digests: digest_bytes(all) };
        let mut asked = service.clone();
        let find = |_| async move { asked.find_missing_blobs(request).await };
        let answer = self.ask_within(FOUND_WITHIN, find)?;
        let missing = digests(&answer.digests).map_err(malformed)?;
        if missing.is_empty() {
            return Ok(false);
        }
        let manifest = manifest.map_or(&[][..], |(_, bytes)| bytes);
        let (sender, pieces) = mpsc::channel(PIECES_MAX);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| read(&missing, files, manifest, sender));
            let pieces = ReceiverStream::new(pieces);
            let put = |_| async move { service.put_blobs(pieces).await };
            let answer = self.ask_within(SENT_WITHIN, put);
            match reader.join() {
                // A read error takes precedence, since it explains whatever the response is.
                Ok(read) => read.and(answer.map(|answer| answer.has_recent_deletions)),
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
fn read(
    missing: &[Digest],
    files: &Files,
    manifest: &[u8],
    sender: mpsc::Sender<v1::BlobChunk>,
) -> Result<(), Error> {
    for blob in missing {
        let Some(file) = files.get(blob) else {
            for piece in blob_pieces(*blob, manifest).flatten() {
                // If the receiver is gone, the response says why.
                let _ = sender.blocking_send(piece);
            }
            continue;
        };
        let fault = |error| Error::storage("read", &file.0, &error);
        for piece in blob_pieces(*blob, open(file).map_err(fault)?) {
            if sender.blocking_send(piece.map_err(fault)?).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
