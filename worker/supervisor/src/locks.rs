//! Locks that tasks of several supervisors share: files held with flock.
//!
//! The file stays open here and in the processes of the task, so the lock is free when all of them
//! have ended, however they ended.

use std::ffi::CString;
use std::os::fd::OwnedFd;

use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::packed::PackedView;

/// A lock that a task needs.
pub struct Lock {
    path: CString,
    /// The content of the file while the lock is held, which names the holder.
    holder: CString,
}

impl Lock {
    /// None unless the list has a path and a holder.
    pub fn new(list: PackedView<'_>) -> Option<Self> {
        let mut strings = list.iter();
        let (path, holder) = (strings.next()?.to_owned(), strings.next()?.to_owned());
        Some(Lock { path, holder })
    }

    pub fn open(&self) -> Result<OwnedFd, Errno> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        rustix::fs::open(&*self.path, flags, Mode::RUSR | Mode::WUSR)
    }

    /// Takes the lock if it is free.
    pub fn try_acquire(&self, file: &OwnedFd) -> Result<bool, Errno> {
        match self.acquire_with(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(errno),
        }
    }

    /// Waits for the lock.
    pub fn acquire(&self, file: &OwnedFd) -> Result<(), Errno> {
        self.acquire_with(file, FlockOperation::LockExclusive)
    }

    fn acquire_with(&self, file: &OwnedFd, operation: FlockOperation) -> Result<(), Errno> {
        rustix::io::retry_on_intr(|| rustix::fs::flock(file, operation))?;
        // The holder's name is only informational; the lock is held even if this write fails.
        let _ = rustix::fs::ftruncate(file, 0);
        let _ = rustix::io::pwrite(file, self.holder.as_bytes(), 0);
        Ok(())
    }
}
