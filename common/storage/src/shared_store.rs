//! The object store that the hosts of a cluster share: a mounted directory, a bucket, or
//! memory. It holds blobs by their hash, and files by name.
//!
//! Hosts read and write a local [`BlobStore`](crate::BlobStore), and copy blobs with `upload` and
//! `fetch`. A request that fails is repeated for a few seconds. It then gives
//! [`Code::StoreUnavailable`], whatever the cause, and the caller decides whether to wait. The
//! exception is [`SharedStore::open_patiently`].

mod blobs;
mod chunk_lists;
pub mod epochs;
pub(crate) mod presign;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::{NAMESPACES_DIR, Namespace};
use futures_util::TryFutureExt as _;
use object_store::aws::Checksum;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path as Key;
use object_store::signer::Signer;
use object_store::{Error as StoreError, GetOptions, ObjectStore, ObjectStoreExt};
use tokio::time::timeout;
use tokio_stream::StreamExt;

use crate::bucket::{Bucket, RETRY_TIMEOUT};
use crate::store_errors as errors;
use crate::transfer::{LinkHealth, for_each_concurrent, retry, retry_for};

const MAX_CONCURRENCY: usize = 32;
/// How long the client repeats a request for a named file.
const BRIEF_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than [`PROBE_TIMEOUT`], so that a probe reports the real error instead of a timeout.
const PROBE_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// For a probe that is not visible right after its upload.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The file with the name of the store, so that a host can detect that its URL points to a
/// different store.
const NAME_KEY: &str = "dagmar-store";
const PROBE_KEY: &str = "dagmar-probe";

/// With [`HEALTH_CHECK_TIMEOUT`], this reports an outage to the user within 7 seconds.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Set for a bucket.
    signer: Option<Arc<dyn Signer>>,
    health: LinkHealth,
    /// See [`Self::open_patiently`].
    is_patient: bool,
}

impl SharedStore {
    /// Opens `file:///DIRECTORY`, the URL of a bucket, or `memory:` without sending a request.
    /// Credentials come from the environment or the identity of this host. So does the endpoint,
    /// unless the URL ends with `?endpoint=http://…`.
    pub fn open(url: &str) -> Result<SharedStore, Error> {
        SharedStore::open_with_retry_timeout(url, BRIEF_RETRY_TIMEOUT)
    }

    /// Like [`open`](Self::open), but failed requests are repeated for much longer. This is for a
    /// process that has no daemon that could try again later. Such a process should not wait for
    /// access, so a refusal is reported as [`Code::Forbidden`].
    pub fn open_patiently(url: &str) -> Result<SharedStore, Error> {
        Ok(SharedStore {
            is_patient: true,
            ..SharedStore::open_with_retry_timeout(url, RETRY_TIMEOUT)?
        })
    }

    fn open_with_retry_timeout(url: &str, retry_timeout: Duration) -> Result<SharedStore, Error> {
        let open_error = |error: StoreError| {
            Error::new(Code::Usage, format!("cannot use {url} as a store"))
                .with_detail(errors::cause(&error))
        };
        let mut mounted = None;
        let mut signer = None;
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
                let opened = bucket.connect(endpoint, retry_timeout, Some(Checksum::SHA256));
                let client = opened.map_err(|error| open_error(error).with_help(help))?;
                signer = Some(client.signer);
                (client.store, prefix)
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
            signer,
            health: LinkHealth::default(),
            is_patient: false,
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
                errors::count("reading", Code::StoreUnavailable);
                return Err(Error::new(
                    Code::StoreUnavailable,
                    format!("{} is not mounted", self.url),
                )
                .with_detail(format!("its file {NAME_KEY} has disappeared"))
                .with_help(errors::endpoint_help(&self.url)));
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
        errors::count("reading", Code::StoreUnavailable);
        Error::new(
            Code::StoreUnavailable,
            format!("{} is unreachable", self.url),
        )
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

    /// Every request that fails passes through here, and is counted.
    fn error(&self, operation: &str, error: &StoreError) -> Error {
        if let Some(refused) = epochs::reason_for_refusal(error) {
            return refused;
        }
        let mut described = errors::error(&self.url, operation, error);
        errors::count(operation, described.code);
        // Only a missing object says something about the data. An operator can fix all else.
        let is_missing_object = described.code == Code::NotFound
            && operation == "reading"
            && !errors::is_missing_bucket(error);
        let is_final_refusal = self.is_patient && described.code == Code::Forbidden;
        if !is_missing_object && !is_final_refusal {
            described.code = Code::StoreUnavailable;
        }
        described
    }

    /// Uploads files under the given names, in order. Each takes one request, so a failure leaves
    /// nothing behind.
    pub async fn put_files(&self, files: &[(String, PathBuf)]) -> Result<(), Error> {
        for (name, path) in files {
            let bytes = fs::read(path).map_err(|error| Error::storage("read", path, &error))?;
            self.put_bytes(name, bytes).await?;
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
        retry_read(|| self.list_once(directory, name)).await
    }

    async fn list_once(&self, directory: &str, name: &str) -> Result<Vec<(String, u64)>, Error> {
        let directory = self.file_key(directory);
        let offset = (!name.is_empty()).then(|| directory.clone().join(name));
        let mut listing = match &offset {
            None => self.store.list(Some(&directory)),
            Some(offset) => self.store.list_with_offset(Some(&directory), offset),
        };
        let mut names = Vec::new();
        while let Some(file) = listing.next().await {
            let file = file.map_err(|error| self.error("listing", &error))?;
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
        let key = self.file_key(name);
        let read = || async {
            let object = self.store.get(&key).await;
            let object = object.map_err(|error| self.error("reading", &error))?;
            self.body_of(object).await
        };
        retry_read(read).await.map(Vec::from)
    }

    pub async fn get_bytes_if_exists(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let key = self.file_key(name);
        let read = || async {
            match self.request_object(&key, GetOptions::new()).await? {
                Some(object) => Ok(Some(self.body_of(object).await?.into())),
                None => Ok(None),
            }
        };
        retry(read).await
    }

    pub async fn get_range_if_exists(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, Error> {
        retry_read(|| self.get_range_once(name, range.clone())).await
    }

    async fn get_range_once(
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
                Code::StoreUnavailable,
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
            // One lost request is not an outage.
            let check = self.health_check().or_else(|_| self.health_check());
            // Keep driving the work during the check.
            tokio::select! {
                result = &mut work => return result,
                healthy = check => healthy?,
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

/// Gives a read a few attempts. The client repeats a refused request by itself, but neither one
/// that has stalled, nor a listing whose response was cut off.
async fn retry_read<T, F>(read: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    retry_for(Duration::ZERO, read).await
}

#[cfg(test)]
mod tests {
    use super::*;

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
