//! A store of blobs that hosts share: a mounted directory, a bucket, or the memory of a process.

mod fault;
mod fetching;
mod files;
mod sending;
mod sizes;
mod waiting;

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path as Key;
use object_store::{
    ClientOptions, Error as StoreError, ObjectStore, ObjectStoreExt, RetryConfig, WriteMultipart,
};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use crate::store::Store;

/// Larger blobs go in parts of this size, so that a fault costs one part.
const PART_BYTES: u64 = 8 << 20;
/// Blobs and parts on their way at the same time.
const AT_ONCE: usize = 16;
/// A store that is silent for this long in the middle of an answer is asked again.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// How long one request is repeated while the store fails.
const REPEATED_FOR: Duration = Duration::from_secs(60);
/// The time in which a store has to show that it works.
const PROBED_WITHIN: Duration = Duration::from_secs(5);
/// How long one request is repeated meanwhile, so that the reason of a failure is known in time.
const PROBE_REPEATED_FOR: Duration = Duration::from_secs(1);
/// An object cannot be touched, so a blob of this age that is needed again is stored again. See
/// [`OLD_AFTER`](crate::OLD_AFTER).
pub const STORED_AGAIN_AFTER: Duration = Duration::from_secs(6 * 24 * 3600);
/// Attempts at a blob that arrives damaged, or is not there right after it was stored.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(200);

/// The object that names the store, so that a host notices if its URL leads elsewhere.
const NAME: &str = "dagmar-store";
const PROBE: &str = "dagmar-probe";

/// A store behind a URL. Clones share its connections.
#[derive(Clone, Debug)]
pub struct SharedStore {
    url: String,
    store: Arc<dyn ObjectStore>,
    prefix: Key,
}

impl SharedStore {
    /// Opens `file:///DIRECTORY`, `s3://BUCKET/PREFIX` or `memory:`. Credentials come from the
    /// environment or the role of this host. So does the server of a bucket, unless the URL ends
    /// with `?endpoint=http://…`. Nothing is asked yet.
    pub fn open(url: &str) -> Result<SharedStore, Error> {
        SharedStore::open_for(url, REPEATED_FOR)
    }

    /// Opens a store whose requests are repeated for `patience` while they fail.
    fn open_for(url: &str, patience: Duration) -> Result<SharedStore, Error> {
        let cannot = |error: StoreError| {
            Error::new(Code::Usage, format!("cannot use {url} as a store"))
                .with_detail(fault::cause(&error))
        };
        let (store, prefix): (Arc<dyn ObjectStore>, &str) = match url.split_once(':') {
            Some(("memory", "")) => (Arc::new(InMemory::new()), ""),
            Some(("file", path)) if path.starts_with("///") => {
                let directory = Path::new(&path[2..]);
                if !directory.is_dir() {
                    let message = format!("there is no directory {} here", directory.display());
                    return Err(Error::new(Code::Storage, message)
                        .with_detail(format!("{url} is the store of this cluster"))
                        .with_help("mount it at this place on every host"));
                }
                let opened = LocalFileSystem::new_with_prefix(directory).map_err(cannot)?;
                (Arc::new(opened.with_fsync(true)), "")
            }
            Some(("s3", place)) if place.strip_prefix("//").is_some_and(|it| !it.is_empty()) => {
                let (place, endpoint) = match place[2..].split_once("?endpoint=") {
                    Some((place, endpoint)) => (place, Some(endpoint)),
                    None => (&place[2..], None),
                };
                let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
                (Arc::new(bucket_of(bucket, endpoint, patience).map_err(cannot)?), prefix)
            }
            _ => {
                let message = format!("{url} is no store that this version knows");
                return Err(Error::new(Code::Usage, message)
                    .with_help("file:///DIRECTORY, s3://BUCKET/PREFIX or memory:"));
            }
        };
        Ok(SharedStore { url: url.to_owned(), store, prefix: Key::from(prefix) })
    }

    /// True if only this process can use the store.
    pub fn is_private(&self) -> bool {
        self.url == "memory:"
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Checks that this host can write and read, and returns the name of the store; `new_name` is
    /// written if it has none yet. With `None` the name has to be there.
    pub async fn probe(&self, new_name: Option<&str>) -> Result<String, Error> {
        let tried = match self.is_private() {
            true => self.clone(),
            false => SharedStore::open_for(&self.url, PROBE_REPEATED_FOR)?,
        };
        let probed = tokio::time::timeout(PROBED_WITHIN, tried.try_out(new_name)).await;
        probed.unwrap_or_else(|_| Err(self.is_silent(PROBED_WITHIN)))
    }

    fn is_silent(&self, waited: Duration) -> Error {
        Error::new(Code::Unreachable, format!("{} does not answer", self.url))
            .with_detail(format!("nothing came within {} seconds", waited.as_secs()))
            .with_help("AWS_ENDPOINT_URL, AWS_REGION and credentials in the environment")
    }

    async fn try_out(&self, new_name: Option<&str>) -> Result<String, Error> {
        let probe = self.prefix.clone().join(PROBE);
        let written = self.store.put(&probe, "probe".into()).await;
        written.map_err(|error| self.error("writing", &error))?;
        let read = async |key: &Key| self.store.get(key).await?.bytes().await;
        let mut attempt = 1;
        while let Err(error) = read(&probe).await {
            // Some stores do not show an object at once.
            if attempt == ATTEMPTS || !matches!(error, StoreError::NotFound { .. }) {
                return Err(self.error("reading", &error));
            }
            attempt += 1;
            tokio::time::sleep(PAUSE).await;
        }
        let key = self.prefix.clone().join(NAME);
        match (read(&key).await, new_name) {
            (Ok(name), _) => Ok(String::from_utf8_lossy(&name).into_owned()),
            (Err(StoreError::NotFound { .. }), Some(name)) => {
                let named = self.store.put(&key, name.to_owned().into()).await;
                named.map_err(|error| self.error("writing", &error))?;
                Ok(name.to_owned())
            }
            (Err(StoreError::NotFound { .. }), None) => Ok(String::new()),
            (Err(error), _) => Err(self.error("reading", &error)),
        }
    }

    /// The blobs that the store does not have.
    pub async fn missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        let look = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.size_of(blob, STORED_AGAIN_AFTER).await?)) }
        };
        at_once(blobs.iter().copied(), look, |(blob, size)| {
            missing.extend(size.is_none().then_some(blob));
            Ok(())
        })
        .await?;
        Ok(missing)
    }

    /// Brings blobs into the store of this host, checked.
    pub async fn fetch(&self, into: &Store, blobs: &[Digest]) -> Result<(), Error> {
        let mut intake = into.intake()?;
        let mut large = Vec::new();
        let fetch = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.fetch_small(blob).await?)) }
        };
        at_once(blobs.iter().copied(), fetch, |(blob, bytes)| match bytes {
            Some(bytes) => intake.take(blob, &bytes, true),
            None => {
                large.push(blob);
                Ok(())
            }
        })
        .await?;
        for blob in large {
            self.fetch_large(blob, &mut intake).await?;
        }
        intake.keep()
    }

    /// Removes blobs; those that are not there are no error.
    pub async fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        let remove = |blob: Digest| {
            let shared = self.clone();
            async move {
                match shared.store.delete(&shared.key(blob)).await {
                    Ok(()) | Err(StoreError::NotFound { .. }) => Ok(()),
                    Err(error) => Err(shared.error("removing", &error)),
                }
            }
        };
        at_once(blobs.iter().copied(), remove, |()| Ok(())).await
    }

    fn key(&self, blob: Digest) -> Key {
        let name = blob.to_string();
        self.prefix.clone().join("blobs").join(&name[..2]).join(&*name)
    }

    /// The blobs that nobody has stored since this time.
    pub async fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let mut objects = self.store.list(Some(&self.prefix.clone().join("blobs")));
        let mut found = Vec::new();
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", &error))?;
            let blob = object.location.filename().and_then(Digest::from_hex);
            found.extend(blob.filter(|_| SystemTime::from(object.last_modified) < time));
        }
        Ok(found)
    }

    /// The size of a blob; None if it is not there, or older than `age_max`.
    async fn size_of(&self, blob: Digest, age_max: Duration) -> Result<Option<u64>, Error> {
        let key = self.key(blob);
        for attempt in 1.. {
            let error = match self.store.head(&key).await {
                Ok(found) => {
                    let age = SystemTime::from(found.last_modified).elapsed();
                    let is_old = age.is_ok_and(|age| age > age_max);
                    return Ok((!is_old).then_some(found.size));
                }
                Err(StoreError::NotFound { .. }) => return Ok(None),
                Err(error) => self.error("reading", &error),
            };
            if error.code == Code::Forbidden {
                // The refusal of a HEAD has no body, and so no reason.
                let told = self.check().await.err().filter(|it| it.code == error.code);
                return Err(told.unwrap_or(error));
            }
            if error.code != Code::Unreachable || attempt == ATTEMPTS {
                return Err(error);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(None)
    }

    /// Stores a file. The outer error is that of the file.
    async fn write(&self, key: &Key, path: &Path) -> Result<Result<(), StoreError>, Error> {
        let unread = |error| Error::storage("read", path, &error);
        if fs::metadata(path).map_err(unread)?.len() > PART_BYTES {
            return self.write_parts(key, path).await;
        }
        let bytes = fs::read(path).map_err(unread)?;
        Ok(self.store.put(key, bytes.into()).await.map(|_| ()))
    }

    async fn write_parts(&self, key: &Key, path: &Path) -> Result<Result<(), StoreError>, Error> {
        let unread = |error| Error::storage("read", path, &error);
        let mut file = File::open(path).map_err(unread)?;
        let upload = match self.store.put_multipart(key).await {
            Ok(upload) => upload,
            Err(error) => return Ok(Err(error)),
        };
        let mut parts = WriteMultipart::new_with_chunk_size(upload, PART_BYTES as usize);
        loop {
            let mut part = Vec::new();
            let read = file.by_ref().take(PART_BYTES).read_to_end(&mut part).map_err(unread)?;
            if read == 0 {
                return Ok(parts.finish().await.map(|_| ()));
            }
            if let Err(error) = parts.wait_for_capacity(AT_ONCE / 4).await {
                return Ok(Err(error));
            }
            parts.write(&part);
        }
    }

    fn error(&self, what: &str, error: &StoreError) -> Error {
        fault::error(&self.url, what, error)
    }
}

/// A bucket with the settings of this host's environment.
fn bucket_of(
    name: &str,
    endpoint: Option<&str>,
    patience: Duration,
) -> Result<impl ObjectStore, StoreError> {
    let builder = AmazonS3Builder::from_env().with_bucket_name(name);
    let builder = match endpoint {
        Some(endpoint) => builder.with_endpoint(endpoint),
        None => builder,
    };
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint).unwrap_or_default();
    let options = ClientOptions::new()
        .with_allow_http(endpoint.starts_with("http:"))
        .with_timeout_disabled()
        .with_read_timeout(SILENT_FOR);
    let retry = RetryConfig { retry_timeout: patience, ..RetryConfig::default() };
    builder.with_client_options(options).with_retry(retry).build()
}

/// Works on several blobs at the same time, and takes the results in any order.
async fn at_once<T, F>(
    blobs: impl Iterator<Item = Digest>,
    work: impl Fn(Digest) -> F,
    mut take: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let mut done = |ended: Result<Result<T, Error>, tokio::task::JoinError>| match ended {
        Ok(result) => result.and_then(&mut take),
        Err(error) => Err(Error::new(Code::Internal, format!("a transfer broke: {error}"))),
    };
    for blob in blobs {
        if tasks.len() == AT_ONCE
            && let Some(ended) = tasks.join_next().await
        {
            done(ended)?;
        }
        tasks.spawn(work(blob));
    }
    while let Some(ended) = tasks.join_next().await {
        done(ended)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn wait<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(work)
    }

    #[test]
    fn blobs_of_any_size_come_back_from_a_shared_directory() {
        let dir = TempDir::new().unwrap();
        let directory = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            path
        };
        let shared =
            SharedStore::open(&format!("file://{}", directory("shared").display())).unwrap();
        let (one, other) =
            (Store::open(&directory("one")).unwrap(), Store::open(&directory("two")));
        let other = other.unwrap();
        let contents = [Vec::new(), b"text".to_vec(), vec![7; PART_BYTES as usize + 5]];
        let mut intake = one.intake().unwrap();
        let blobs = contents.clone().map(|bytes| {
            let blob = Digest::of(&bytes);
            intake.take(blob, &bytes, true).unwrap();
            blob
        });
        intake.keep().unwrap();
        wait(async {
            assert_eq!(shared.probe(None).await, Ok(String::new()));
            assert_eq!(shared.probe(Some("one")).await, Ok("one".to_owned()));
            assert_eq!(shared.probe(Some("two")).await, Ok("one".to_owned()));
            assert_eq!(shared.missing(&blobs).await.unwrap().len(), 3);
            shared.send(&one, &blobs).await.unwrap();
            assert_eq!(shared.missing(&blobs).await.unwrap(), []);
            // A blob that looks old, by its age or by a wrong clock, is still there.
            let large = directory("shared").join(shared.key(blobs[2]).as_ref());
            File::open(large).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            shared.fetch(&other, &blobs).await.unwrap();
            shared.send(&one, &blobs).await.unwrap();
            for (blob, bytes) in blobs.iter().zip(&contents) {
                assert_eq!(&fs::read(other.path(*blob)).unwrap(), bytes);
            }
            shared.remove(&blobs[..1]).await.unwrap();
            assert_eq!(shared.missing(&blobs).await.unwrap(), blobs[..1]);
        });
    }

    #[test]
    fn a_store_that_cannot_be_is_refused_in_one_sentence() {
        for (url, message) in [
            ("ftp://x", "ftp://x is no store that this version knows"),
            ("s3://", "s3:// is no store that this version knows"),
            ("file://relative", "file://relative is no store that this version knows"),
            ("file:///nowhere/at/all", "there is no directory /nowhere/at/all here"),
        ] {
            assert_eq!(
                SharedStore::open(url).map_err(|it| it.message).err().as_deref(),
                Some(message)
            );
        }
    }
}
