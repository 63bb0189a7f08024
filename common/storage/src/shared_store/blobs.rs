//! Reads, writes and lists the blobs of a shared store.
//!
//! A blob is normally the object `blobs/XX/HASH`, where `XX` is the start of its hash. A large file
//! is stored as a list of chunks instead, each of which is such an object. If a hash has both
//! forms, the single object is used.
//!
//! [`crate::transfer`] does the chunking and the retries, and makes its requests through the
//! [`BlobTransport`] that is implemented here.

use std::collections::HashMap;
use std::ops::Range;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Sha256};
use futures_util::TryStreamExt as _;
use md5::{Digest as _, Md5};
use object_store::path::Path as Key;
use object_store::{Error as StoreError, GetOptions, GetResult, PutOptions, PutResult};

use super::{MAX_CONCURRENCY, SharedStore};
use crate::blob_store::{BlobStore, HELP_RESUBMIT, HELP_RETRY_STEP};
use crate::http_client::{ResponseHeaders, SingleAttempt};
use crate::transfer::{
    self, BlobTransport, Bytes, CHUNK_BYTES, ChunkList, LinkHealth, SizedBlob, Stored,
    WHOLE_BYTES_MAX, blocking, for_each_concurrent, retry,
};
use crate::{bucket, store_errors as errors};

const BLOBS_DIR: &str = "blobs";

impl SharedStore {
    /// Uploads the missing blobs. When this returns, all of them can be fetched.
    pub async fn upload(&self, from: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        transfer::upload(self, from, blobs).await
    }

    /// Downloads blobs into a local store and verifies them. After an error, the blobs that have
    /// arrived are kept.
    pub async fn fetch(&self, into: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        transfer::fetch(self, into, blobs).await
    }

    /// The blobs that cannot be fetched. A large file needs its list and all of its chunks.
    ///
    /// A list may be forged, so use [`Self::missing_whole`] to decide what to upload.
    pub async fn missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let present = HashMap::<Digest, u64>::from_iter(self.sizes(blobs).await?);
        let missing = blobs.iter().filter(|blob| !present.contains_key(*blob));
        Ok(missing.copied().collect())
    }

    /// The blobs that are not stored as one object.
    pub async fn missing_whole(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let check = |blob| async move { Ok(self.size_of(blob).await?.is_none().then_some(blob)) };
        filter_map_concurrent(blobs, check).await
    }

    /// Returns the size of each blob that can be fetched, and omits the others.
    pub async fn sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        let turn = &tokio::sync::Mutex::new(());
        let measure = |blob| async move {
            if let Some(size) = self.size_of(blob).await? {
                return Ok(Some((blob, size)));
            }
            let size = self.size_of_chunked(blob, turn).await?;
            Ok(size.map(|size| (blob, size)))
        };
        filter_map_concurrent(blobs, measure).await
    }

    /// Downloads a part of a blob, which cannot be verified.
    pub async fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        // An empty range is not a valid request.
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(part) = retry(|| self.range_if_exists(blob, range.clone())).await? {
            return Ok(part.into());
        }

        // There is no single object, so read from the chunks that overlap the range.
        let list = self.chunk_list(blob).await?;
        let list = list.ok_or_else(|| self.not_found(blob))?;
        if range.end > list.size() {
            return Err(self.too_short(blob));
        }

        let mut pieces = Vec::new();
        for index in range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES) {
            let chunk = list.chunks()[index as usize];
            let covered = list.range_of(index as usize);
            let start = range.start.max(covered.start) - covered.start;
            let end = range.end.min(covered.end) - covered.start;
            pieces.push((chunk, start..end));
        }
        // A list can have 32 MiB, so it must not stay in memory during the downloads.
        drop(list);

        let mut part = Vec::new();
        for (chunk, within) in pieces {
            part.extend_from_slice(&retry(|| self.get_range(chunk, within.clone())).await?);
        }
        Ok(part)
    }

    /// Deletes unchunked blobs. Missing ones are ignored.
    pub async fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        let remove = |blob| async move { self.delete(&self.key(blob)).await };
        for_each_concurrent(MAX_CONCURRENCY, blobs, remove, Ok).await
    }

    /// The unchunked blobs that were last uploaded before `time`.
    pub async fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let listed = self.list_by_hash(BLOBS_DIR).await?;
        let old = listed.into_iter().filter(|(_, stored)| *stored < time);
        Ok(old.map(|(blob, _)| blob).collect())
    }

    pub(super) fn key(&self, blob: Digest) -> Key {
        self.key_by_hash(BLOBS_DIR, blob)
    }

    pub(super) fn key_by_hash(&self, directory: &str, hash: Digest) -> Key {
        let name = hash.to_string();
        let directory = self.prefix.clone().join(directory);
        directory.join(&name[..2]).join(&*name)
    }

    /// The hashes in a directory, each with the time of its upload.
    pub(super) async fn list_by_hash(
        &self,
        directory: &str,
    ) -> Result<Vec<(Digest, SystemTime)>, Error> {
        let mut objects = self.store.list(Some(&self.prefix.clone().join(directory)));
        let list_error = |error| self.error("listing", &error);
        let mut listed = Vec::new();
        while let Some(object) = objects.try_next().await.map_err(list_error)? {
            if let Some(hash) = object.location.filename().and_then(Digest::from_hex) {
                listed.push((hash, object.last_modified.into()));
            }
        }
        self.require_mounted().await?;
        Ok(listed)
    }

    /// Returns the HTTP extensions for a request that [`retry`] repeats. Unless the store is
    /// configured as patient, they turn off the retries of `object_store` itself.
    pub(super) fn transfer_extensions(&self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        if !self.is_patient {
            extensions.insert(SingleAttempt);
        }
        extensions
    }

    /// Requests an object once. None only if the store works, and does not have it.
    pub(super) async fn request_object(
        &self,
        key: &Key,
        mut options: GetOptions,
    ) -> Result<Option<GetResult>, Error> {
        options.extensions = self.transfer_extensions();
        match self.store.get_opts(key, options).await {
            Ok(object) => Ok(Some(object)),
            Err(error @ StoreError::NotFound { .. }) if !errors::is_missing_bucket(&error) => {
                self.require_mounted().await?;
                Ok(None)
            }
            Err(error) => Err(self.error("reading", &error)),
        }
    }

    pub(super) async fn body_of(&self, object: GetResult) -> Result<Bytes, Error> {
        let body = object.bytes().await;
        body.map_err(|error| self.error("reading", &error))
    }

    async fn head(&self, blob: Digest) -> Result<Option<u64>, Error> {
        let options = GetOptions::new().with_head(true);
        let object = self.request_object(&self.key(blob), options).await?;
        Ok(object.map(|object| object.meta.size))
    }

    /// The size of an unchunked blob, or None if it is missing.
    pub(super) async fn size_of(&self, blob: Digest) -> Result<Option<u64>, Error> {
        if let Ok(size) = self.head(blob).await {
            return Ok(size);
        }
        // The response to a HEAD has no body that would give the reason, so try again with GET.
        let key = self.key(blob);
        let object = retry(|| self.request_object(&key, GetOptions::new())).await?;
        Ok(object.map(|object| object.meta.size))
    }

    async fn range_if_exists(
        &self,
        blob: Digest,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, Error> {
        let options = GetOptions::new().with_range(Some(range.clone()));
        match self.request_object(&self.key(blob), options).await {
            Ok(None) => Ok(None),
            Ok(Some(object)) if object.meta.size < range.end => Err(self.too_short(blob)),
            Ok(Some(object)) => self.body_of(object).await.map(Some),
            // A store also refuses a range that starts beyond the end, which is not an outage.
            Err(error) => match self.head(blob).await {
                Ok(Some(size)) if size < range.end => Err(self.too_short(blob)),
                _ => Err(error),
            },
        }
    }

    /// The hash of what the store has as an unchunked blob, or None if it has nothing.
    async fn hash_of_stored(&self, blob: Digest) -> Result<Option<Digest>, Error> {
        let key = self.key(blob);
        let Some(object) = self.request_object(&key, GetOptions::new()).await? else {
            return Ok(None);
        };
        let read_error = |error| self.error("reading", &error);
        let mut pieces = object.into_stream();
        let mut hash = Sha256::new();
        while let Some(piece) = pieces.try_next().await.map_err(read_error)? {
            hash.update(&piece);
        }
        Ok(Some(hash.finish()))
    }

    pub(super) fn not_stored_intact(&self, blob: Digest) -> Error {
        errors::count("writing", Code::StoreUnavailable);
        let message = format!("cannot read back an uploaded blob from {}", self.url);
        Error::new(Code::StoreUnavailable, message)
            .with_detail(format!("blob {blob} is missing, or has other content"))
            .with_help(errors::endpoint_help(&self.url))
    }

    fn not_found(&self, blob: Digest) -> Error {
        errors::count("reading", Code::NotFound);
        let message = format!("blob {blob} not found in {}", self.url);
        Error::new(Code::NotFound, message)
            .with_help(HELP_RESUBMIT)
            .with_help(HELP_RETRY_STEP)
    }

    fn too_short(&self, blob: Digest) -> Error {
        errors::count("reading", Code::Damaged);
        let message = format!("blob {blob} is corrupt in {}", self.url);
        Error::new(Code::Damaged, message).with_detail("it is shorter than expected")
    }
}

impl BlobTransport for SharedStore {
    fn health(&self) -> &LinkHealth {
        &self.health
    }

    async fn absent(&self, blobs: &[SizedBlob]) -> Result<Vec<Digest>, Error> {
        // The size is compared, since some stores expose partly written objects.
        let check = |sized: SizedBlob| async move {
            let is_absent = self.size_of(sized.blob).await? != Some(sized.size);
            Ok(is_absent.then_some(sized.blob))
        };
        filter_map_concurrent(blobs, check).await
    }

    async fn put(&self, blob: Digest, bytes: Bytes) -> Result<(), Error> {
        let key = self.key(blob);
        let options = PutOptions {
            extensions: self.transfer_extensions(),
            ..PutOptions::default()
        };
        let put = async {
            let stored = self.store.put_opts(&key, bytes.clone().into(), options);
            stored.await.map_err(|error| self.error("writing", &error))
        };
        let response = self.while_mounted(put).await?;
        if blocking(move || confirms(&response, blob, &bytes)).await? {
            return Ok(());
        }

        // Either the store reports no checksum that we know, or it has received other bytes.
        if self.hash_of_stored(blob).await? == Some(blob) {
            return Ok(());
        }
        // If this fails, the next attempt overwrites the object.
        let _ = self.discard_corrupt(blob).await;
        Err(self.not_stored_intact(blob))
    }

    async fn put_list(&self, list: &ChunkList) -> Result<(), Error> {
        self.store_chunk_list(list).await
    }

    async fn get(&self, blob: Digest) -> Result<Stored, Error> {
        let key = self.key(blob);
        match self.request_object(&key, GetOptions::new()).await? {
            Some(object) if object.meta.size > WHOLE_BYTES_MAX => Ok(Stored::Oversized {
                size: object.meta.size,
            }),
            Some(object) => self.body_of(object).await.map(Stored::Whole),
            None => {
                let list = self.request_chunk_list(blob).await?;
                list.map(Stored::Chunked)
                    .ok_or_else(|| self.not_found(blob))
            }
        }
    }

    async fn get_range(&self, blob: Digest, range: Range<u64>) -> Result<Bytes, Error> {
        let part = self.range_if_exists(blob, range).await?;
        part.ok_or_else(|| self.not_found(blob))
    }

    /// Reads the object itself, so the caller's suspicion need not be trusted.
    async fn discard_corrupt(&self, blob: Digest) -> Result<bool, Error> {
        match retry(|| self.hash_of_stored(blob)).await? {
            Some(hash) if hash == blob => return Ok(false),
            Some(_) => self.delete(&self.key(blob)).await?,
            // Another reader has deleted it already.
            None => {}
        }
        Ok(true)
    }
}

/// Whether the response to a PUT proves that the store has `bytes`, whose hash is `hash`.
pub(super) fn confirms(response: &PutResult, hash: Digest, bytes: &[u8]) -> bool {
    // A directory or memory is not reached through HTTP, so nothing can change on the way.
    let Some(ResponseHeaders(headers)) = response.extensions.get::<ResponseHeaders>() else {
        return true;
    };
    let reports = |name: &str, checksum: &[u8]| {
        let expected = BASE64_STANDARD.encode(checksum);
        headers.get(name).is_some_and(|value| *value == expected)
    };
    if reports("x-amz-checksum-sha256", &hash.0) {
        return true;
    }

    // Azure reports an MD5 in its own header. GCS and older S3 servers use it as the ETag.
    let md5: [u8; 16] = Md5::digest(bytes).into();
    let e_tag = bucket::unquoted(response.e_tag.as_deref().unwrap_or_default());
    reports("content-md5", &md5) || u128::from_str_radix(e_tag, 16) == Ok(u128::from_be_bytes(md5))
}

/// Checks several items at a time, and collects the results that are not None.
async fn filter_map_concurrent<I: Copy, T, F>(
    items: &[I],
    check: impl Fn(I) -> F,
) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<Option<T>, Error>>,
{
    let mut selected = Vec::new();
    for_each_concurrent(MAX_CONCURRENCY, items, check, |result| {
        selected.extend(result);
        Ok(())
    })
    .await?;
    Ok(selected)
}
