//! The lock on a store's directory: exclusive for the owner, whose pid is recorded, and shared for
//! readers.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::error::StoreError;

const FILE_NAME: &str = "lock";
/// How long to wait for a lock. A process killed a moment ago may not be gone yet, and a child
/// shares its parent's files until it execs.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A held lock; the kernel releases it however the process ends.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    pub(super) fn exclusive(directory: &Path) -> Result<Self, StoreError> {
        let path = directory.join(FILE_NAME);
        // Do not truncate yet: the file may have the pid of a process that holds the lock.
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(StoreError::io("open", &path))?;
        acquire(
            &mut file,
            FlockOperation::NonBlockingLockExclusive,
            directory,
        )?;
        let pid = format!("{}\n", std::process::id());
        file.set_len(0)
            .and_then(|()| file.seek(SeekFrom::Start(0)))
            .and_then(|_| file.write_all(pid.as_bytes()))
            .map_err(StoreError::io("write", &path))?;
        Ok(DirectoryLock { _file: file })
    }

    /// Takes the lock for reading. None if there is no lock file, so that nobody can hold it.
    pub(super) fn shared(directory: &Path) -> Result<Option<Self>, StoreError> {
        let path = directory.join(FILE_NAME);
        let mut file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StoreError::io("open", &path)(error)),
        };
        acquire(&mut file, FlockOperation::NonBlockingLockShared, directory)?;
        Ok(Some(DirectoryLock { _file: file }))
    }
}

fn acquire(file: &mut File, operation: FlockOperation, directory: &Path) -> Result<(), StoreError> {
    let started_at = Instant::now();
    while let Err(errno) = flock(&*file, operation) {
        if errno != Errno::WOULDBLOCK {
            return Err(StoreError::io("lock", &directory.join(FILE_NAME))(
                errno.into(),
            ));
        }

        if started_at.elapsed() >= LOCK_TIMEOUT {
            let mut text = String::new();
            // The pid is only for the message, which does without it if necessary.
            let _ = file.read_to_string(&mut text);
            let pid = text.trim().parse().ok();
            return Err(StoreError::Locked {
                path: directory.into(),
                pid,
            });
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Ok(())
}
