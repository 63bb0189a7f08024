//! The states of the files on this machine. The paths come from traces, which are untrusted.
//!
//! Checking a trace needs the hash of every file that the step read, including its libraries.
//! [`FileHashes`] caches the hashes by inode, size and times, in memory and on disk. A local run
//! also uses it to recognise the artifacts that are still in place.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use dagmar_types::ids::Digest;
use rustix::fs::{AtFlags, Dir, FileType, OFlags, statat};

use super::{EntryName, EntryType, FileState};
use crate::hash;
use crate::hash_memo::{FileStamp, HashMemo, KnownFiles};
use crate::regular_file::{self, FLAGS, open_outside_proc};

/// The hashes of smaller files have their own cache on disk, so that a data set of many small files
/// cannot displace the hashes that are expensive to compute.
const LARGE_BYTES_MIN: u64 = 16 << 10;
/// When the cache in memory or that of large files grows beyond this many hashes, it is emptied.
const RECORDS_MAX: usize = 200_000;
/// The same for small files. It is enough for the libraries of a project, and loads quickly.
const SMALL_RECORDS_MAX: usize = 50_000;
/// How often a file is read, if hard links to it are made or removed during each read.
const READS_MAX: usize = 3;

/// Hashes files, and reads each version only once. The default remembers nothing on disk.
#[derive(Default)]
pub struct FileHashes {
    large: DiskCache,
    small: DiskCache,
    /// The hashes that this process has computed.
    recent: Mutex<HashMap<FileStamp, Digest>>,
    /// Whether the hash of a large file is written without waiting for [`FileHashes::save`].
    saves_at_once: bool,
}

/// Adds hashes that were computed elsewhere to a [`FileHashes`].
pub struct HashRecorder<'a> {
    hashes: &'a FileHashes,
    /// A file that was created before any was read. It shows the time of its file system.
    new_file: Metadata,
    started_at: SystemTime,
}

#[derive(Default)]
struct DiskCache {
    memo: HashMemo,
    records_max: usize,
    /// The contents of `memo`, loaded on first use.
    known: OnceLock<KnownFiles>,
    unsaved: Mutex<Vec<(FileStamp, Digest)>>,
    /// The number of hashes that this process has added.
    added: AtomicUsize,
}

impl FileHashes {
    /// The directory in which the users of a blob store remember hashes.
    pub fn directory_next_to(store: &Path) -> PathBuf {
        store.with_file_name("file-hashes")
    }

    /// Remembers hashes in `directory`. Call it with the rights of that directory's owner.
    pub fn persisted_in(directory: &Path) -> FileHashes {
        FileHashes {
            large: DiskCache::new(directory, "/", RECORDS_MAX),
            small: DiskCache::new(directory, "small files", SMALL_RECORDS_MAX),
            saves_at_once: true,
            ..FileHashes::default()
        }
    }

    /// Like [`Self::persisted_in`], for a caller that goes on to read files with the rights of
    /// another user. Only this call and [`save`](Self::save) touch the directory.
    pub fn loaded_from(directory: &Path) -> FileHashes {
        let hashes = FileHashes::persisted_in(directory);
        // Load the caches now, while the caller still has the rights to read them.
        hashes.large.known();
        hashes.small.known();
        FileHashes {
            saves_at_once: false,
            ..hashes
        }
    }

    /// Writes the hashes that are new since the last call.
    pub fn save(&self) {
        self.large.save();
        self.small.save();
    }

    /// The hash that a file had when it had this metadata, if it is remembered.
    pub fn remembered(&self, stamp: FileStamp) -> Option<Digest> {
        let recent = lock(&self.recent).get(&stamp).copied();
        recent.or_else(|| self.disk_cache(stamp).known().hash(stamp))
    }

    /// For a caller that is about to hash files itself. `directory` must be writable, and should be
    /// on the file system of those files.
    pub fn recorder(&self, directory: &Path) -> io::Result<HashRecorder<'_>> {
        Ok(HashRecorder {
            hashes: self,
            new_file: tempfile::tempfile_in(directory)?.metadata()?,
            started_at: SystemTime::now(),
        })
    }

    /// The state of a path, with the metadata that belongs to it. Fails if the file is being
    /// written.
    pub fn state(&self, path: &Path) -> io::Result<(FileState, Option<Metadata>)> {
        let mut reads = 1;
        loop {
            let metadata = match fs::symlink_metadata(path) {
                Ok(metadata) => metadata,
                Err(error) => return state_of_error(error).map(|state| (state, None)),
            };
            match self.state_of_existing(path, &metadata) {
                Err(error) if error.kind() == ErrorKind::Interrupted && reads < READS_MAX => {
                    reads += 1
                }
                state => return Ok((state.or_else(state_of_error)?, Some(metadata))),
            }
        }
    }

    fn state_of_existing(&self, path: &Path, metadata: &Metadata) -> io::Result<FileState> {
        Ok(if metadata.is_file() {
            let size = metadata.len();
            let is_executable = metadata.mode() & 0o100 != 0;
            FileState::File {
                hash: self.hash(path, metadata)?,
                size,
                is_executable,
            }
        } else if metadata.is_symlink() {
            FileState::Link(fs::read_link(path)?.into_os_string().into_vec())
        } else if metadata.is_dir() {
            FileState::Directory
        } else {
            FileState::Special
        })
    }

    /// The hash of a regular file that was just found to have this metadata.
    pub(crate) fn hash(&self, path: &Path, metadata: &Metadata) -> io::Result<Digest> {
        let stamp = FileStamp::of(metadata);
        if let Some(known) = self.remembered(stamp) {
            return Ok(known);
        }

        let started_at = SystemTime::now();
        let file = regular_file::checked(open_outside_proc(path, FLAGS)?.into())?;
        let digest = hash(&file)?;
        let stamp_after = FileStamp::of(&file.metadata()?);
        if stamp_after != stamp {
            // If the file has only got a new hard link, another read will succeed.
            let kind = if stamp_after.equals_except_ctime(stamp) {
                ErrorKind::Interrupted
            } else {
                ErrorKind::Other
            };
            return Err(io::Error::new(kind, "the file changed while it was read"));
        }

        // File times are coarse, so a file that was just written can change again and keep its
        // metadata. Its hash must not be cached.
        let is_settled = stamp.if_settled(started_at) == stamp;
        if is_settled {
            self.remember(stamp, digest);
        }
        Ok(digest)
    }

    fn remember(&self, stamp: FileStamp, digest: Digest) {
        let mut recent = lock(&self.recent);
        if recent.len() >= RECORDS_MAX {
            recent.clear();
        }
        let is_new = recent.insert(stamp, digest).is_none();
        if is_new {
            self.disk_cache(stamp).add(stamp, digest);
        }
        if self.saves_at_once {
            self.large.save();
        }
    }

    fn disk_cache(&self, stamp: FileStamp) -> &DiskCache {
        if stamp.size >= LARGE_BYTES_MIN {
            &self.large
        } else {
            &self.small
        }
    }
}

impl HashRecorder<'_> {
    /// Remembers the hash of a file, unless the file could change and keep its metadata. `metadata`
    /// must have been taken before the file was read.
    pub fn record(&self, metadata: &Metadata, hash: Digest) {
        let stamp = FileStamp::of(metadata);
        let changed_at = |file: &Metadata| (file.ctime(), file.ctime_nsec());
        let is_settled = if metadata.dev() == self.new_file.dev() {
            // The clock of the file system has moved on, so the next write gets another time.
            changed_at(metadata) < changed_at(&self.new_file)
        } else {
            stamp.if_settled(self.started_at) == stamp
        };
        if is_settled {
            self.hashes.remember(stamp, hash);
        }
    }
}

impl DiskCache {
    fn new(directory: &Path, name: &str, records_max: usize) -> DiskCache {
        DiskCache {
            memo: HashMemo::new(directory, Path::new(name)),
            records_max,
            ..DiskCache::default()
        }
    }

    fn known(&self) -> &KnownFiles {
        self.known.get_or_init(|| {
            let known = self.memo.load();
            if known.count() > self.records_max {
                self.memo.replace(std::iter::empty());
            }
            known
        })
    }

    fn add(&self, stamp: FileStamp, hash: Digest) {
        // Only loading empties the file, so a worker that runs for months must stop adding to it.
        if self.added.fetch_add(1, Ordering::Relaxed) < self.records_max {
            lock(&self.unsaved).push((stamp, hash));
        }
    }

    fn save(&self) {
        let unsaved = std::mem::take(&mut *lock(&self.unsaved));
        self.memo.append_all(&unsaved);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn state_of_error(error: io::Error) -> io::Result<FileState> {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename => {
            Ok(FileState::Absent)
        }
        ErrorKind::PermissionDenied => Ok(FileState::Unreadable),
        _ => Err(error),
    }
}

/// The sorted entries of a directory.
pub fn list_directory(path: &Path) -> io::Result<Vec<EntryName>> {
    let mut directory = Dir::new(open_outside_proc(path, FLAGS | OFlags::DIRECTORY)?)?;
    let mut names = Vec::new();
    while let Some(entry) = directory.read().transpose()? {
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        let kind = match entry.file_type() {
            // Some file systems do not report types in directory entries.
            FileType::Unknown => statat(directory.fd()?, name, AtFlags::SYMLINK_NOFOLLOW)
                .map_or(FileType::Unknown, |found| {
                    FileType::from_raw_mode(found.st_mode)
                }),
            kind => kind,
        };
        let entry_type = match kind {
            FileType::RegularFile | FileType::Unknown => EntryType::File,
            FileType::Directory => EntryType::Directory,
            FileType::Symlink => EntryType::Link,
            _ => EntryType::Special,
        };
        if name != "." && name != ".." {
            names.push(EntryName::new(name, entry_type));
        }
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_hashes_of_small_and_large_files_reach_the_next_process() {
        let directory = tempfile::tempdir().unwrap();
        let hash = Digest::of(b"content");
        for size in [1, LARGE_BYTES_MIN] {
            let mut stamp = FileStamp::default();
            stamp.size = size;
            let remembered = || FileHashes::loaded_from(directory.path()).remembered(stamp);

            let hashes = FileHashes::loaded_from(directory.path());
            hashes.remember(stamp, hash);
            assert_eq!(remembered(), None);
            hashes.save();
            assert_eq!(remembered(), Some(hash));
        }
    }

    #[test]
    fn a_cache_on_disk_is_emptied_once_it_exceeds_its_limit() {
        let directory = tempfile::tempdir().unwrap();
        let open = || DiskCache::new(directory.path(), "files", 2);
        let mut counts = Vec::new();
        for _ in 0..3 {
            let cache = open();
            cache.known();
            for _ in 0..5 {
                cache.add(FileStamp::default(), Digest::default());
            }
            cache.save();
            counts.push(cache.memo.load().count());
        }
        assert_eq!(counts, [2, 4, 2]);
    }

    #[test]
    fn the_hash_of_a_file_that_is_not_older_than_the_recorder_is_not_remembered() {
        let directory = tempfile::tempdir().unwrap();
        let hashes = FileHashes::default();
        let recorder = hashes.recorder(directory.path()).unwrap();
        let file = tempfile::tempfile_in(directory.path()).unwrap();
        for metadata in [&recorder.new_file, &file.metadata().unwrap()] {
            recorder.record(metadata, Digest::of(b""));
            assert_eq!(hashes.remembered(FileStamp::of(metadata)), None);
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_is_not_absent() {
        let kinds = [
            ErrorKind::NotFound,
            ErrorKind::PermissionDenied,
            ErrorKind::TimedOut,
        ];
        assert_eq!(
            kinds.map(|kind| state_of_error(kind.into()).ok()),
            [Some(FileState::Absent), Some(FileState::Unreadable), None]
        );
    }
}
