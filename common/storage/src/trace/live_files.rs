//! The files on this machine, as a [`FileView`]. The paths come from traces, which are untrusted.
//!
//! Checking a trace needs the hash of every file that the step read, including its libraries.
//! [`FileHashes`] caches the hashes by *stamp* (inode, size and times), in memory and on disk.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use dagmar_common::ids::Digest;
use dagmar_fingerprint::SOURCE_BYTES_MAX;
use rustix::fs::{AtFlags, Dir, FileType, OFlags, statat};

use super::{EntryName, FileState, FileView, TracedPath};
use crate::hash;
use crate::hash_memo::{FileStamp, HashMemo, KnownFiles};
use crate::regular_file::{self, FLAGS, open_outside_proc};

/// The hash of a smaller file is not saved to disk: computing it again is faster than loading it.
const PERSISTED_BYTES_MIN: u64 = 16 << 10;
/// When the cache in memory or the one on disk grows beyond this many hashes, it is emptied.
const RECORDS_MAX: usize = 200_000;

/// Hashes files, and reads each version only once. The default remembers nothing on disk.
#[derive(Default)]
pub struct FileHashes {
    /// The cache on disk.
    memo: HashMemo,
    /// The contents of `memo`, loaded on first use.
    persisted: OnceLock<KnownFiles>,
    /// The hashes that this process has computed.
    recent: Mutex<HashMap<FileStamp, Digest>>,
    /// New hashes that wait for [`FileHashes::save`]. None if they are written at once.
    unsaved: Option<Mutex<Vec<(FileStamp, Digest)>>>,
}

/// The files of a step that runs in `project`, read with the rights of the calling thread.
#[derive(Clone, Copy)]
pub struct LiveFiles<'a> {
    pub project: &'a Path,
    pub hashes: &'a FileHashes,
}

impl FileHashes {
    /// The directory in which the users of a blob store remember hashes.
    pub fn directory_next_to(store: &Path) -> PathBuf {
        store.with_file_name("file-hashes")
    }

    /// Remembers hashes in `directory`. Call it with the rights of that directory's owner.
    pub fn persisted_in(directory: &Path) -> FileHashes {
        FileHashes {
            memo: HashMemo::new(directory, Path::new("/")),
            ..FileHashes::default()
        }
    }

    /// Like [`Self::persisted_in`], for a caller that goes on to read files with the rights of
    /// another user. Only this call and [`save`](Self::save) touch the directory.
    pub fn loaded_from(directory: &Path) -> FileHashes {
        let hashes = FileHashes::persisted_in(directory);
        // Load the memo now, while the caller still has the rights to read it.
        hashes.persisted();
        FileHashes {
            unsaved: Some(Mutex::default()),
            ..hashes
        }
    }

    /// Writes the hashes that are new since the last call.
    pub fn save(&self) {
        let Some(unsaved) = &self.unsaved else { return };
        let unsaved = std::mem::take(&mut *unsaved.lock().unwrap_or_else(PoisonError::into_inner));
        for (stamp, hash) in unsaved {
            self.memo.append(stamp, hash);
        }
    }

    /// The state of a path, with the metadata that belongs to it. Fails if the file is being
    /// written.
    pub fn state(&self, path: &Path) -> io::Result<(FileState, Option<Metadata>)> {
        let metadata = match fs::symlink_metadata(path) {
            Ok(metadata) => metadata,
            Err(error) => return state_of_error(error).map(|state| (state, None)),
        };
        let state = self
            .state_of_existing(path, &metadata)
            .or_else(state_of_error)?;
        Ok((state, Some(metadata)))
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

    fn hash(&self, path: &Path, metadata: &Metadata) -> io::Result<Digest> {
        let stamp = FileStamp::of(metadata);
        if let Some(known) = self.recent().get(&stamp) {
            return Ok(*known);
        }
        if stamp.size >= PERSISTED_BYTES_MIN
            && let Some(known) = self.persisted().hash(stamp)
        {
            return Ok(known);
        }

        let started_at = SystemTime::now();
        let file = regular_file::checked(open_outside_proc(path, FLAGS)?.into())?;
        let digest = hash(file.try_clone()?)?;
        if FileStamp::of(&file.metadata()?) != stamp {
            return Err(io::Error::other("the file changed while it was read"));
        }

        // File times are coarse, so a file that was just written can change again and keep its
        // stamp. Its hash must not be cached.
        let is_settled = stamp.if_settled(started_at) == stamp;
        if is_settled {
            self.remember(stamp, digest);
        }
        Ok(digest)
    }

    fn remember(&self, stamp: FileStamp, digest: Digest) {
        let mut recent = self.recent();
        if recent.len() >= RECORDS_MAX {
            recent.clear();
        }
        let is_new = recent.insert(stamp, digest).is_none();
        if is_new && stamp.size >= PERSISTED_BYTES_MIN {
            match &self.unsaved {
                Some(unsaved) => {
                    unsaved
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((stamp, digest));
                }
                None => self.memo.append(stamp, digest),
            }
        }
    }

    fn persisted(&self) -> &KnownFiles {
        self.persisted.get_or_init(|| {
            let known = self.memo.load();
            if known.count() > RECORDS_MAX {
                self.memo.replace(std::iter::empty());
            }
            known
        })
    }

    fn recent(&self) -> MutexGuard<'_, HashMap<FileStamp, Digest>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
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

impl FileView for LiveFiles<'_> {
    fn state(&self, path: &TracedPath) -> Option<FileState> {
        self.hashes
            .state(&self.project.join(path.as_path()))
            .ok()
            .map(|(state, _)| state)
    }

    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>> {
        list_directory(&self.project.join(path.as_path())).ok()
    }

    fn source(&self, path: &TracedPath, _: Digest) -> Option<Vec<u8>> {
        let file = open_outside_proc(&self.project.join(path.as_path()), FLAGS).ok()?;
        let file = regular_file::checked(file.into()).ok()?;
        regular_file::read(file, SOURCE_BYTES_MAX).ok()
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
        if name != "." && name != ".." {
            names.push(EntryName::new(name, kind == FileType::Directory));
        }
    }
    names.sort_unstable();
    Ok(names)
}
