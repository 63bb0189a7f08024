//! Files at paths that a submitter controls: opened as the task user, and only if they are regular.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use dagmar_storage::regular_file::{self, FLAGS, checked};
use rustix::fs::{Mode, OFlags};

use crate::run_as;

pub fn open(path: &Path) -> io::Result<File> {
    open_with(path, OFlags::RDONLY)
}

/// Reads a file, or fails with `FileTooLarge` if it has more than `max_bytes` bytes.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    regular_file::read(open(path)?, max_bytes)
}

/// Replaces the content of a file that exists.
pub fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    open_with(path, OFlags::WRONLY | OFlags::TRUNC)?.write_all(content)
}

/// Whether an open file is in a directory, whatever path led to it.
pub fn is_inside(file: &File, directory: &Path) -> bool {
    let location = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    location
        .is_ok_and(|it| directory.canonicalize().is_ok_and(|directory| it.starts_with(directory)))
}

fn open_with(path: &Path, access: OFlags) -> io::Result<File> {
    let flags = FLAGS | access;
    let opened = run_as::impersonate(|| match run_as::current() {
        None => Ok(rustix::fs::open(path, flags, Mode::empty())?),
        Some(_) => regular_file::open_outside_proc(path, flags),
    })?;
    checked(opened.into())
}
