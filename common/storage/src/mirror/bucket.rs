//! Stores mirrors, the plain copies of a run's files, in a bucket (see the parent module).
//!
//! A bucket has no locks, so each write is conditional on the version that was seen before.
//!
//! Each object has the hash of its content as metadata, which is lost when somebody overwrites it.
//! So one HEAD request tells whether an object is still the one that a manifest lists.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Sha256};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as Key;
use object_store::{
    Attribute, Attributes, Error as StoreError, GetOptions, GetResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMode, PutOptions, PutPayload, UpdateVersion,
};
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::manifest::{MANIFEST_BYTES_MAX, unreadable_error};
use super::{FoundEntry, MirrorStore, MirrorWrite, other_writer_error};
use crate::bucket::{self, Bucket, Provider};
use crate::portable_name::NameRules;
use crate::store_errors;
use crate::tree::ContentStream;

/// Short, because a user may be waiting, and the next delivery continues where this one failed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_REQUESTS: usize = 16;
/// Other tools read a mirror, so a larger file is one object that is uploaded in parts.
const PART_BYTES: u64 = 8 << 20;
const CONCURRENT_PARTS: usize = 4;
/// The limit of S3 and GCS for one upload.
const PARTS_MAX: u64 = 10_000;
/// How long to retry the abort of a multipart upload. This exceeds `RETRY_TIMEOUT`, because the
/// outage that made the upload fail is probably not over yet.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
const ABORT_PAUSE: Duration = Duration::from_secs(1);
/// The limit of all providers.
const KEY_BYTES_MAX: usize = 1024;
/// Azure allows no hyphen in this name, and proxies drop headers with an underscore.
const HASH_METADATA: &str = "dagmarsha256";

/// A prefix in a bucket. It is displayed without its endpoint, which may have credentials.
#[derive(Clone, Debug)]
pub struct BucketLocation {
    bucket: Bucket,
    /// Empty, or with a slash at its end.
    prefix: String,
    endpoint: Option<String>,
}

impl BucketLocation {
    /// Parses `SCHEME://BUCKET/PREFIX`, which `?endpoint=URL` may follow.
    pub fn parse(url: &str) -> Option<BucketLocation> {
        let (location, endpoint) = match url.split_once("?endpoint=") {
            Some((location, endpoint)) => (location, Some(endpoint.to_owned())),
            None => (url, None),
        };
        let (bucket, prefix) = Bucket::split(location)?;
        let root = BucketLocation {
            bucket,
            prefix: String::new(),
            endpoint,
        };
        let location = root.join(prefix);
        Key::parse(&location.prefix).ok()?;
        Some(location)
    }

    pub fn join(&self, path: &str) -> BucketLocation {
        let mut joined = self.clone();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            joined.prefix.extend([name, "/"]);
        }
        joined
    }

    /// Returns the path that a file gets in the folder of a run. It equals `path`, unless that is
    /// too long for an object key or has characters that a key cannot have.
    pub fn portable_path(&self, run_id: &str, uid: &str, path: &Path) -> PathBuf {
        let names = path.iter().map(|name| match name.to_str() {
            Some(text) if self.is_misread(text) => NameRules::FILE.mark(name.as_bytes()),
            _ => NameRules::FILE.apply(name.as_bytes()),
        });
        let portable: PathBuf = names.collect();
        // The folder will be `RUN` or `RUN~UID`. Assume the longer, so that the key fits in both.
        let longest_folder = format!("{}{run_id}~{uid}/", self.prefix);
        if longest_folder.len() + portable.as_os_str().len() > KEY_BYTES_MAX {
            return NameRules::FILE.mark(path.as_os_str().as_bytes()).into();
        }
        portable
    }

    /// Whether a server may take a name for another one, or for `.` or `..`.
    fn is_misread(&self, name: &str) -> bool {
        if self.bucket.provider == Provider::Azure {
            return name.contains('\\') || name.ends_with('.');
        }
        name.split('\\')
            .any(|part| matches!(part.trim(), "." | ".."))
    }
}

impl fmt::Display for BucketLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket, self.prefix.trim_end_matches('/'))
    }
}

/// A [`MirrorStore`] in a bucket. Its methods block; call them outside an async runtime.
pub struct MirrorBucket {
    location: BucketLocation,
    store: Arc<dyn ObjectStore>,
    /// The versions of the manifests that were last read or written.
    manifests: HashMap<PathBuf, UpdateVersion>,
    /// Held during the upload of a large file, which has several parts in memory.
    large_upload: Mutex<()>,
    runtime: Runtime,
}

impl MirrorBucket {
    /// Credentials come from the environment or the identity of this host.
    pub fn open(location: &BucketLocation) -> Result<MirrorBucket, Error> {
        let bucket = &location.bucket;
        let opened = bucket.open(location.endpoint.as_deref(), RETRY_TIMEOUT);
        let store = opened.map_err(|error| {
            Error::new(Code::Usage, format!("cannot access {location}"))
                .with_detail(store_errors::cause(&error))
                .with_help(bucket.provider.credentials_help())
        })?;
        MirrorBucket::with_client(location, store)
    }

    pub(super) fn with_client(
        location: &BucketLocation,
        store: Arc<dyn ObjectStore>,
    ) -> Result<MirrorBucket, Error> {
        Ok(MirrorBucket {
            location: location.clone(),
            store,
            manifests: HashMap::new(),
            large_upload: Mutex::new(()),
            runtime: bucket::runtime()?,
        })
    }

    fn key(&self, path: &Path) -> Result<Key, Error> {
        // The other constructors of a key escape characters such as `ø` and `#`.
        Key::parse(format!("{}{}", self.location.prefix, path.display()))
            .map_err(|error| Error::from_cause(Code::Damaged, error))
    }

    fn error(&self, operation: &str, error: &StoreError) -> Error {
        let location = &self.location;
        let described = match &location.endpoint {
            Some(endpoint) => {
                let without_credentials = endpoint.rsplit('@').next().unwrap_or_default();
                format!("{location} at {without_credentials}")
            }
            None => location.to_string(),
        };
        store_errors::error(&described, operation, error)
    }

    async fn get(&self, path: &Path, options: GetOptions) -> Result<Option<GetResult>, Error> {
        match self.store.get_opts(&self.key(path)?, options).await {
            Ok(object) => Ok(Some(object)),
            Err(error @ StoreError::NotFound { .. })
                if !store_errors::is_missing_bucket(&error) =>
            {
                Ok(None)
            }
            Err(error) => Err(self.error("reading", &error)),
        }
    }

    async fn head(&self, path: &Path) -> Result<Option<GetResult>, Error> {
        self.get(path, GetOptions::new().with_head(true)).await
    }

    async fn find(&self, path: &Path) -> Result<Option<FoundEntry>, Error> {
        let Some(object) = self.head(path).await? else {
            return Ok(None);
        };
        let recorded = object.attributes.get(&hash_attribute());
        let hash = match recorded.and_then(|text| Digest::from_hex(text)) {
            Some(hash) => hash,
            // The object may still be ours, if a tool has moved the bucket without its metadata.
            None => {
                let hashed = self.hash_content(&self.key(path)?).await;
                hashed.map_err(|error| self.error("reading", &error))?
            }
        };
        Ok(Some(FoundEntry {
            hash,
            is_executable: None,
            version: Some(version_of(&object.meta)),
        }))
    }

    async fn hash_content(&self, key: &Key) -> Result<Digest, StoreError> {
        let mut chunks = self.store.get(key).await?.into_stream();
        let mut hash = Sha256::new();
        while let Some(chunk) = chunks.try_next().await? {
            hash.update(&chunk);
        }
        Ok(hash.finish())
    }

    /// Writes an object if the bucket still has the `expected` version of it, or still has none.
    async fn put(
        &self,
        path: &Path,
        payload: PutPayload,
        attributes: Attributes,
        expected: Option<UpdateVersion>,
    ) -> Result<UpdateVersion, Error> {
        let key = self.key(path)?;
        let put = |mode| {
            let options = PutOptions {
                mode,
                attributes: attributes.clone(),
                ..PutOptions::default()
            };
            self.store.put_opts(&key, payload.clone(), options)
        };

        let response = match put(expected.map_or(PutMode::Create, PutMode::Update)).await {
            // The user has set `AWS_CONDITIONAL_PUT=disabled` for a server without conditions.
            Err(StoreError::NotImplemented { .. }) => put(PutMode::Overwrite).await,
            response => response,
        };
        match response {
            Ok(stored) => Ok(stored.into()),
            Err(StoreError::AlreadyExists { .. } | StoreError::Precondition { .. }) => {
                Err(other_writer_error(path))
            }
            Err(error) => Err(self.error("writing", &error)),
        }
    }

    async fn upload(&self, write: &MirrorWrite<'_>) -> Result<(), Error> {
        let path = &write.path;
        let Some(file) = &write.file else {
            return Err(Error::new(Code::Internal, "a bucket holds only files"));
        };
        let hash = write.entry.hash().to_string();
        let attributes = Attributes::from_iter([(hash_attribute(), hash)]);
        let replaces = write.replaces.as_ref();
        let expected = replaces.and_then(|found| found.version.clone());
        let size = file.borrow().size();
        if size <= PART_BYTES {
            let content = file.borrow_mut().read_part(PART_BYTES, path)?;
            self.put(path, content.into(), attributes, expected).await?;
            return Ok(());
        }

        self.upload_in_parts(file, path, attributes, expected).await
    }

    /// Like [`Self::put`], as a multipart upload. After a failure, the upload is aborted.
    async fn upload_in_parts(
        &self,
        file: &RefCell<ContentStream>,
        path: &Path,
        attributes: Attributes,
        expected: Option<UpdateVersion>,
    ) -> Result<(), Error> {
        let size = file.borrow().size();
        let _turn = self.large_upload.lock().await;
        let write_error = |error| self.error("writing", &error);
        let key = self.key(path)?;
        let upload = self.store.put_multipart_opts(&key, attributes.into()).await;
        let mut upload = upload.map_err(write_error)?;

        let part_bytes = PART_BYTES.max(size.div_ceil(PARTS_MAX));
        let sent = async {
            self.send_parts(file, path, part_bytes, &mut *upload)
                .await?;
            // The client cannot make such an upload conditional, so check just before its end.
            if self.has_changed(path, expected.as_ref()).await? {
                return Err(other_writer_error(path));
            }
            upload.complete().await.map_err(write_error)
        };
        let Err(error) = sent.await else {
            return Ok(());
        };

        if abort(&mut *upload).await {
            return Err(error);
        }
        Err(error
            .with_detail(format!("the unfinished upload of {key} cannot be aborted"))
            .with_help("add a lifecycle rule that aborts incomplete multipart uploads"))
    }

    /// Returns only when no part is in flight, because one that arrives after an abort may be kept.
    async fn send_parts(
        &self,
        file: &RefCell<ContentStream>,
        path: &Path,
        part_bytes: u64,
        upload: &mut dyn MultipartUpload,
    ) -> Result<(), Error> {
        let mut parts = JoinSet::new();
        let mut result = Ok(());
        let mut has_more = true;
        loop {
            while has_more && result.is_ok() && parts.len() < CONCURRENT_PARTS {
                match file.borrow_mut().read_part(part_bytes, path) {
                    Ok(part) if part.is_empty() => has_more = false,
                    Ok(part) => drop(parts.spawn(upload.put_part(part.into()))),
                    Err(error) => result = Err(error),
                }
            }
            let Some(joined) = parts.join_next().await else {
                return result;
            };
            let sent = joined.unwrap_or_else(|panic| Err(panic.into()));
            result = result.and(sent.map_err(|error| self.error("writing", &error)));
        }
    }

    async fn has_changed(&self, path: &Path, seen: Option<&UpdateVersion>) -> Result<bool, Error> {
        let current = self.head(path).await?.and_then(|object| object.meta.e_tag);
        let seen = seen.and_then(|version| version.e_tag.as_deref());
        Ok(current.as_deref().map(bucket::unquoted) != seen.map(bucket::unquoted))
    }

    async fn delete(&self, path: &Path) -> Result<(), Error> {
        match self.store.delete(&self.key(path)?).await {
            Ok(()) | Err(StoreError::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("removing", &error)),
        }
    }

    /// Waits for all changes, even after a failure: one that is abandoned could take effect later.
    fn change_all(
        &self,
        changes: impl Iterator<Item = impl Future<Output = Result<(), Error>>>,
    ) -> Result<(), Error> {
        let running = stream::iter(changes).buffer_unordered(CONCURRENT_REQUESTS);
        let results: Vec<_> = self.runtime.block_on(running.collect());
        results.into_iter().collect()
    }
}

impl MirrorStore for MirrorBucket {
    fn read_manifest(&mut self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        self.manifests.remove(path);
        let Some(object) = self.runtime.block_on(self.get(path, GetOptions::new()))? else {
            return Ok(None);
        };
        if object.meta.size > MANIFEST_BYTES_MAX {
            return Err(unreadable_error(path));
        }
        let version = version_of(&object.meta);
        self.manifests.insert(path.to_owned(), version);
        match self.runtime.block_on(object.bytes()) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(self.error("reading", &error)),
        }
    }

    fn write_manifest(&mut self, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
        let expected = self.manifests.get(path).cloned();
        let put = self.put(path, bytes.into(), Attributes::new(), expected);
        let version = self.runtime.block_on(put)?;
        self.manifests.insert(path.to_owned(), version);
        Ok(())
    }

    fn has_manifest_changed(&mut self, path: &Path) -> Result<bool, Error> {
        let seen = self.manifests.get(path);
        self.runtime.block_on(self.has_changed(path, seen))
    }

    fn list(&mut self, folder: &Path) -> Result<Option<Vec<String>>, Error> {
        let folder = self.key(folder)?;
        let request = self.store.list_with_delimiter(Some(&folder));
        let listing = match self.runtime.block_on(request) {
            Ok(listing) => listing,
            Err(StoreError::InvalidPath { .. }) => return Ok(None),
            Err(error) => return Err(self.error("listing", &error)),
        };
        let objects = listing.objects.iter().map(|object| &object.location);
        let keys = objects.chain(&listing.common_prefixes);
        let names = keys.filter_map(Key::filename).map(str::to_owned);
        Ok(Some(names.collect()))
    }

    fn inspect(&mut self, paths: &[PathBuf]) -> Result<Vec<Option<FoundEntry>>, Error> {
        let requests = stream::iter(paths).map(|path| self.find(path));
        let found = requests.buffered(CONCURRENT_REQUESTS).try_collect();
        self.runtime.block_on(found)
    }

    fn write(&mut self, writes: &[MirrorWrite<'_>]) -> Result<(), Error> {
        self.change_all(writes.iter().map(|write| self.upload(write)))
    }

    fn remove(&mut self, paths: &[PathBuf]) -> Result<(), Error> {
        self.change_all(paths.iter().map(|path| self.delete(path)))
    }
}

/// Frees the parts of a failed upload, which are billed although no listing shows them. Returns
/// whether they are gone.
async fn abort(upload: &mut dyn MultipartUpload) -> bool {
    let attempts = async {
        loop {
            match upload.abort().await {
                Ok(()) | Err(StoreError::NotFound { .. }) => return true,
                Err(StoreError::PermissionDenied { .. }) => return false,
                Err(_) => sleep(ABORT_PAUSE).await,
            }
        }
    };
    timeout(ABORT_TIMEOUT, attempts).await.unwrap_or(false)
}

fn hash_attribute() -> Attribute {
    Attribute::Metadata(HASH_METADATA.into())
}

fn version_of(object: &ObjectMeta) -> UpdateVersion {
    UpdateVersion {
        e_tag: object.e_tag.clone(),
        version: object.version.clone(),
    }
}
