//! The mutexes of a directory, which its runs share: one file each, locked by supervisors.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use rustix::io::Errno;

/// The longest name of a holder that is read.
const HOLDER_BYTES_MAX: u64 = 4 << 10;

/// Returns the file of a mutex, in a directory that exists.
pub fn file(directory: &Path, name: &str) -> io::Result<PathBuf> {
    fs::create_dir_all(directory)?;
    let path = directory.join(name);
    // Created here, not by the supervisor: under `sudo` the file has to belong to the caller.
    OpenOptions::new().create(true).append(true).mode(0o600).open(&path)?;
    Ok(path)
}

/// The trial that holds a mutex, as `RUN/STEP`; None if the mutex is free.
pub fn holder(directory: &Path, name: &str) -> Option<String> {
    let file = File::open(directory.join(name)).ok()?;
    // A shared lock is refused while anybody has the exclusive one.
    let result = rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared);
    if result != Err(Errno::WOULDBLOCK) {
        return None;
    }
    let mut holder = String::new();
    file.take(HOLDER_BYTES_MAX).read_to_string(&mut holder).ok()?;
    Some(holder)
}
