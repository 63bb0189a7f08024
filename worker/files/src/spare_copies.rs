//! Unused project copies: prepared ahead of time, or returned by finished trials.
//!
//! A trial that does not run in place needs its own copy of the project. With a spare one of the
//! same code snapshot, that costs a rename instead of unpacking every file.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dagmar_environment::host::remove_dir::remove_all;
use dagmar_environment::host::run_as;
use dagmar_storage::code_snapshot;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::project_copy::ProjectCopy;
use super::workspaces::Workspaces;

/// How many copies are retained while idle. Each takes as much space as its project.
const IDLE_COPIES_MAX: usize = 2;
/// How long copies beyond that number are retained.
const SURPLUS_TTL: Duration = Duration::from_secs(1);

pub struct SpareCopies {
    /// Oldest first.
    copies: Mutex<Vec<Spare>>,
    /// The number in the name of the next copy.
    next: AtomicU64,
    /// Held while a copy is made ahead of time.
    copying_ahead: Mutex<()>,
}

struct Spare {
    copy: ProjectCopy,
    added_at: Instant,
}

impl SpareCopies {
    pub fn new() -> SpareCopies {
        // Start at a random number, because copies of an earlier daemon may still be on disk.
        let first = getrandom::u64().unwrap_or_default();
        SpareCopies {
            copies: Mutex::default(),
            next: AtomicU64::new(first),
            copying_ahead: Mutex::default(),
        }
    }

    pub fn take(&self, code: Digest) -> Option<ProjectCopy> {
        let mut copies = lock(&self.copies);
        let index = copies.iter().rposition(|spare| spare.copy.code == code)?;
        Some(copies.remove(index).copy)
    }

    fn add(&self, copy: ProjectCopy) {
        lock(&self.copies).push(Spare {
            copy,
            added_at: Instant::now(),
        });
    }

    fn has(&self, code: Digest) -> bool {
        lock(&self.copies)
            .iter()
            .any(|spare| spare.copy.code == code)
    }

    /// Takes the oldest copy if it has expired.
    fn take_surplus(&self, now: Instant) -> Option<ProjectCopy> {
        let mut copies = lock(&self.copies);
        (next_expiry(&copies)? <= now).then(|| copies.remove(0).copy)
    }

    /// When the next copy expires.
    pub fn next_expiry(&self) -> Option<Instant> {
        next_expiry(&lock(&self.copies))
    }
}

/// Only the oldest copy can expire, and only while there are too many.
fn next_expiry(copies: &[Spare]) -> Option<Instant> {
    (copies.len() > IDLE_COPIES_MAX).then(|| copies[0].added_at + SURPLUS_TTL)
}

impl Workspaces {
    /// Puts a copy of a project at `path`.
    pub(super) fn copy_to(&self, code: Digest, path: &Path) -> Result<ProjectCopy, Error> {
        while let Some(spare) = self.spare_copies.take(code) {
            let copy = self.move_copy(spare, path)?;
            // A spare copy belongs to the task user, so a step may have changed it while it waited.
            if run_as::current().is_none() || copy.restore() {
                return Ok(copy);
            }
            self.remove(path);
        }
        self.move_copy(self.new_copy(code)?, path)
    }

    fn move_copy(&self, mut copy: ProjectCopy, path: &Path) -> Result<ProjectCopy, Error> {
        if let Err(error) = copy.move_to(path.to_owned()) {
            self.remove(&copy.path);
            return Err(Error::storage("move", &copy.path, &error));
        }
        Ok(copy)
    }

    /// Copies a project for the next trial that needs it, which then starts without a wait.
    pub fn prepare_ahead(&self, code: Digest) {
        // One copy is enough, however many trials were prepared at the same time.
        let Ok(_turn) = self.spare_copies.copying_ahead.try_lock() else {
            return;
        };
        // A local run, which has no remote store, prepares nothing: its directory is removed when
        // the run ends, which could be in the middle of the copying.
        let is_needed =
            self.remote.is_some() && !self.is_detached() && !self.spare_copies.has(code);
        if is_needed && let Ok(copy) = self.new_copy(code) {
            self.spare_copies.add(copy);
        }
    }

    /// Keeps the copy of an ended trial for the next one, or removes it.
    pub fn recycle(&self, mut copy: ProjectCopy) {
        if self.make_spare(&mut copy) {
            self.spare_copies.add(copy);
        } else {
            self.remove(&copy.path);
        }
    }

    /// Restores a used copy to its original state. Returns whether another trial can have it.
    fn make_spare(&self, copy: &mut ProjectCopy) -> bool {
        if self.is_detached() || !copy.restore() {
            return false;
        }
        // In a local run the copy keeps its name. The run's directory may be in the middle of its
        // removal, which would miss a renamed entry.
        if self.remote.is_some() && copy.move_to(self.next_spare_path()).is_err() {
            return false;
        }
        // After a purge or an eviction, the copy may hold files that were meant to be removed.
        self.is_verified(copy.code)
    }

    /// Removes one expired copy.
    pub fn remove_surplus(&self, now: Instant) {
        if let Some(copy) = self.spare_copies.take_surplus(now) {
            self.remove(&copy.path);
        }
    }

    pub(super) fn clear_spare_copies(&self) {
        let copies = std::mem::take(&mut *lock(&self.spare_copies.copies));
        for spare in &copies {
            self.remove(&spare.copy.path);
        }
    }

    fn next_spare_path(&self) -> PathBuf {
        let number = self.spare_copies.next.fetch_add(1, Ordering::Relaxed);
        self.directory.join(format!(".spare-{number:x}"))
    }

    fn unpack_copy(&self, code: Digest, path: &Path) -> Result<ProjectCopy, Error> {
        let snapshot = self.project(code)?;
        code_snapshot::unpack(self, &snapshot, path)?;
        let copy = ProjectCopy::new(code, snapshot, path.to_owned());
        copy.map_err(|error| Error::storage("read", path, &error))
    }

    fn new_copy(&self, code: Digest) -> Result<ProjectCopy, Error> {
        // Fetch the project first, so that a failed fetch is returned without the retry below.
        self.project(code)?;
        let path = self.next_spare_path();
        let result = self.unpack_copy(code, &path).or_else(|_| {
            // A file may be missing in the store, or damaged: all of them are checked again.
            self.invalidate(code);
            if path.exists() {
                remove_all(&path).map_err(|error| Error::storage("remove", &path, &error))?;
            }
            self.unpack_copy(code, &path)
        });
        result.inspect_err(|_| self.remove(&path))
    }
}
