//! The claims of all runs on disk: one file each, which counts while its process has it locked.
//!
//! A `Claim` lists the paths that a step holds or waits for. The kernel releases a file lock when
//! its process dies, so a crashed run cannot block others: the next reader finds the file unlocked,
//! and removes it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use dagmar_storage::files::if_exists;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::claim::Claim;
use crate::host::supervisor::wait_for_unread_file;

const EXTENSION: &str = "claim";
/// The file that is locked while claims are read and added.
const GUARD: &str = "guard";

/// Exclusive access to the claims, so that no two runs see the same paths as free.
pub struct Registry<'a> {
    directory: &'a Path,
    _guard: File,
}

/// The JSON in a claim's file. A newline after it means that the step's process has started.
#[derive(Serialize, Deserialize)]
struct Entry {
    claim: Claim,
    /// The directory of the worker whose supervisor runs the step.
    worker: Option<PathBuf>,
}

/// A claim of this process. Dropping it releases the paths, and so does the end of the process.
#[derive(Debug)]
pub struct PathLock {
    path: PathBuf,
    file: File,
}

impl<'a> Registry<'a> {
    pub fn lock(directory: &'a Path) -> io::Result<Registry<'a>> {
        if directory.is_symlink() {
            return Err(io::Error::other("it is a symbolic link"));
        }
        fs::create_dir_all(directory)?;
        let guard = open(&directory.join(GUARD), OFlags::RDWR | OFlags::CREATE)?;
        guard.lock()?;
        Ok(Registry {
            directory,
            _guard: guard,
        })
    }

    /// Reads the claims of live processes, and removes stale ones.
    pub fn claims(&self) -> io::Result<Vec<Claim>> {
        let mut claims = Vec::new();
        for entry in fs::read_dir(self.directory)? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
            {
                // Claims are released without the guard.
                claims.extend(if_exists(read_or_remove_stale(&path))?.flatten());
            }
        }
        Ok(claims)
    }

    pub fn add(&self, claim: &Claim, worker: Option<&Path>) -> io::Result<PathLock> {
        let name = getrandom::u64()?;
        let path = self.directory.join(format!("{name:016x}.{EXTENSION}"));
        let file = open(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        let mut lock = PathLock { path, file };
        lock.file.lock()?;

        // JSON has no form for a path that is not UTF-8.
        let worker = worker
            .filter(|path| path.to_str().is_some())
            .map(Path::to_owned);
        lock.file.write_all(&serde_json::to_vec(&Entry {
            claim: claim.clone(),
            worker,
        })?)?;
        Ok(lock)
    }
}

impl PathLock {
    /// Records that the step no longer waits for its mutex.
    pub fn mark_started(&self) {
        // An error is ignored, because only the search for deadlocks reads the mark.
        let _ = (&self.file).write_all(b"\n");
    }
}

impl Drop for PathLock {
    fn drop(&mut self) {
        // A file that stays is unlocked, so the next reader removes it.
        let _ = fs::remove_file(&self.path);
    }
}

/// Reads a claim whose owner still has the file locked. An unlocked file is removed instead.
fn read_or_remove_stale(path: &Path) -> io::Result<Option<Claim>> {
    let mut file = open(path, OFlags::RDONLY)?;
    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    let entry = serde_json::from_slice::<Entry>(&text);
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => {
            let mut claim = entry?.claim;
            // `mark_started` appends the newline once the step has its mutex.
            if text.ends_with(b"\n") {
                claim.mutex = None;
            }
            Ok(Some(claim))
        }
        Err(TryLockError::Error(error)) => Err(error),
        Ok(()) => {
            // If the owner has just released the claim, this returns `NotFound` and skips the wait.
            fs::remove_file(path)?;
            if let Ok(Entry {
                worker: Some(worker),
                ..
            }) = entry
            {
                // The run was killed, but its step may still be writing to the paths. The
                // supervisor finishes its file of unread events only after it has killed the step.
                wait_for_unread_file(&worker);
            }
            Ok(None)
        }
    }
}

fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    Ok(File::from(rustix::fs::open(
        path,
        flags,
        Mode::RUSR | Mode::WUSR,
    )?))
}
