//! The object store that the hosts of a cluster share: a mounted directory, a bucket, or
//! memory. It holds blobs by their hash, and files by name.
//!
//! Hosts read and write a local [`BlobStore`], and copy blobs with `upload` and `fetch`. A store
//! may be eventually consistent or expose partial objects, so both directions verify and retry. A
//! blob's key is `blobs/XX/HASH` below the prefix of its namespace, where `XX` is the start of the
//! hash.

mod large_blobs;

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::namespace::{NAMESPACES_DIR, Namespace};
use md5::{Digest as _, Md5};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path as Key;
use object_store::{Error as StoreError, ObjectStore, ObjectStoreExt};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_stream::StreamExt;

use crate::blob_store::{BlobStore, BlobWriter, HELP_RESUBMIT, HELP_RETRY_STEP};
use crate::bucket::{Bucket, Provider, RETRY_TIMEOUT};
use crate::store_errors as errors;
use crate::tree::BlobSink;

/// Larger blobs are transferred in parts of this size, so that a failure repeats only one part.
pub(crate) const PART_BYTES: u64 = 8 << 20;
/// How many parts of one file are transferred at a time.
pub(crate) const CONCURRENT_PARTS: usize = 4;
/// The limit of S3 and GCS for one upload.
pub(crate) const PARTS_MAX: u64 = 10_000;
const MAX_CONCURRENCY: usize = 16;
/// Lower than [`MAX_CONCURRENCY`], because each large transfer holds several parts in memory.
const CONCURRENT_LARGE_BLOBS: usize = 4;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than [`PROBE_TIMEOUT`], so that a probe reports the real error instead of a timeout.
const PROBE_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// The time of an object cannot be updated, so a blob of this age is uploaded again when it is
/// reused. Must be less than [`BLOB_RETENTION`](crate::BLOB_RETENTION).
pub const REUPLOAD_AFTER: Duration = Duration::from_secs(6 * 24 * 3600);
/// For blobs that arrive corrupt, or are not visible right after their upload.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The file with the name of the store, so that a host can detect that its URL points to a
/// different store.
const NAME_KEY: &str = "dagmar-store";
const PROBE_KEY: &str = "dagmar-probe";

/// Up to this size, an upload takes little longer than a HEAD request.
const SMALL_BYTES_MAX: u64 = 64 << 10;

/// With [`HEALTH_CHECK_TIMEOUT`], this reports an outage to the user within 5 seconds.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The store's answer to an upload. It is kept apart from local errors, such as an unreadable file,
/// because only a failure of the store is retried.
#[must_use]
enum UploadOutcome {
    Stored,
    Failed(StoreError),
}

impl<T> From<Result<T, StoreError>> for UploadOutcome {
    fn from(response: Result<T, StoreError>) -> Self {
        match response {
            Ok(_) => UploadOutcome::Stored,
            Err(error) => UploadOutcome::Failed(error),
        }
    }
}

/// When a blob got into the store.
enum Uploaded {
    /// The check before a write found it there.
    Earlier,
    /// It was written once, and was visible immediately.
    AtFirstTry,
    AfterRetry,
}

/// An object store, addressed by a URL. Clones share connections.
#[derive(Clone, Debug)]
pub struct SharedStore {
    url: String,
    store: Arc<dyn ObjectStore>,
    /// The prefix in the URL.
    root: Key,
    /// The prefix of the selected namespace.
    prefix: Key,
    /// Set for a `file:` URL.
    directory: Option<PathBuf>,
    /// Whether the directory has been seen to contain [`NAME_KEY`].
    has_seen_name_file: Arc<AtomicBool>,
}

impl SharedStore {
    /// Opens `file:///DIRECTORY`, the URL of a bucket, or `memory:` without sending a request.
    /// Credentials come from the environment or the identity of this host. So does the endpoint,
    /// unless the URL ends with `?endpoint=http://…`.
    pub fn open(url: &str) -> Result<SharedStore, Error> {
        SharedStore::open_with_retry_timeout(url, RETRY_TIMEOUT)
    }

    fn open_with_retry_timeout(url: &str, retry_timeout: Duration) -> Result<SharedStore, Error> {
        let open_error = |error: StoreError| {
            Error::new(Code::Usage, format!("cannot use {url} as a store"))
                .with_detail(errors::cause(&error))
        };
        let mut mounted = None;
        let (store, prefix): (Arc<dyn ObjectStore>, &str) = match url.split_once(':') {
            Some(("memory", "")) => (Arc::new(InMemory::new()), ""),
            Some(("file", path)) if path.starts_with("///") => {
                let directory = Path::new(&path["//".len()..]);
                if !directory.is_dir() {
                    let message =
                        format!("directory {} not found on this host", directory.display());
                    return Err(Error::new(Code::Storage, message)
                        .with_detail(format!("the cluster's store is {url}"))
                        .with_help("mount the store at the same path on every host"));
                }
                let opened = LocalFileSystem::new_with_prefix(directory).map_err(open_error)?;
                mounted = Some(directory.to_owned());
                (Arc::new(opened.with_fsync(true)), "")
            }
            _ => {
                let (location, endpoint) = match url.split_once("?endpoint=") {
                    Some((location, endpoint)) => (location, Some(endpoint)),
                    None => (url, None),
                };
                let (bucket, prefix) = Bucket::split(location).ok_or_else(|| {
                    Error::new(Code::Usage, format!("unsupported store URL {url}")).with_help(
                        "use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, \
                         file:///DIRECTORY or memory:",
                    )
                })?;
                let help = bucket.provider.credentials_help();
                let opened = bucket.open(endpoint, retry_timeout);
                (
                    opened.map_err(|error| open_error(error).with_help(help))?,
                    prefix,
                )
            }
        };

        let url = url.to_owned();
        let prefix = Key::from(prefix);
        let is_named = mounted
            .as_ref()
            .is_some_and(|directory| directory.join(NAME_KEY).exists());
        Ok(SharedStore {
            url,
            store,
            root: prefix.clone(),
            prefix,
            directory: mounted,
            has_seen_name_file: Arc::new(is_named.into()),
        })
    }

    /// The part of the store that belongs to a namespace.
    pub fn for_namespace(&self, namespace: &Namespace) -> SharedStore {
        let mut prefix = self.root.clone();
        if !namespace.is_default() {
            prefix = prefix.join(NAMESPACES_DIR).join(namespace.as_str());
        }
        SharedStore {
            prefix,
            ..self.clone()
        }
    }

    /// Fails if [`NAME_KEY`] has disappeared. A mount point without its file system looks like an
    /// empty store and accepts writes, which the next mount hides. So this is called around each
    /// write, and before anything is reported as absent.
    async fn require_mounted(&self) -> Result<(), Error> {
        if self.directory.is_none() {
            return Ok(());
        }
        match self.store.head(&Key::from(NAME_KEY)).await {
            Ok(_) => self.has_seen_name_file.store(true, Ordering::Relaxed),
            Err(StoreError::NotFound { .. }) if self.has_seen_name_file.load(Ordering::Relaxed) => {
                errors::count("reading", Code::Unreachable);
                return Err(
                    Error::new(Code::Unreachable, format!("{} is not mounted", self.url))
                        .with_detail(format!("its file {NAME_KEY} has disappeared"))
                        .with_help(errors::endpoint_help(&self.url)),
                );
            }
            // Any other fault shows in the request itself.
            Err(_) => {}
        }
        Ok(())
    }

    async fn while_mounted<T>(
        &self,
        write: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.require_mounted().await?;
        let result = write.await;
        self.require_mounted().await?;
        result
    }

    /// Declares the counter of errors, for a process that serves metrics.
    pub fn register_metrics() {
        errors::register_counter();
    }

    /// True if only this process can use the store.
    pub fn is_private(&self) -> bool {
        self.url == "memory:"
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Checks that this host can write and read, and returns the name of the store. An unnamed
    /// store gets `new_name`; without one, the result is empty.
    pub async fn probe(&self, new_name: Option<&str>) -> Result<String, Error> {
        // Use a client that gives up quickly. Reopening `memory:` would create an empty store.
        let store = if self.is_private() {
            self.clone()
        } else {
            SharedStore::open_with_retry_timeout(&self.url, PROBE_RETRY_TIMEOUT)?
        };
        let probed = timeout(PROBE_TIMEOUT, store.write_and_read_probe(new_name)).await;
        let name = probed.unwrap_or_else(|_| Err(self.timeout_error(PROBE_TIMEOUT)))?;
        self.has_seen_name_file
            .fetch_or(!name.is_empty(), Ordering::Relaxed);
        Ok(name)
    }

    fn timeout_error(&self, waited: Duration) -> Error {
        errors::count("reading", Code::Unreachable);
        Error::new(Code::Unreachable, format!("{} is unreachable", self.url))
            .with_detail(format!("no response within {} seconds", waited.as_secs()))
            .with_help(errors::endpoint_help(&self.url))
    }

    async fn write_and_read_probe(&self, new_name: Option<&str>) -> Result<String, Error> {
        let probe = self.prefix.clone().join(PROBE_KEY);
        let written = self.store.put(&probe, "probe".into()).await;
        written.map_err(|error| self.error("writing", &error))?;
        let read = async |key: &Key| self.store.get(key).await?.bytes().await;
        let mut attempt = 1;
        while let Err(error) = read(&probe).await {
            // Some stores are eventually consistent.
            if attempt == ATTEMPTS_MAX || !matches!(error, StoreError::NotFound { .. }) {
                return Err(self.error("reading", &error));
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }

        let key = self.root.clone().join(NAME_KEY);
        match (read(&key).await, new_name) {
            (Ok(name), _) => Ok(String::from_utf8_lossy(&name).into_owned()),
            (Err(StoreError::NotFound { .. }), Some(name)) => {
                let written = self.store.put(&key, name.to_owned().into()).await;
                written.map_err(|error| self.error("writing", &error))?;
                Ok(name.to_owned())
            }
            (Err(StoreError::NotFound { .. }), None) => Ok(String::new()),
            (Err(error), _) => Err(self.error("reading", &error)),
        }
    }

    /// The blobs that need an upload: missing, or older than [`REUPLOAD_AFTER`].
    pub async fn missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        let stat = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.size_of(blob, REUPLOAD_AFTER).await?)) }
        };
        for_each_concurrent(MAX_CONCURRENCY, blobs, stat, |(blob, size)| {
            if size.is_none() {
                missing.push(blob);
            }
            Ok(())
        })
        .await?;
        Ok(missing)
    }

    /// Downloads blobs into a local store and verifies them. After an error, the blobs that have
    /// arrived are kept.
    pub async fn fetch(&self, into: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        let mut writer = into.writer()?;
        let mut fetched = self.fetch_into(&mut writer, blobs).await;
        // Without its mount, a store seems to have lost every blob. Report the real cause.
        if fetched.is_err()
            && let Err(not_mounted) = self.require_mounted().await
        {
            fetched = Err(not_mounted);
        }
        let committed = writer.commit();
        fetched?;
        committed
    }

    async fn fetch_into(&self, writer: &mut BlobWriter<'_>, blobs: &[Digest]) -> Result<(), Error> {
        // Sizes are unknown until the store responds. The first pass downloads the small blobs, and
        // sets the large ones aside for a second pass with less concurrency.
        let mut large = BTreeMap::new();
        let fetch = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.fetch_small(blob).await?)) }
        };
        for_each_concurrent(MAX_CONCURRENCY, blobs, fetch, |(blob, bytes)| match bytes {
            Some(bytes) => writer.put_bytes(blob, bytes),
            None => {
                large.insert(blob, writer.staged_path(blob));
                Ok(())
            }
        })
        .await?;
        let fetch = |blob: Digest| {
            let shared = self.clone();
            let path = large[&blob].clone();
            async move {
                shared.fetch_large(blob, path).await?;
                Ok(blob)
            }
        };

        let blobs: Vec<Digest> = large.keys().copied().collect();
        for_each_concurrent(CONCURRENT_LARGE_BLOBS, &blobs, fetch, |blob| {
            writer.add_staged(blob);
            Ok(())
        })
        .await
    }

    /// Downloads a part of a blob, which cannot be verified.
    pub async fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let length = range.end - range.start;
        let part = self
            .store
            .get_range(&self.key(blob), range)
            .await
            .map_err(|error| self.read_error(blob, &error))?;
        if part.len() as u64 == length {
            Ok(part.into())
        } else {
            Err(self.damaged(blob))
        }
    }

    /// Missing blobs are ignored.
    pub async fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        let remove = |blob: Digest| {
            let shared = self.clone();
            async move { shared.delete(&shared.key(blob)).await }
        };
        for_each_concurrent(MAX_CONCURRENCY, blobs, remove, |()| Ok(())).await
    }

    /// Deletes all files of a namespace other than `default`.
    pub async fn remove_namespace(&self, namespace: &Namespace) -> Result<(), Error> {
        let prefix = self
            .root
            .clone()
            .join(NAMESPACES_DIR)
            .join(namespace.as_str());
        let mut objects = self.store.list(Some(&prefix));
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", &error))?;
            self.delete(&object.location).await?;
        }
        self.require_mounted().await
    }

    fn key(&self, blob: Digest) -> Key {
        let name = blob.to_string();
        self.prefix
            .clone()
            .join("blobs")
            .join(&name[..2])
            .join(&*name)
    }

    /// The blobs that were last uploaded before `time`.
    pub async fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let mut objects = self.store.list(Some(&self.prefix.clone().join("blobs")));
        let mut blobs = Vec::new();
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", &error))?;
            let blob = object.location.filename().and_then(Digest::from_hex);
            if let Some(blob) = blob
                && SystemTime::from(object.last_modified) < time
            {
                blobs.push(blob);
            }
        }
        Ok(blobs)
    }

    /// Returns None if the blob is missing or older than `age_max`.
    async fn size_of(&self, blob: Digest, age_max: Duration) -> Result<Option<u64>, Error> {
        let key = self.key(blob);
        let mut attempt = 1;
        loop {
            let error = match self.store.head(&key).await {
                Ok(metadata) => {
                    let age = SystemTime::from(metadata.last_modified).elapsed();
                    let is_old = age.is_ok_and(|age| age > age_max);
                    return Ok((!is_old).then_some(metadata.size));
                }
                Err(StoreError::NotFound { .. }) => return Ok(None),
                Err(error) => self.error("reading", &error),
            };

            if error.code == Code::Forbidden {
                // A HEAD response has no body, so another request has to find the reason.
                let explained = self
                    .check()
                    .await
                    .err()
                    .filter(|cause| cause.code == error.code);
                return Err(explained.unwrap_or(error));
            }

            if error.code != Code::Unreachable || attempt == ATTEMPTS_MAX {
                return Err(error);
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Uploads a file. An error means that the local file cannot be read.
    async fn write(&self, key: &Key, path: &Path) -> Result<UploadOutcome, Error> {
        let read_error = |error| Error::storage("read", path, &error);
        if fs::metadata(path).map_err(read_error)?.len() > PART_BYTES {
            return self.write_parts(key, path).await;
        }
        let bytes = fs::read(path).map_err(read_error)?;
        Ok(self.store.put(key, bytes.into()).await.into())
    }

    /// Every request that fails passes through here, and is counted.
    fn error(&self, operation: &str, error: &StoreError) -> Error {
        let error = errors::error(&self.url, operation, error);
        errors::count(operation, error.code);
        error
    }

    /// Uploads the missing blobs. When this returns, all of them can be fetched (decision 0039).
    pub async fn upload(&self, from: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        // `upload_and_verify` takes three requests: HEAD, PUT, HEAD. If a full round of concurrent
        // uploads needed only their PUT, the next blob probably does too. It is then tried with
        // `upload_with_checksum`, which sends nothing else.
        let consecutive_new = AtomicUsize::new(0);
        let has_md5_tags = Provider::of(&self.url).is_some_and(Provider::has_md5_tags);
        let large_uploads = Arc::new(Semaphore::new(CONCURRENT_LARGE_BLOBS));
        let send = |blob: Digest| {
            let shared = self.clone();
            let path = from.path(blob);
            let is_likely_new =
                has_md5_tags && consecutive_new.load(Ordering::Relaxed) >= MAX_CONCURRENCY;
            let large_uploads = large_uploads.clone();
            async move {
                let is_large = fs::metadata(&path).is_ok_and(|file| file.len() > PART_BYTES);
                let _permit = if is_large {
                    large_uploads.acquire().await.ok()
                } else {
                    None
                };
                if is_likely_new && shared.upload_with_checksum(blob, &path).await {
                    return Ok(Uploaded::AtFirstTry);
                }
                shared.upload_and_verify(blob, &path).await
            }
        };

        let count = |uploaded: Uploaded| {
            let streak = match uploaded {
                Uploaded::AtFirstTry => consecutive_new.load(Ordering::Relaxed) + 1,
                Uploaded::Earlier | Uploaded::AfterRetry => 0,
            };
            consecutive_new.store(streak, Ordering::Relaxed);
            Ok(())
        };
        for_each_concurrent(MAX_CONCURRENCY, blobs, send, count).await
    }

    /// Uploads a small blob with one request, and returns whether the ETag confirms its checksum.
    /// Errors are left to the fallback, [`Self::upload_and_verify`].
    async fn upload_with_checksum(&self, blob: Digest, path: &Path) -> bool {
        if !fs::metadata(path).is_ok_and(|file| file.len() <= SMALL_BYTES_MAX) {
            return false;
        }
        let Ok(bytes) = fs::read(path) else {
            return false;
        };

        let checksum = u128::from_be_bytes(Md5::digest(&bytes).into());
        let stored = self.store.put(&self.key(blob), bytes.into()).await;
        let tag = stored
            .ok()
            .and_then(|stored| stored.e_tag)
            .unwrap_or_default();
        u128::from_str_radix(tag.trim_matches('"'), 16) == Ok(checksum)
    }

    /// Uploads a blob unless it exists, then checks its size.
    async fn upload_and_verify(&self, blob: Digest, path: &Path) -> Result<Uploaded, Error> {
        let read_error = |error| Error::storage("read", path, &error);
        let size = fs::metadata(path).map_err(read_error)?.len();
        let key = self.key(blob);
        let mut last_error = None;
        for attempt in 1..=ATTEMPTS_MAX {
            // Check before every attempt, since the previous write may have become visible by now.
            // Compare the size, since some stores expose partly written objects.
            if self.size_of(blob, REUPLOAD_AFTER).await? == Some(size) {
                return Ok(Uploaded::Earlier);
            }
            let written = self
                .while_mounted(self.write_blob(&key, path, size))
                .await?;
            match written {
                UploadOutcome::Stored => {
                    if self.size_of(blob, Duration::MAX).await? == Some(size) {
                        return Ok(if attempt == 1 {
                            Uploaded::AtFirstTry
                        } else {
                            Uploaded::AfterRetry
                        });
                    }
                }
                UploadOutcome::Failed(cause) => {
                    let error = self.error("writing", &cause);
                    if error.code != Code::Unreachable {
                        return Err(error);
                    }
                    last_error = Some(error);
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }

        Err(last_error.unwrap_or_else(|| {
            let message = format!("cannot read back an uploaded blob from {}", self.url);
            Error::new(Code::Unreachable, message).with_detail(format!("blob {blob} is missing"))
        }))
    }

    /// Downloads and verifies a blob; None if it needs a download in parts.
    async fn fetch_small(&self, blob: Digest) -> Result<Option<Vec<u8>>, Error> {
        let mut failures = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            if !failures.is_empty() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let object = match self.store.get(&self.key(blob)).await {
                Ok(object) if object.meta.size > PART_BYTES => return Ok(None),
                Ok(object) => object.bytes().await,
                Err(error) => Err(error),
            };

            match object {
                Ok(bytes) => {
                    let hash = Digest::of(&bytes);
                    if hash == blob {
                        return Ok(Some(bytes.into()));
                    }
                    failures.push(self.wrong_hash(blob, hash));
                }
                // Even "not found" is retried, because a new blob may not be visible everywhere
                // yet.
                Err(error) => failures.push(self.read_error(blob, &error)),
            }
        }
        Err(self.give_up_fetching(blob, failures).await)
    }

    /// Returns the error to report after all attempts to download a blob have failed.
    ///
    /// The error for a wrong hash contains that hash. So if all attempts have the same such error,
    /// the stored object is corrupt, and not just a transfer. The object is then deleted, because
    /// an upload would skip a blob that exists with the right size.
    async fn give_up_fetching(&self, blob: Digest, failures: Vec<Error>) -> Error {
        let Some(last) = failures.last() else {
            return self.damaged(blob);
        };
        let identical = failures.iter().filter(|failure| *failure == last).count();
        if last.code != Code::Damaged || identical < ATTEMPTS_MAX as usize {
            return last.clone();
        }

        let key = self.key(blob);
        let outcome = match self.delete(&key).await {
            Ok(()) => "the corrupt object was deleted".to_owned(),
            Err(_) => format!(
                "this host cannot delete the corrupt object {key}; delete it manually first"
            ),
        };

        self.damaged(blob)
            .with_detail(outcome)
            .with_help(HELP_RESUBMIT)
            .with_help(HELP_RETRY_STEP)
    }

    fn read_error(&self, blob: Digest, error: &StoreError) -> Error {
        match error {
            StoreError::NotFound { .. } if !errors::is_missing_bucket(error) => {
                errors::count("reading", Code::NotFound);
                Error::new(
                    Code::NotFound,
                    format!("blob {blob} not found in {}", self.url),
                )
                .with_help(HELP_RESUBMIT)
                .with_help(HELP_RETRY_STEP)
            }
            _ => self.error("reading", error),
        }
    }

    fn damaged(&self, blob: Digest) -> Error {
        errors::count("reading", Code::Damaged);
        Error::new(
            Code::Damaged,
            format!("blob {blob} is corrupt in {}", self.url),
        )
    }

    /// The size of each of these blobs that exists, whatever its age.
    pub async fn sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        let mut sizes = Vec::new();
        let stat = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.size_of(blob, Duration::MAX).await?)) }
        };
        for_each_concurrent(MAX_CONCURRENCY, blobs, stat, |(blob, size)| {
            if let Some(size) = size {
                sizes.push((blob, size));
            }
            Ok(())
        })
        .await?;
        Ok(sizes)
    }

    /// Uploads files under the given names, in order.
    pub async fn put_files(&self, files: &[(String, PathBuf)]) -> Result<(), Error> {
        for (name, path) in files {
            let written = self
                .while_mounted(self.write(&self.file_key(name), path))
                .await?;
            if let UploadOutcome::Failed(error) = written {
                return Err(self.error("writing", &error));
            }
        }
        Ok(())
    }

    /// Creates an empty object.
    pub async fn put_marker(&self, name: &str) -> Result<(), Error> {
        self.put_bytes(name, Vec::new()).await
    }

    pub async fn put_bytes(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let put = async { Ok(self.store.put(&self.file_key(name), bytes.into()).await) };
        let stored = self.while_mounted(put).await?;
        stored
            .map(|_| ())
            .map_err(|error| self.error("writing", &error))
    }

    /// Lists the files in a directory that sort after `name`, in order. An empty `name` lists all.
    pub async fn list_after(&self, directory: &str, name: &str) -> Result<Vec<String>, Error> {
        let files = self.list_with_sizes(directory, name).await?;
        Ok(files.into_iter().map(|(name, _)| name).collect())
    }

    /// Like [`list_after`](Self::list_after), with the size of each file.
    pub async fn list_with_sizes(
        &self,
        directory: &str,
        name: &str,
    ) -> Result<Vec<(String, u64)>, Error> {
        let directory = self.file_key(directory);
        let offset = (!name.is_empty()).then(|| directory.clone().join(name));
        let mut listing = match &offset {
            None => self.store.list(Some(&directory)),
            Some(offset) => self.store.list_with_offset(Some(&directory), offset),
        };
        let mut names = Vec::new();
        while let Some(file) = listing.next().await {
            let file = file.map_err(|error| self.error("reading", &error))?;
            // Servers that imitate Azure ignore the offset.
            if offset
                .as_ref()
                .is_some_and(|offset| file.location <= *offset)
            {
                continue;
            }
            let parts: Vec<_> = file
                .location
                .prefix_match(&directory)
                .into_iter()
                .flatten()
                .map(|part| part.as_ref().to_owned())
                .collect();
            names.push((parts.join("/"), file.size));
        }
        names.sort();
        self.require_mounted().await?;
        Ok(names)
    }

    pub async fn get_file(&self, name: &str, path: &Path) -> Result<(), Error> {
        let bytes = self.get_bytes(name).await?;
        fs::write(path, bytes).map_err(|error| Error::storage("write", path, &error))
    }

    pub async fn get_bytes(&self, name: &str) -> Result<Vec<u8>, Error> {
        let read = async { self.store.get(&self.file_key(name)).await?.bytes().await };
        read.await
            .map(Vec::from)
            .map_err(|error| self.error("reading", &error))
    }

    pub async fn get_bytes_if_exists(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        match async { self.store.get(&self.file_key(name)).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(StoreError::NotFound { .. }) => {
                self.require_mounted().await?;
                Ok(None)
            }
            Err(error) => Err(self.error("reading", &error)),
        }
    }

    pub async fn get_range_if_exists(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let length = range.end - range.start;
        // An empty range is not a valid request.
        if length == 0 {
            return Ok(Some(Vec::new()));
        }
        match self.store.get_range(&self.file_key(name), range).await {
            Ok(bytes) if bytes.len() as u64 == length => Ok(Some(bytes.into())),
            Ok(_) => Err(Error::new(
                Code::Unreachable,
                format!("{} returned only a part of {name}", self.url),
            )),
            Err(error @ StoreError::NotFound { .. }) if !errors::is_missing_bucket(&error) => {
                self.require_mounted().await?;
                Ok(None)
            }
            Err(error) => Err(self.error("reading", &error)),
        }
    }

    /// Reads the files of a directory whose names are digests, several at a time.
    pub async fn read_by_digest(
        &self,
        directory: &str,
        mut visit: impl FnMut(Digest, Vec<u8>),
    ) -> Result<(), Error> {
        let names = self.list_after(directory, "").await?;
        let keys = Vec::from_iter(names.iter().filter_map(|name| Digest::from_hex(name)));
        let read = |key: Digest| {
            let shared = self.clone();
            let name = format!("{directory}/{key}");
            async move { Ok((key, shared.get_bytes_if_exists(&name).await?)) }
        };

        for_each_concurrent(MAX_CONCURRENCY, &keys, read, |(key, bytes)| {
            if let Some(bytes) = bytes {
                visit(key, bytes);
            }
            Ok(())
        })
        .await
    }

    /// A missing file is ignored.
    pub async fn remove_file(&self, name: &str) -> Result<(), Error> {
        self.delete(&self.file_key(name)).await
    }

    /// Like [`remove_file`](Self::remove_file), but leaves no empty directory in a mounted store.
    pub async fn remove_marker(&self, name: &str) -> Result<(), Error> {
        let key = self.file_key(name);
        self.delete(&key).await?;
        if let Some(root) = &self.directory
            && let Some(directory) = root.join(key.as_ref()).parent()
        {
            // This fails while the directory has other markers.
            let _ = fs::remove_dir(directory);
        }
        Ok(())
    }

    /// A missing object is ignored.
    async fn delete(&self, key: &Key) -> Result<(), Error> {
        match self.store.delete(key).await {
            Ok(()) => Ok(()),
            Err(StoreError::NotFound { .. }) => self.require_mounted().await,
            Err(error) => Err(self.error("removing", &error)),
        }
    }

    fn file_key(&self, name: &str) -> Key {
        name.split('/')
            .fold(self.prefix.clone(), |key, part| key.join(part))
    }

    /// Runs `work`, and fails early if the store stops responding to health checks.
    pub async fn with_health_checks<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout(HEALTH_CHECK_INTERVAL, &mut work).await {
                return result;
            }
            // Keep driving the work during the check.
            tokio::select! {
                result = &mut work => return result,
                healthy = self.health_check() => healthy?,
            }
        }
    }

    /// Checks read access with one request. The store must have a name.
    pub async fn check(&self) -> Result<(), Error> {
        let read = timeout(
            HEALTH_CHECK_TIMEOUT,
            self.while_mounted(self.for_namespace(&Namespace::DEFAULT).get_bytes(NAME_KEY)),
        )
        .await;
        read.map_err(|_| self.timeout_error(HEALTH_CHECK_TIMEOUT))?
            .map(drop)
    }

    /// Checks that the store responds. Unlike [`Self::check`], this accepts a store without a name,
    /// and uses a new client that gives up quickly.
    async fn health_check(&self) -> Result<(), Error> {
        if self.is_private() {
            return Ok(());
        }
        let probe = SharedStore::open_with_retry_timeout(&self.url, PROBE_RETRY_TIMEOUT)?;
        let key = self.root.clone().join(NAME_KEY);
        match timeout(HEALTH_CHECK_TIMEOUT, probe.store.head(&key)).await {
            // "Not found" is a response too, so the store is up.
            Ok(Ok(_) | Err(StoreError::NotFound { .. })) => Ok(()),
            Ok(Err(error)) => Err(self.error("reading", &error)),
            Err(_) => Err(self.timeout_error(HEALTH_CHECK_TIMEOUT)),
        }
    }
}

fn joined<T>(result: Result<T, JoinError>) -> Result<T, Error> {
    result.map_err(|error| Error::new(Code::Internal, format!("a transfer failed: {error}")))
}

/// Runs `work` for several blobs concurrently, and passes on the results in completion order.
async fn for_each_concurrent<T, F>(
    limit: usize,
    blobs: &[Digest],
    work: impl Fn(Digest) -> F,
    mut on_result: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for blob in blobs {
        if tasks.len() == limit
            && let Some(result) = tasks.join_next().await
        {
            on_result(joined(result)??)?;
        }
        tasks.spawn(work(*blob));
    }

    while let Some(result) = tasks.join_next().await {
        on_result(joined(result)??)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use tempfile::TempDir;

    use super::*;

    fn block_on<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(work)
    }

    #[test]
    fn blobs_of_any_size_round_trip() {
        let dir = TempDir::new().unwrap();
        let directory = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            path
        };

        let shared =
            SharedStore::open(&format!("file://{}", directory("shared").display())).unwrap();
        let source = BlobStore::open(&directory("one")).unwrap();
        let destination = BlobStore::open(&directory("two"));
        let destination = destination.unwrap();
        let contents = [
            Vec::new(),
            b"text".to_vec(),
            vec![7; PART_BYTES as usize + 5],
        ];
        let mut writer = source.writer().unwrap();
        let blobs = contents.clone().map(|bytes| {
            let blob = Digest::of(&bytes);
            writer.append(blob, &bytes, true).unwrap();
            blob
        });
        writer.commit().unwrap();
        block_on(async {
            assert_eq!(shared.probe(None).await, Ok(String::new()));
            assert_eq!(shared.probe(Some("one")).await, Ok("one".to_owned()));
            assert_eq!(shared.probe(Some("two")).await, Ok("one".to_owned()));
            assert_eq!(shared.missing(&blobs).await.unwrap().len(), 3);

            shared.upload(&source, &blobs).await.unwrap();
            assert_eq!(shared.missing(&blobs).await.unwrap(), []);
            // A blob that looks expired, perhaps because of a wrong clock, can still be fetched.
            let large = directory("shared").join(shared.key(blobs[2]).as_ref());
            File::open(large)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
                .unwrap();
            shared.fetch(&destination, &blobs).await.unwrap();
            shared.upload(&source, &blobs).await.unwrap();
            for (blob, bytes) in blobs.iter().zip(&contents) {
                assert_eq!(&fs::read(destination.path(*blob)).unwrap(), bytes);
            }
            shared.remove(&blobs[..1]).await.unwrap();
            assert_eq!(shared.missing(&blobs).await.unwrap(), blobs[..1]);
        });
    }

    #[test]
    fn a_corrupt_large_blob_is_refused_and_the_others_are_kept() {
        let dir = TempDir::new().unwrap();
        for url in [
            "memory:".to_owned(),
            format!("file://{}", dir.path().display()),
        ] {
            let shared = SharedStore::open(&url).unwrap();
            let local = TempDir::new().unwrap();
            let local = BlobStore::open(local.path()).unwrap();
            let mut bytes: Vec<u8> = (0..6).flat_map(|part| vec![part; 7 << 20]).collect();
            let large = Digest::of(&bytes);
            let small = Digest::of(b"small");
            block_on(async {
                shared
                    .store
                    .put(&shared.key(large), bytes.clone().into())
                    .await
                    .unwrap();
                shared.fetch(&local, &[large]).await.unwrap();
                assert!(fs::read(local.path(large)).unwrap() == bytes);

                local.remove(&[large]).unwrap();
                bytes.truncate(PART_BYTES as usize + 1);
                shared
                    .store
                    .put(&shared.key(large), bytes.into())
                    .await
                    .unwrap();
                shared
                    .store
                    .put(&shared.key(small), "small".into())
                    .await
                    .unwrap();
                let error = shared.fetch(&local, &[large, small]).await.unwrap_err();
                assert_eq!(error.code, Code::Damaged);
                assert_eq!(local.list().unwrap(), [small]);
                assert_eq!(
                    shared.missing(&[large]).await.unwrap(),
                    [large],
                    "it was deleted"
                );
            });
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (url, message) in [
            ("ftp://x", "unsupported store URL ftp://x"),
            ("s3://", "unsupported store URL s3://"),
            ("az://a@b/c", "unsupported store URL az://a@b/c"),
            ("file://relative", "unsupported store URL file://relative"),
            (
                "file:///nowhere/at/all",
                "directory /nowhere/at/all not found on this host",
            ),
        ] {
            assert_eq!(
                SharedStore::open(url)
                    .map_err(|error| error.message)
                    .err()
                    .as_deref(),
                Some(message)
            );
        }
    }
}
