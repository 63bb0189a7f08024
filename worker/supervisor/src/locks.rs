//! Locks that tasks of several supervisors share: files held with flock.
//!
//! The file stays open here and in the processes of the task, so the lock is free when all of them
//! have ended, however they ended. A mutex is one file. A pool is a directory with a file for each
//! slot, and one with the number of slots that may be held.

use std::ffi::{CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::packed::PackedView;

/// Pools are polled, because flock can wait neither for any of several files nor for a new size.
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The file with the size of a pool, in decimal.
pub fn size_file(pool: &Path) -> PathBuf {
    pool.join("size")
}

/// None if the pool is not defined, which makes it unlimited.
pub fn pool_size(pool: &Path) -> Option<u32> {
    std::fs::read_to_string(size_file(pool))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Slots are numbered from 0 without gaps, and their files are never removed.
pub fn slot_file(pool: &Path, slot: u32) -> PathBuf {
    pool.join(slot.to_string())
}

/// Holds a lock from when its task takes it until this is dropped.
pub(crate) type KeptLock = Arc<OnceLock<OwnedFd>>;

/// A lock that a task needs.
pub(crate) struct Lock {
    /// The file of a mutex, or the directory of a pool.
    path: PathBuf,
    /// The content of the file while the lock is held, which names the holder.
    holder: CString,
    keeper: Weak<OnceLock<OwnedFd>>,
}

impl Lock {
    /// None unless the list has a path and a holder.
    pub fn new(list: PackedView<'_>) -> Option<Self> {
        let mut strings = list.iter();
        let path = OsStr::from_bytes(strings.next()?.to_bytes()).into();
        Some(Lock {
            path,
            holder: strings.next()?.to_owned(),
            keeper: Weak::new(),
        })
    }

    /// Returns a handle that keeps the lock held after its task has ended.
    pub fn keep(&mut self) -> KeptLock {
        let kept = KeptLock::default();
        self.keeper = Arc::downgrade(&kept);
        kept
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Takes the lock if it is free.
    pub fn try_acquire(&self) -> Result<Option<OwnedFd>, Errno> {
        let file = if self.path.is_dir() {
            try_take_slot(&self.path)?
        } else {
            try_lock(open(&self.path)?)?
        };
        file.map(|file| self.hold(file)).transpose()
    }

    /// Waits for the lock. The wait for a pool ends with None once `is_wanted` is false, while the
    /// wait for a mutex cannot be cancelled.
    pub fn acquire(&self, is_wanted: impl Fn() -> bool) -> Result<Option<OwnedFd>, Errno> {
        if !self.path.is_dir() {
            let file = open(&self.path)?;
            rustix::io::retry_on_intr(|| rustix::fs::flock(&file, FlockOperation::LockExclusive))?;
            return self.hold(file).map(Some);
        }
        while is_wanted() {
            if let Some(file) = self.try_acquire()? {
                return Ok(Some(file));
            }
            std::thread::sleep(POOL_POLL_INTERVAL);
        }
        Ok(None)
    }

    fn hold(&self, file: OwnedFd) -> Result<OwnedFd, Errno> {
        if let Some(keeper) = self.keeper.upgrade() {
            let copy = rustix::io::fcntl_dupfd_cloexec(&file, 0)?;
            keeper.get_or_init(|| copy);
        }
        // The holder's name is only informational; the lock is held even if this write fails.
        let _ = rustix::fs::ftruncate(&file, 0);
        let _ = rustix::io::pwrite(&file, self.holder.as_bytes(), 0);
        Ok(file)
    }
}

/// Takes a slot if fewer are held than the size of the pool allows. A free slot file is not enough,
/// since a pool that has shrunk has more files than its size.
fn try_take_slot(pool: &Path) -> Result<Option<OwnedFd>, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    // Whoever has locked the directory is the only one to count and take slots.
    let Some(_directory) = try_lock(rustix::fs::open(pool, flags, Mode::empty())?)? else {
        return Ok(None);
    };

    // Counting takes long in a large pool, and is needed only if the pool has shrunk.
    let size = pool_size(pool);
    let has_shrunk = size.is_some_and(|size| slot_file(pool, size).exists());

    let mut slots = 0;
    let mut held = 0;
    let mut free = None;
    while slot_file(pool, slots).exists() {
        match try_lock(open(&slot_file(pool, slots))?)? {
            Some(file) if !has_shrunk => return Ok(Some(file)),
            Some(file) => free = free.or(Some(file)),
            None => held += 1,
        }
        slots += 1;
    }

    if size.is_some_and(|size| held >= size) {
        return Ok(None);
    }
    if free.is_some() {
        return Ok(free);
    }

    // All existing slots are held, so add one.
    try_lock(open_in_pool(pool, &slot_file(pool, slots))?)
}

/// Opens or creates a file of a pool. It gets the owner of the pool, who could otherwise not open a
/// file that was created under `sudo`.
pub(crate) fn open_in_pool(pool: &Path, path: &Path) -> Result<OwnedFd, Errno> {
    let file = open(path)?;
    let owner = rustix::fs::lstat(pool)?;
    // A second link could lead to any file of the system, which must keep its owner.
    if rustix::fs::fstat(&file)?.st_nlink > 1 {
        return Err(Errno::MLINK);
    }
    let _ = std::os::unix::fs::fchown(&file, Some(owner.st_uid), Some(owner.st_gid));
    Ok(file)
}

fn open(path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
}

pub(crate) fn try_lock(file: OwnedFd) -> Result<Option<OwnedFd>, Errno> {
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(errno) => Err(errno),
    }
}
