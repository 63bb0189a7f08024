//! Transfers of files that are too large for one request.
//!
//! A bucket gets multipart uploads and ranged downloads, with a few parts in flight. A store in a
//! mounted directory gets a plain file copy.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use object_store::path::Path as Key;
use object_store::{Error as StoreError, ObjectStoreExt, WriteMultipart};
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_blocking;

use super::{
    ATTEMPTS_MAX, CONCURRENT_PARTS, PART_BYTES, PARTS_MAX, SharedStore, UploadOutcome, joined,
};
use crate::files::{self, AtomicFile, Durability};
use crate::hash;

impl SharedStore {
    /// Uploads a file in parts. An error means that the local file cannot be read.
    pub(super) async fn write_parts(&self, key: &Key, path: &Path) -> Result<UploadOutcome, Error> {
        let read_error = |error| Error::storage("read", path, &error);
        let mut file = File::open(path).map_err(read_error)?;
        let size = file.metadata().map_err(read_error)?.len();
        // A very large file needs larger parts to stay within the provider's number of parts.
        let part_bytes = PART_BYTES.max(size.div_ceil(PARTS_MAX));
        let upload = match self.store.put_multipart(key).await {
            Ok(upload) => upload,
            Err(error) => return Ok(UploadOutcome::Failed(error)),
        };
        let mut parts = WriteMultipart::new_with_chunk_size(upload, part_bytes as usize);
        loop {
            let mut part = Vec::with_capacity(part_bytes as usize);
            let read = Read::by_ref(&mut file)
                .take(part_bytes)
                .read_to_end(&mut part);
            if read.map_err(read_error)? == 0 {
                return Ok(parts.finish().await.into());
            }
            if let Err(error) = parts.wait_for_capacity(CONCURRENT_PARTS).await {
                return Ok(UploadOutcome::Failed(error));
            }
            parts.put(part.into());
        }
    }

    /// Uploads a blob. If the store is a directory, a large blob is copied as a file, which lets
    /// the kernel do the work or share the blocks of the original.
    pub(super) async fn write_blob(
        &self,
        key: &Key,
        path: &Path,
        size: u64,
    ) -> Result<UploadOutcome, Error> {
        let directory = match &self.directory {
            Some(directory) if size > PART_BYTES => directory,
            _ => return self.write(key, path).await,
        };
        let source = File::open(path).map_err(|error| Error::storage("read", path, &error))?;
        let to = directory.join(key.as_ref());
        let copied = joined(spawn_blocking(move || copy_durably(source, &to)).await)?;
        Ok(copied.map_err(directory_error).into())
    }

    /// Downloads a blob into a file, and verifies it.
    pub(super) async fn fetch_large(&self, blob: Digest, to: PathBuf) -> Result<(), Error> {
        let mut failures = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let fetched = match &self.directory {
                Some(directory) => {
                    self.copy_out(directory.join(self.key(blob).as_ref()), to.clone())
                        .await?
                }
                None => self.fetch_parts(blob, &to).await?,
            };
            match fetched {
                Some(hash) if hash == blob => return Ok(()),
                Some(hash) => failures.push(self.wrong_hash(blob, hash)),
                None => {}
            }
        }
        Err(self.give_up_fetching(blob, failures).await)
    }

    /// Copies a blob out of a store that is a directory. Returns the hash of the copy, or None if
    /// the blob is missing.
    async fn copy_out(&self, from: PathBuf, to: PathBuf) -> Result<Option<Digest>, Error> {
        let mut source = match File::open(from) {
            Ok(source) => source,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(self.error("reading", &directory_error(error)));
            }
        };

        let copying = spawn_blocking(move || {
            copy_and_hash(&mut source, &to)
                .map_err(|error| Error::storage("copy a blob to", &to, &error))
        });
        joined(copying.await)?.map(Some)
    }

    /// Returns the hash of what arrived; None if the object is missing or truncated.
    async fn fetch_parts(&self, blob: Digest, to: &Path) -> Result<Option<Digest>, Error> {
        let Some(size) = self.size_of(blob, Duration::MAX).await? else {
            return Ok(None);
        };
        let write_error = |error| Error::storage("write", to, &error);
        let mut file = File::create(to).map_err(write_error)?;
        let mut hash = Sha256::new();
        let mut requests = VecDeque::new();
        let mut requested_bytes = 0;
        loop {
            while requests.len() < CONCURRENT_PARTS && requested_bytes < size {
                let store = self.store.clone();
                let key = self.key(blob);
                let range = requested_bytes..size.min(requested_bytes + PART_BYTES);
                requested_bytes = range.end;
                let length = range.end - range.start;
                let request = tokio::spawn(async move { store.get_range(&key, range).await });
                requests.push_back((length, request));
            }

            // Parts download concurrently, but are awaited in order, because hashing is sequential.
            let Some((length, request)) = requests.pop_front() else {
                return Ok(Some(Digest(hash.finalize().into())));
            };
            let part = joined(request.await)?.map_err(|error| self.read_error(blob, &error))?;
            if part.len() as u64 != length {
                return Ok(None);
            }

            // Hashing and writing block, so they run on another thread, which hands both back.
            let append = move || {
                hash.update(&part);
                file.write_all(&part)?;
                Ok((file, hash))
            };
            (file, hash) = joined(spawn_blocking(append).await)?.map_err(write_error)?;
        }
    }

    pub(super) fn wrong_hash(&self, blob: Digest, hash: Digest) -> Error {
        self.damaged(blob)
            .with_detail(format!("its content has the hash {hash}"))
    }
}

fn copy_and_hash(source: &mut File, to: &Path) -> io::Result<Digest> {
    let mut copy = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(to)?;
    io::copy(source, &mut copy)?;
    copy.rewind()?;
    hash(copy)
}

/// `to` is `blobs/XX/HASH` in the store.
fn copy_durably(mut source: File, to: &Path) -> io::Result<()> {
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    let copy = AtomicFile::create(to)?;
    io::copy(&mut source, &mut copy.as_file())?;
    copy.commit(Durability::Content)?;
    // Sync the directory entries of `HASH`, `XX` and `blobs`, since all three may be new.
    for path in to.ancestors().take(3) {
        files::sync_parent(path)?;
    }
    Ok(())
}

fn directory_error(error: io::Error) -> StoreError {
    StoreError::Generic {
        store: "directory",
        source: error.into(),
    }
}
