//! The local blob store: one file for each blob, named by the SHA-256 of its content.
//!
//! A [`BlobWriter`] stages new blobs in a locked directory of its own, and renames them into the
//! store when it commits. A blob's modification time says when it was last stored or renewed, which
//! is what garbage collection and cache eviction go by.

mod eviction;
mod growing_files;

use std::collections::HashMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Sha256};
use eviction::CacheLimit;
pub use eviction::PinnedBlobs;
use growing_files::HashedPrefix;
use rustix::fs::{AtFlags, CWD, linkat};
use tempfile::TempDir;

use crate::blob_source::read_range;
use crate::files::start_writeback;
use crate::hash_memo::FileStamp;
use crate::tree::BlobSink;
use crate::{BlobSource, files};

/// Directories with this prefix hold the uncommitted blobs of a [`BlobWriter`].
const STAGING_PREFIX: &str = "new-";
const READ_BYTES: usize = 64 << 10;
/// A larger blob is written by another thread, while the caller prepares the next one.
const BACKGROUND_WRITE_BYTES: usize = 1 << 20;
/// A cache records the use of a blob at most this often.
const TOUCH_INTERVAL: Duration = Duration::from_secs(60);
/// The store remembers at most this many verified blobs. It then forgets them all and starts over.
const VERIFIED_MAX: usize = 200_000;
/// Blobs that no run references are garbage-collected at this age.
pub const BLOB_RETENTION: Duration = Duration::from_secs(8 * 24 * 3600);

/// A directory of immutable blobs, which appear atomically. Several processes can share it.
#[derive(Debug)]
pub struct BlobStore {
    root: PathBuf,
    cache: Option<CacheLimit>,
    /// The blobs that this process has written or hashed. They are not hashed again while their
    /// files are unchanged.
    verified: Mutex<HashMap<Digest, Stamp>>,
    /// How many [`PinnedBlobs`] hold each blob.
    pinned: Mutex<HashMap<Digest, usize>>,
    /// By inode. One of an earlier file with that inode is harmless, since its checksum differs.
    prefixes: Mutex<HashMap<u64, HashedPrefix>>,
}

/// The metadata that a write to a file changes.
///
/// The kernel times writes with a coarse clock, so two writes in one tick get the same time. That
/// cannot hide a change here: the store sets each blob's modification time from the precise clock,
/// so any later write replaces it with a different one.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    file: FileStamp,
    links: u64,
}

impl Stamp {
    fn of(metadata: &fs::Metadata) -> Stamp {
        Stamp {
            file: FileStamp::of(metadata),
            links: metadata.nlink(),
        }
    }

    /// Adding or removing a hard link changes `ctime` but not the content, so `ctime` is ignored if
    /// the link count differs.
    fn has_same_content(&self, other: &Stamp) -> bool {
        self.file == other.file
            || (self.links != other.links && self.file.equals_except_ctime(other.file))
    }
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
            let is_staging = entry
                .file_name()
                .to_string_lossy()
                .starts_with(STAGING_PREFIX);
            // A live writer holds the lock on its directory, so a lock that we can take means that
            // the writer is gone, or has yet to take it. So the lock is kept during the removal. A
            // failed removal is tried again by the next `open`.
            if is_staging && let Ok(Some(_lock)) = lock(&entry.path()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }

        Ok(BlobStore {
            root: root.to_owned(),
            cache: None,
            verified: Mutex::default(),
            pinned: Mutex::default(),
            prefixes: Mutex::default(),
        })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn path(&self, blob: Digest) -> PathBuf {
        self.root.join(blob.to_string())
    }

    /// The path of a blob, after a check of its whole content.
    pub fn locate(&self, blob: Digest) -> Result<PathBuf, Error> {
        self.read(blob)?;
        Ok(self.path(blob))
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
        let Ok(file) = File::open(self.path(blob)) else {
            return false;
        };
        // Setting the time changes the `Stamp`. Carry the verification over to the new one, or the
        // next read would hash the whole blob again.
        let was_verified = file
            .metadata()
            .is_ok_and(|metadata| self.is_verified(blob, &metadata));
        let is_renewed = file.set_modified(SystemTime::now()).is_ok();
        if was_verified && let Ok(metadata) = file.metadata() {
            self.mark_verified(blob, &metadata);
        }
        is_renewed
    }

    /// Whether blobs can be fetched again from another store.
    pub fn is_cache(&self) -> bool {
        self.cache.is_some()
    }

    pub fn list(&self) -> Result<Vec<Digest>, Error> {
        let entries =
            fs::read_dir(&self.root).map_err(|error| Error::storage("read", &self.root, &error))?;
        Ok(entries
            .flatten()
            .filter_map(|entry| Digest::from_hex(entry.file_name().to_str()?))
            .collect())
    }

    /// When a blob was last stored or renewed; None if it does not exist.
    pub fn last_used(&self, blob: Digest) -> Option<SystemTime> {
        fs::metadata(self.path(blob))
            .and_then(|metadata| metadata.modified())
            .ok()
    }

    /// The blobs that have not been stored or renewed since `time`.
    pub fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let mut blobs = self.list()?;
        blobs.retain(|blob| self.last_used(*blob).is_some_and(|at| at < time));
        Ok(blobs)
    }

    /// Missing blobs are ignored.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        for blob in blobs {
            files::remove_if_exists(&self.path(*blob))?;
        }
        Ok(())
    }

    /// Opens a blob, and verifies it unless its file is known to be intact. A corrupt blob is
    /// removed, so that it can be stored again.
    pub fn read(&self, blob: Digest) -> Result<File, Error> {
        let to_error = |error: io::Error| self.read_error(blob, &error);
        let mut file = File::open(self.path(blob)).map_err(to_error)?;
        let metadata = file.metadata().map_err(to_error)?;
        if !self.is_verified(blob, &metadata) {
            if hash(&file).map_err(to_error)? != blob {
                return Err(self.remove_corrupt(blob));
            }
            file.rewind().map_err(to_error)?;
        }

        self.mark_verified(blob, &metadata);
        let age = metadata
            .modified()
            .ok()
            .and_then(|modified| modified.elapsed().ok());
        if age.is_some_and(|age| age > TOUCH_INTERVAL) {
            self.touch(blob);
        }
        Ok(file)
    }

    /// Whether this process has written or hashed a blob, and its file has not changed since.
    pub(crate) fn is_known_intact(&self, blob: Digest) -> bool {
        fs::metadata(self.path(blob)).is_ok_and(|metadata| self.is_verified(blob, &metadata))
    }

    fn verified(&self) -> MutexGuard<'_, HashMap<Digest, Stamp>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_verified(&self, blob: Digest, metadata: &fs::Metadata) -> bool {
        self.verified()
            .get(&blob)
            .is_some_and(|stamp| stamp.has_same_content(&Stamp::of(metadata)))
    }

    fn mark_verified(&self, blob: Digest, metadata: &fs::Metadata) {
        let mut verified = self.verified();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(blob, Stamp::of(metadata));
    }

    pub fn content(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        self.read(blob)?
            .read_to_end(&mut content)
            .map_err(|error| self.read_error(blob, &error))?;
        Ok(content)
    }

    pub fn writer(&self) -> Result<BlobWriter<'_>, Error> {
        self.writer_with(lock)
    }

    /// Creates and locks a staging directory. `lock` is a parameter so that tests can replace it.
    fn writer_with(
        &self,
        lock: fn(&Path) -> io::Result<Option<File>>,
    ) -> Result<BlobWriter<'_>, Error> {
        loop {
            let directory = TempDir::with_prefix_in(STAGING_PREFIX, &self.root)
                .map_err(|error| Error::storage("write to", &self.root, &error))?;
            // Until the directory is locked, a concurrent `open` takes it for that of a dead
            // writer, and may lock and remove it. In that case, start over with a new directory.
            let locked = match lock(directory.path()) {
                Err(_) if !directory.path().exists() => continue,
                locked => locked.map_err(|error| Error::storage("lock", &self.root, &error))?,
            };
            if let Some(lock) = locked
                && directory.path().exists()
            {
                return Ok(BlobWriter {
                    store: self,
                    directory,
                    open: None,
                    complete: SortedSet::new(),
                    adopted: HashMap::new(),
                    reused: SortedSet::new(),
                    writing: None,
                    written: Ok(()),
                    _lock: lock,
                });
            }
        }
    }

    fn read_error(&self, blob: Digest, error: &io::Error) -> Error {
        match error.kind() {
            ErrorKind::NotFound => Error::new(Code::NotFound, format!("blob {blob} not found"))
                .with_help(HELP_RESUBMIT)
                .with_help(HELP_RETRY_STEP),
            _ => Error::storage("read", &self.path(blob), error),
        }
    }

    /// Removes a blob that does not match its hash, and returns the error for its reader.
    fn remove_corrupt(&self, blob: Digest) -> Error {
        let path = self.path(blob);
        if let Err(error) = fs::remove_file(&path) {
            return Error::storage("remove the corrupt blob", &path, &error);
        }
        Error::new(Code::Damaged, format!("blob {blob} is corrupt on disk"))
            .at(path.display().to_string())
            .with_help(HELP_RESUBMIT)
            .with_help(HELP_RETRY_STEP)
    }
}

impl BlobSource for BlobStore {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.read(blob)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let read = File::open(self.path(blob)).and_then(|file| read_range(&file, range));
        read.map_err(|error| self.read_error(blob, &error))
    }
}

pub(crate) const HELP_RESUBMIT: &str =
    "submit the run again to upload its code and input data again";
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
    /// The blob of which [`Self::append`] has yet to get the last chunk.
    open: Option<PartialBlob>,
    /// The blobs that are fully staged in `directory`.
    complete: SortedSet<Digest>,
    /// The metadata that the files of [`Self::adopt_file`] had before they were hashed, by inode.
    /// The commit compares it, because a process may still have such a file open and write to it.
    adopted: HashMap<u64, FileStamp>,
    /// The complete blobs that are links to files of the store.
    reused: SortedSet<Digest>,
    /// Fills the file of a blob that already counts as complete.
    writing: Option<JoinHandle<Result<(), Error>>>,
    /// The result of such threads. An error stays, so that no short file is ever committed.
    written: Result<(), Error>,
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

        let actual = partial.hash.finish();
        if actual != blob {
            let message = format!("blob {blob} does not match its hash");
            return Err(Error::new(Code::Damaged, message)
                .with_detail(format!("its content has the hash {actual}")));
        }
        self.complete.insert(blob);
        Ok(())
    }

    pub(crate) fn staged_path(&self, blob: Digest) -> PathBuf {
        self.directory.path().join(blob.to_string())
    }

    fn start_blob(&self, blob: Digest) -> Result<PartialBlob, Error> {
        let path = self.staged_path(blob);
        if self.complete.contains(&blob) {
            // The staged file may be a hard link, and truncating it would damage the original.
            files::remove_if_exists(&path)?;
        }
        let file = File::create(&path).map_err(|e| Error::storage("create", &path, &e))?;
        Ok(PartialBlob {
            blob,
            path,
            file,
            hash: Sha256::new(),
        })
    }

    /// Stages a hard link to a blob if the store has it intact, and returns whether the blob is now
    /// staged. The commit treats the link like a new blob. So the blob is synced, and it is put
    /// back if eviction or garbage collection has removed it meanwhile.
    fn try_stage_existing(&mut self, blob: Digest) -> bool {
        if self.complete.contains(&blob) {
            return true;
        }
        if self.store.read(blob).is_err() || !self.store.renew(blob) {
            return false;
        }
        if fs::hard_link(self.store.path(blob), self.staged_path(blob)).is_err() {
            return false;
        }
        self.complete.insert(blob);
        self.reused.insert(blob);
        true
    }

    /// Adds a blob that the caller has written to its staged path, and verified.
    pub(crate) fn add_staged(&mut self, blob: Digest) {
        self.complete.insert(blob);
    }

    /// Adds a copy of a file, and returns its hash and its size.
    pub fn add_file(&mut self, from: &Path) -> Result<(Digest, u64), Error> {
        let source = File::open(from).map_err(|error| Error::storage("read", from, &error))?;
        self.add_open_file(source, from)
    }

    /// Like [`add_file`](Self::add_file). `from` is used only in error messages.
    pub fn add_open_file(
        &mut self,
        source: impl Read,
        from: &Path,
    ) -> Result<(Digest, u64), Error> {
        let path = self.directory.path().join("file");
        let to_error = |error| Error::storage("copy into the catalog", from, &error);
        let mut copy = File::create(&path).map_err(to_error)?;
        let blob = hash_into(Sha256::new(), source, &mut copy).map_err(to_error)?;
        let size = copy.metadata().map_err(to_error)?.len();
        fs::rename(&path, self.staged_path(blob)).map_err(to_error)?;
        self.complete.insert(blob);
        Ok((blob, size))
    }

    /// Adds a file that nothing will write to again, and whose directory is about to be removed.
    /// It is linked instead of copied where possible. Unlike a rename, that leaves the file for a
    /// second try after a crash.
    pub fn adopt_file(&mut self, source: File, from: &Path) -> Result<(Digest, u64), Error> {
        let path = self.directory.path().join("adopted");
        let to_error = |error| Error::storage("move into the catalog", from, &error);
        let metadata = source.metadata().map_err(to_error)?;

        // A file with other hard links is copied: they may belong to a user or a shared input.
        let by_descriptor = format!("/proc/self/fd/{}", source.as_raw_fd());
        if metadata.nlink() != 1
            || linkat(CWD, by_descriptor, CWD, &path, AtFlags::SYMLINK_FOLLOW).is_err()
        {
            return self.add_open_file(source, from);
        }

        take_ownership(&source, &metadata).map_err(to_error)?;
        let hashed = thread::scope(|scope| {
            if !self.store.is_cache() {
                // This can block while the disk is busy, so it gets a thread. The commit syncs.
                let _ = thread::Builder::new().spawn_scoped(scope, || start_writeback(&source));
            }
            self.store.finish_hash(&source)
        });
        let blob = hashed.map_err(to_error)?;
        fs::rename(&path, self.staged_path(blob)).map_err(to_error)?;
        self.adopted
            .insert(metadata.ino(), FileStamp::of(&metadata));
        self.complete.insert(blob);
        Ok((blob, metadata.len()))
    }

    /// Commits so that the blobs survive a power failure.
    pub fn commit_durably(mut self) -> Result<(), Error> {
        self.finish_writing()?;
        // Sync the contents before the renames, so that no name can point to unwritten data.
        files::sync_all(&self.staged_paths())?;
        let store = self.store;
        self.commit()?;
        files::sync(&store.root)
    }

    fn finish_writing(&mut self) -> Result<(), Error> {
        if let Some(thread) = self.writing.take() {
            self.written = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        }
        self.written.clone()
    }

    /// Moves all blobs into the store.
    pub fn commit(mut self) -> Result<(), Error> {
        self.finish_writing()?;
        if let Some(partial) = &self.open {
            return Err(truncated(partial.blob));
        }
        let mut bytes = 0;
        for blob in &self.complete {
            let staged = self.staged_path(*blob);
            let path = self.store.path(*blob);
            let is_reused = self.reused.contains(blob);

            // Other processes can write to a reused file, so it may have changed since its check.
            let is_verified = !is_reused
                || fs::metadata(&staged)
                    .is_ok_and(|metadata| self.store.is_verified(*blob, &metadata));
            let metadata = self
                .move_into_store(&staged, &path, is_reused)
                .map_err(|error| Error::storage("write", &path, &error))?;
            if is_verified {
                self.store.mark_verified(*blob, &metadata);
            }
            bytes += metadata.len();
        }
        self.store.record_growth(bytes);
        Ok(())
    }

    /// Renames a staged file to `path`, and returns its new metadata.
    fn move_into_store(
        &self,
        staged: &Path,
        path: &Path,
        is_reused: bool,
    ) -> io::Result<fs::Metadata> {
        let file = File::open(staged)?;
        let found = file.metadata()?;
        // An adopted file was linked, not copied. If a process that still has it open has written
        // to it, the content no longer matches the hash.
        let adopted = self.adopted.get(&found.ino());
        if adopted.is_some_and(|stamp| !stamp.equals_except_ctime(FileStamp::of(&found))) {
            return Err(io::Error::other(
                "the file changed while it was being stored",
            ));
        }

        // Retention starts now, however old an adopted file is.
        file.set_modified(SystemTime::now())?;
        fs::rename(staged, path)?;
        if is_reused {
            // `rename` does nothing if both paths are hard links to the same file, so the staged
            // link may still exist.
            let _ = fs::remove_file(staged);
        }
        file.metadata()
    }

    /// The complete blobs.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> + use<'_> {
        self.complete.iter().copied()
    }

    /// The files of the complete blobs, for callers that sync them before the commit.
    pub fn staged_paths(&self) -> Vec<PathBuf> {
        self.complete
            .iter()
            .map(|blob| self.staged_path(*blob))
            .collect()
    }
}

impl BlobSink for BlobWriter<'_> {
    /// Also stages the blobs that exist, so that they cannot be lost before the commit. A corrupt
    /// blob counts as missing, so storing it again repairs it.
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for blob in blobs {
            if !self.try_stage_existing(*blob) {
                missing.push(*blob);
            }
        }
        Ok(missing)
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        if self.try_stage_existing(blob) {
            return Ok(());
        }
        let path = self.staged_path(blob);
        let to_error = |error| Error::storage("write", &path, &error);
        let mut file = File::create(&path).map_err(to_error)?;
        if bytes.len() <= BACKGROUND_WRITE_BYTES {
            file.write_all(&bytes).map_err(to_error)?;
        } else {
            self.finish_writing()?;
            let (path, needs_sync) = (path.clone(), !self.store.is_cache());
            let thread = thread::Builder::new().spawn(move || {
                let written = file.write_all(&bytes);
                if needs_sync {
                    start_writeback(&file);
                }
                written.map_err(|error| Error::storage("write", &path, &error))
            });
            self.writing = Some(thread.map_err(to_error)?);
        }
        self.complete.insert(blob);
        Ok(())
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        self.add_open_file(file, path)
    }
}

/// Gives a file to this process's user and resets its permissions, except for the executable bits.
/// The step that wrote it may have run as another user, and may have set any permissions.
fn take_ownership(file: &File, metadata: &fs::Metadata) -> io::Result<()> {
    let owner = rustix::process::geteuid().as_raw();
    // Call `fchown` only if needed: a coordinator's sandbox forbids it even as a no-op.
    if metadata.uid() != owner {
        fchown(file, Some(owner), None)?;
    }
    let executable_bits = metadata.mode() & 0o111;
    file.set_permissions(fs::Permissions::from_mode(0o644 | executable_bits))
}

fn truncated(blob: Digest) -> Error {
    Error::new(Code::Damaged, format!("blob {blob} is truncated"))
}

pub fn hash(content: impl Read) -> io::Result<Digest> {
    hash_into(Sha256::new(), content, &mut io::sink())
}

/// Copies and hashes in one pass.
fn hash_into(mut hash: Sha256, mut content: impl Read, copy: &mut dyn Write) -> io::Result<Digest> {
    let mut bytes = vec![0; READ_BYTES];
    loop {
        match content.read(&mut bytes)? {
            0 => return Ok(hash.finish()),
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
        let one = Digest::of(b"one and two");
        let two = Digest::of(b"");
        let mut writer = store.writer().unwrap();
        writer.append(one, b"one ", false).unwrap();
        writer.append(one, b"and two", true).unwrap();
        writer.append(two, b"", true).unwrap();
        assert_eq!(
            (writer.staged_paths().len(), store.contains(one)),
            (2, false)
        );

        writer.commit().unwrap();
        assert_eq!(content(&store, one), Ok("one and two".to_owned()));
        assert_eq!(content(&store, two), Ok(String::new()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_copied_file_is_verified_again_after_a_write() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        let from = dir.path().join("from");
        fs::write(&from, "text").unwrap();
        let mut writer = store.writer().unwrap();

        // Opening the store again must not remove the files of a live writer.
        BlobStore::open(store.root()).unwrap();
        let (blob, size) = writer.add_file(&from).unwrap();
        assert_eq!((blob, size), (Digest::of(b"text"), 4));

        writer.commit_durably().unwrap();
        assert_eq!(content(&store, blob), Ok("text".to_owned()));
        fs::write(store.path(blob), "texT").unwrap();
        assert_eq!(store.read(blob).unwrap_err().code, Code::Damaged);
        assert_eq!(store.read(blob).unwrap_err().code, Code::NotFound);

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
            file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3_600))
                .unwrap();
        }

        store.touch(blobs[1]);
        store.record_growth(40);
        assert_eq!(presence(), [false, true, false, true]);

        let needed = HashMap::from([(blobs[1], 40)]);
        store.make_room(41, &needed).unwrap();
        assert_eq!(
            presence(),
            [false, true, false, true],
            "evicting would not have been enough"
        );

        store.make_room(40, &needed).unwrap();
        assert_eq!(presence(), [false, true, false, false]);
    }

    fn store_text(store: &BlobStore, text: &str) -> Digest {
        let blob = Digest::of(text.as_bytes());
        let mut writer = store.writer().unwrap();
        writer.put_bytes(blob, text.into()).unwrap();
        writer.commit().unwrap();
        blob
    }

    #[test]
    fn a_blob_is_evicted_only_after_its_last_pin() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open_cache(dir.path(), 100).unwrap();
        let blob = store_text(&store, "output");
        for pin in [(); 2].map(|()| store.pin(vec![blob])) {
            store.evict(u64::MAX).unwrap();
            assert!(store.contains(blob));
            drop(pin);
        }
        store.evict(u64::MAX).unwrap();
        assert!(!store.contains(blob));
    }

    #[test]
    fn a_reused_blob_is_synced_and_survives_its_removal_before_the_commit() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let [written, queried] = ["one", "two"].map(|text| store_text(&store, text));
        let mut writer = store.writer().unwrap();
        writer.put_bytes(written, "one".into()).unwrap();
        assert_eq!(writer.missing(&[queried]).unwrap(), []);
        assert_eq!(writer.staged_paths().len(), 2);

        store.remove(&[written, queried]).unwrap();
        writer.commit_durably().unwrap();
        assert_eq!(
            [written, queried].map(|blob| content(&store, blob).unwrap()),
            ["one", "two"]
        );
    }

    #[test]
    fn a_commit_does_not_hide_the_corruption_of_a_reused_blob() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let blob = store_text(&store, "one");
        let mut writer = store.writer().unwrap();
        assert_eq!(writer.missing(&[blob]).unwrap(), []);
        fs::write(store.path(blob), "onE").unwrap();
        writer.commit().unwrap();
        assert_eq!(content(&store, blob), Err(Code::Damaged));
    }

    #[test]
    fn a_blob_with_the_wrong_hash_is_never_stored() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let one = Digest::of(b"one");
        let two = Digest::of(b"two");
        let mut writer = store.writer().unwrap();
        assert_eq!(
            writer.append(one, b"two", true).unwrap_err().code,
            Code::Damaged
        );

        writer.commit().unwrap();
        let mut writer = store.writer().unwrap();
        writer.append(one, b"o", false).unwrap();
        assert_eq!(
            writer.append(two, b"two", true).unwrap_err().code,
            Code::Damaged
        );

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

    #[test]
    fn an_adopted_file_that_is_still_written_is_not_stored() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        let from = dir.path().join("from");
        let mut still_open = File::create(&from).unwrap();
        still_open.write_all(b"text").unwrap();
        let mut writer = store.writer().unwrap();
        let (blob, _) = writer
            .adopt_file(File::open(&from).unwrap(), &from)
            .unwrap();
        still_open.write_all(b" and more").unwrap();
        assert!(writer.commit().is_err() && !store.contains(blob));
    }

    #[test]
    fn a_commit_waits_for_the_blobs_that_other_threads_write() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let contents = [1, 2, 3].map(|byte| vec![byte; BACKGROUND_WRITE_BYTES + 1]);
        let mut writer = store.writer().unwrap();
        for content in &contents {
            writer
                .put_bytes(Digest::of(content), content.clone())
                .unwrap();
        }
        writer.commit().unwrap();
        for content in &contents {
            let file = File::open(store.path(Digest::of(content))).unwrap();
            assert_eq!(hash(file).unwrap(), Digest::of(content));
        }
    }

    #[test]
    fn a_failed_write_fails_the_commit_even_if_it_was_reported_before() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let [lost, next] = [1, 2].map(|byte| vec![byte; BACKGROUND_WRITE_BYTES + 1]);
        let blob = Digest::of(&lost);
        let mut writer = store.writer().unwrap();
        std::os::unix::fs::symlink("/dev/full", writer.staged_path(blob)).unwrap();
        writer.put_bytes(blob, lost).unwrap();
        assert!(writer.put_bytes(Digest::of(&next), next).is_err());
        assert!(writer.commit().is_err() && !store.contains(blob));
    }

    #[test]
    fn a_writer_fails_on_a_file_system_without_locks() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let writer = store.writer_with(|_| Err(ErrorKind::Unsupported.into()));
        assert!(writer.is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
