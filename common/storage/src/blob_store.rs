//! The local blob store: one file for each blob, named by the SHA-256 of its content.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::files;

/// Directories with this prefix hold the uncommitted blobs of a [`BlobWriter`].
const STAGING_PREFIX: &str = "new-";
const READ_BYTES: usize = 64 << 10;
/// Blobs that no run references are garbage-collected at this age.
pub const BLOB_RETENTION: Duration = Duration::from_secs(8 * 24 * 3600);

/// How often a cache is scanned while it receives as many bytes as its limit.
const SCANS_PER_FILL: u64 = 16;
/// Blobs used more recently than this are not evicted, even if the cache is over its limit.
const MIN_CACHE_AGE: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct CacheLimit {
    bytes_max: u64,
    /// Bytes added since the last scan.
    added_bytes: AtomicU64,
}

/// A directory of immutable blobs, which appear atomically. Several processes can share it.
#[derive(Debug)]
pub struct BlobStore {
    root: PathBuf,
    cache: Option<CacheLimit>,
}

impl BlobStore {
    /// Opens the directory, and removes the uncommitted blobs of dead processes.
    pub fn open(root: &Path) -> Result<BlobStore, Error> {
        let to_error = |error| Error::storage("open", root, &error);
        fs::create_dir_all(root).map_err(to_error)?;
        for entry in fs::read_dir(root).map_err(to_error)? {
            let entry = entry.map_err(to_error)?;
            if entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
                return Err(Error::symlink_in_state(&entry.path()));
            }
            let is_staging = entry.file_name().to_string_lossy().starts_with(STAGING_PREFIX);
            // A live writer holds a lock on its directory.
            if is_staging && lock(&entry.path()).is_ok_and(|lock| lock.is_some()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        Ok(BlobStore { root: root.to_owned(), cache: None })
    }

    /// Opens a cache, which evicts the least recently used blobs beyond `bytes_max`.
    pub fn open_cache(root: &Path, bytes_max: u64) -> Result<BlobStore, Error> {
        let cache = Some(CacheLimit { bytes_max, added_bytes: AtomicU64::new(0) });
        Ok(BlobStore { cache, ..BlobStore::open(root)? })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn path(&self, blob: Digest) -> PathBuf {
        self.root.join(blob.to_string())
    }

    /// The path of a blob, after a check of its whole content.
    pub fn locate(&self, blob: Digest) -> Result<PathBuf, Error> {
        self.read(blob).map(|_| self.path(blob))
    }

    /// Does not detect corruption; [`read`](Self::read) does.
    pub fn contains(&self, blob: Digest) -> bool {
        self.path(blob).exists()
    }

    /// The size of each of these blobs that exists.
    pub fn sizes(&self, blobs: &[Digest]) -> Vec<(Digest, u64)> {
        let size = |blob: &Digest| Some((*blob, fs::metadata(self.path(*blob)).ok()?.len()));
        blobs.iter().filter_map(size).collect()
    }

    /// Restarts the retention period of a blob. Returns false if the blob does not exist.
    pub fn renew(&self, blob: Digest) -> bool {
        let file = File::open(self.path(blob));
        file.and_then(|file| file.set_modified(SystemTime::now())).is_ok()
    }

    /// When a blob was last stored or renewed; None if it does not exist.
    pub fn last_used(&self, blob: Digest) -> Option<SystemTime> {
        fs::metadata(self.path(blob)).and_then(|metadata| metadata.modified()).ok()
    }

    /// The blobs that have not been stored or renewed since `time`.
    pub fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let to_error = |error| Error::storage("read", &self.root, &error);
        let mut blobs = Vec::new();
        for entry in fs::read_dir(&self.root).map_err(to_error)? {
            let entry = entry.map_err(to_error)?;
            let blob = entry.file_name().to_str().and_then(Digest::from_hex);
            let at = entry.metadata().and_then(|metadata| metadata.modified());
            blobs.extend(blob.filter(|_| at.is_ok_and(|at| at < time)));
        }
        Ok(blobs)
    }

    /// Missing blobs are ignored.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        blobs.iter().try_for_each(|blob| files::remove_if_exists(&self.path(*blob)))
    }

    /// Verifies a blob and opens it. A corrupt blob is removed, so that it can be stored again.
    pub fn read(&self, blob: Digest) -> Result<File, Error> {
        let to_error = |error: io::Error| self.read_error(blob, &error);
        let mut file = File::open(self.path(blob)).map_err(to_error)?;
        if hash(&file).map_err(to_error)? != blob {
            return Err(self.damaged(blob));
        }
        file.rewind().map_err(to_error)?;
        self.touch(blob);
        Ok(file)
    }

    pub fn content(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        let read = self.read(blob)?.read_to_end(&mut content);
        read.map(|_| content).map_err(|error| self.read_error(blob, &error))
    }

    pub fn text(&self, blob: Digest) -> Result<String, Error> {
        let mut text = String::new();
        let read = self.read(blob)?.read_to_string(&mut text);
        read.map(|_| text).map_err(|error| self.read_error(blob, &error))
    }

    pub fn writer(&self) -> Result<BlobWriter<'_>, Error> {
        loop {
            let directory = TempDir::with_prefix_in(STAGING_PREFIX, &self.root)
                .map_err(|error| Error::storage("write to", &self.root, &error))?;
            // A concurrent `open` may have removed the directory before it was locked.
            if let Ok(Some(lock)) = lock(directory.path())
                && directory.path().exists()
            {
                let complete = BTreeSet::new();
                return Ok(BlobWriter {
                    store: self,
                    directory,
                    open: None,
                    complete,
                    _lock: lock,
                });
            }
        }
    }

    /// Copies a blob to a file and verifies it. A corrupt blob is removed, so that it can be stored
    /// again.
    pub fn copy(&self, blob: Digest, to: &Path) -> Result<(), Error> {
        let from = self.path(blob);
        let source = File::open(&from).map_err(|error| self.read_error(blob, &error))?;
        let mut target = File::create(to).map_err(|e| Error::storage("write", to, &e))?;
        let actual = hash_into(source, &mut target);
        let actual = actual.map_err(|error| Error::storage("write", to, &error))?;
        self.touch(blob);
        if actual == blob { Ok(()) } else { Err(self.damaged(blob)) }
    }

    fn read_error(&self, blob: Digest, error: &io::Error) -> Error {
        match error.kind() {
            ErrorKind::NotFound => Error::new(Code::NotFound, format!("blob {blob} not found"))
                .with_help(HELP_RESUBMIT)
                .with_help(HELP_RETRY_STEP),
            _ => Error::storage("read", &self.path(blob), error),
        }
    }

    fn damaged(&self, blob: Digest) -> Error {
        let path = self.path(blob);
        if let Err(error) = fs::remove_file(&path) {
            return Error::storage("remove the corrupt blob", &path, &error);
        }
        Error::new(Code::Damaged, format!("blob {blob} is corrupt on disk"))
            .at(path.display().to_string())
            .with_help(HELP_RESUBMIT)
            .with_help(HELP_RETRY_STEP)
    }

    /// Marks a blob as recently used, which delays its eviction from a cache.
    pub fn touch(&self, blob: Digest) {
        if self.cache.is_some()
            && let Ok(file) = File::open(self.path(blob))
        {
            // At worst, the blob is evicted early and downloaded again.
            let _ = file.set_modified(SystemTime::now());
        }
    }

    fn record_growth(&self, bytes: u64) {
        let Some(CacheLimit { bytes_max, added_bytes }) = &self.cache else { return };
        if added_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > bytes_max / SCANS_PER_FILL {
            added_bytes.store(0, Ordering::Relaxed);
            if let Err(error) = self.shrink(|total| total.saturating_sub(*bytes_max), MIN_CACHE_AGE)
            {
                tracing::warn!("cannot evict files from {}: {error}", self.root.display());
            }
        }
    }

    /// Evicts up to `bytes` from a cache, least recently used first. Unless `is_idle`, recently
    /// used blobs stay, because a step may be about to read them.
    pub fn evict(&self, bytes: u64, is_idle: bool) -> Result<(), Error> {
        if self.cache.is_none() {
            return Ok(());
        }
        let evicted = self.shrink(|_| bytes, if is_idle { Duration::ZERO } else { MIN_CACHE_AGE });
        evicted.map_err(|error| Error::storage("evict files from", &self.root, &error))
    }

    /// `excess` maps the total size of the cache to the number of bytes to evict.
    fn shrink(&self, excess: impl Fn(u64) -> u64, min_age: Duration) -> io::Result<()> {
        let (mut blobs, mut total) = (Vec::new(), 0);
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                total += metadata.len();
                blobs.push((metadata.modified()?, metadata.len(), entry.path()));
            }
        }
        blobs.sort();
        let mut excess = excess(total);
        for (used, size, path) in blobs {
            if excess == 0 || used.elapsed().is_ok_and(|age| age < min_age) {
                break;
            }
            fs::remove_file(path)?;
            excess = excess.saturating_sub(size);
        }
        Ok(())
    }

    /// Removes cached blobs, except recently used ones, which a step may be about to read. Returns
    /// whether all were removed.
    pub fn remove_unused(&self, blobs: &[Digest]) -> Result<bool, Error> {
        let is_used = |blob: &Digest| {
            let used = self.last_used(*blob);
            used.is_some_and(|at| at.elapsed().map_or(true, |age| age < MIN_CACHE_AGE))
        };
        let (used, unused): (Vec<_>, Vec<_>) = blobs.iter().copied().partition(is_used);
        self.remove(&unused)?;
        Ok(used.is_empty())
    }
}

pub(crate) const HELP_RESUBMIT: &str = "submit the run again to upload the project files again";
pub(crate) const HELP_RETRY_STEP: &str =
    "dagmar retry RUN --step NAME    to rerun the step that produced the file";

/// Returns None if another process holds the lock.
fn lock(directory: &Path) -> io::Result<Option<File>> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Stages blobs, which become visible in the store on [`commit`](Self::commit).
pub struct BlobWriter<'a> {
    store: &'a BlobStore,
    directory: TempDir,
    open: Option<PartialBlob>,
    complete: BTreeSet<Digest>,
    _lock: File,
}

struct PartialBlob {
    blob: Digest,
    path: PathBuf,
    file: File,
    hash: Sha256,
}

impl BlobWriter<'_> {
    /// Appends a chunk to a blob. Blobs cannot be interleaved, and the last chunk verifies the
    /// hash.
    pub fn append(&mut self, blob: Digest, bytes: &[u8], is_last: bool) -> Result<(), Error> {
        let mut partial = match self.open.take() {
            Some(partial) if partial.blob == blob => partial,
            Some(partial) => return Err(truncated(partial.blob)),
            None => self.start_blob(blob)?,
        };
        let written = partial.file.write_all(bytes);
        written.map_err(|error| Error::storage("write", &partial.path, &error))?;
        partial.hash.update(bytes);
        if !is_last {
            self.open = Some(partial);
            return Ok(());
        }
        let actual = Digest(partial.hash.finalize().into());
        if actual != blob {
            let message = format!("blob {blob} does not match its hash");
            return Err(Error::new(Code::Damaged, message)
                .with_detail(format!("its content has the hash {actual}")));
        }
        self.complete.insert(blob);
        Ok(())
    }

    fn staged_path(&self, blob: Digest) -> PathBuf {
        self.directory.path().join(blob.to_string())
    }

    fn start_blob(&self, blob: Digest) -> Result<PartialBlob, Error> {
        let path = self.staged_path(blob);
        let file = File::create(&path).map_err(|e| Error::storage("create", &path, &e))?;
        Ok(PartialBlob { blob, path, file, hash: Sha256::new() })
    }

    /// Abandons an incomplete blob.
    pub fn discard(&mut self, blob: Digest) {
        self.open.take_if(|partial| partial.blob == blob);
    }

    /// Adds a copy of a file, and returns its hash and its size.
    pub fn add_file(&mut self, from: &Path) -> Result<(Digest, u64), Error> {
        let source = File::open(from).map_err(|error| Error::storage("read", from, &error))?;
        self.add_open_file(source, from)
    }

    /// Like [`add_file`](Self::add_file). `from` is used only in error messages.
    pub fn add_open_file(&mut self, source: File, from: &Path) -> Result<(Digest, u64), Error> {
        let path = self.directory.path().join("file");
        let to_error = |error| Error::storage("copy into the catalog", from, &error);
        let mut copy = File::create(&path).map_err(to_error)?;
        let blob = hash_into(source, &mut copy).map_err(to_error)?;
        let size = copy.metadata().map_err(to_error)?.len();
        fs::rename(&path, self.staged_path(blob)).map_err(to_error)?;
        self.complete.insert(blob);
        Ok((blob, size))
    }

    /// The complete blobs.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> + use<'_> {
        self.complete.iter().copied()
    }

    /// Commits so that the blobs survive a power failure.
    pub fn commit_durably(self) -> Result<(), Error> {
        self.staged_paths().iter().try_for_each(|path| files::sync(path))?;
        let store = self.store;
        self.commit()?;
        files::sync(&store.root)
    }

    /// The files of the complete blobs, for callers that sync them before the commit.
    pub fn staged_paths(&self) -> Vec<PathBuf> {
        self.complete.iter().map(|blob| self.staged_path(*blob)).collect()
    }

    /// Moves all blobs into the store.
    pub fn commit(self) -> Result<(), Error> {
        if let Some(partial) = &self.open {
            return Err(truncated(partial.blob));
        }
        let mut bytes = 0;
        for blob in &self.complete {
            let (staged, path) = (self.staged_path(*blob), self.store.path(*blob));
            bytes += fs::metadata(&staged).map_or(0, |metadata| metadata.len());
            let moved = fs::rename(staged, &path);
            moved.map_err(|error| Error::storage("write", &path, &error))?;
        }
        self.store.record_growth(bytes);
        Ok(())
    }
}

fn truncated(blob: Digest) -> Error {
    Error::new(Code::Damaged, format!("blob {blob} is truncated"))
}

pub fn hash(content: impl Read) -> io::Result<Digest> {
    hash_into(content, &mut io::sink())
}

/// Copies and hashes in one pass.
pub(crate) fn hash_into(mut content: impl Read, copy: &mut dyn Write) -> io::Result<Digest> {
    let mut hash = Sha256::new();
    let mut bytes = vec![0; READ_BYTES];
    loop {
        match content.read(&mut bytes)? {
            0 => return Ok(Digest(hash.finalize().into())),
            read => {
                hash.update(&bytes[..read]);
                copy.write_all(&bytes[..read])?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(store: &BlobStore, blob: Digest) -> Result<String, Code> {
        let mut text = String::new();
        let mut file = store.read(blob).map_err(|error| error.code)?;
        file.read_to_string(&mut text).unwrap();
        Ok(text)
    }

    #[test]
    fn chunked_blobs_appear_on_commit() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let (one, two) = (Digest::of(b"one and two"), Digest::of(b""));
        let mut writer = store.writer().unwrap();
        writer.append(one, b"one ", false).unwrap();
        writer.append(one, b"and two", true).unwrap();
        writer.append(two, b"", true).unwrap();
        assert_eq!((writer.staged_paths().len(), store.contains(one)), (2, false));
        writer.commit().unwrap();
        assert_eq!(content(&store, one), Ok("one and two".to_owned()));
        assert_eq!(content(&store, two), Ok(String::new()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn copies_are_verified_in_both_directions() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::write(&from, "text").unwrap();
        let mut writer = store.writer().unwrap();
        // Opening the store again must not remove the files of a live writer.
        BlobStore::open(store.root()).unwrap();
        let (blob, size) = writer.add_file(&from).unwrap();
        assert_eq!((blob, size), (Digest::of(b"text"), 4));
        writer.commit_durably().unwrap();
        store.copy(blob, &to).unwrap();
        assert_eq!(fs::read_to_string(&to).unwrap(), "text");
        fs::write(store.path(blob), "texT").unwrap();
        assert_eq!(store.copy(blob, &to).unwrap_err().code, Code::Damaged);
        assert_eq!(store.copy(blob, &to).unwrap_err().code, Code::NotFound);
        // Left by a dead process.
        fs::create_dir(store.root().join("new-1-0")).unwrap();
        BlobStore::open(store.root()).unwrap();
        assert_eq!(fs::read_dir(store.root()).unwrap().count(), 0);
    }

    #[test]
    fn a_cache_evicts_least_recently_used_blobs() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open_cache(dir.path(), 100).unwrap();
        let blobs = [1, 2, 3, 4].map(|number| {
            let bytes = [number; 40];
            let mut writer = store.writer().unwrap();
            writer.append(Digest::of(&bytes), &bytes, true).unwrap();
            writer.commit().unwrap();
            Digest::of(&bytes)
        });
        let presence = || blobs.map(|blob| store.contains(blob));
        assert_eq!(presence(), [true; 4], "all of them are in use");
        for (blob, hours) in blobs.iter().zip([2, 3, 1, 0]) {
            let file = File::open(store.path(*blob)).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3_600)).unwrap();
        }
        store.touch(blobs[1]);
        store.record_growth(40);
        assert_eq!(presence(), [false, true, false, true]);
    }

    #[test]
    fn a_blob_with_the_wrong_hash_is_never_stored() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let (one, two) = (Digest::of(b"one"), Digest::of(b"two"));
        let mut writer = store.writer().unwrap();
        assert_eq!(writer.append(one, b"two", true).unwrap_err().code, Code::Damaged);
        writer.commit().unwrap();
        let mut writer = store.writer().unwrap();
        writer.append(one, b"o", false).unwrap();
        assert_eq!(writer.append(two, b"two", true).unwrap_err().code, Code::Damaged);
        let mut writer = store.writer().unwrap();
        writer.append(one, b"o", false).unwrap();
        assert_eq!(writer.commit().unwrap_err().code, Code::Damaged);
        assert!(!store.contains(one) && !store.contains(two));
    }

    #[test]
    fn a_corrupt_blob_is_never_read_and_can_be_stored_again() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let blob = Digest::of(b"text");
        for _ in 0..2 {
            let mut writer = store.writer().unwrap();
            writer.append(blob, b"text", true).unwrap();
            writer.commit().unwrap();
            assert_eq!(content(&store, blob), Ok("text".to_owned()));
            fs::write(store.path(blob), "texT").unwrap();
            assert_eq!(content(&store, blob), Err(Code::Damaged));
            assert_eq!(content(&store, blob), Err(Code::NotFound));
        }
    }
}
