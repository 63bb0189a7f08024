//! Files at paths that a submitter controls: opened as the task user, and only if they are regular.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use dagmar_storage::regular_file::{self, FLAGS, checked};
use rustix::fs::{CWD, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstatfs, openat2};
use rustix::io::Errno;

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
    let (flags, mode) = (FLAGS | access, Mode::empty());
    let plain = || rustix::fs::open(path, flags, mode);
    let opened = run_as::impersonate(|| match run_as::current() {
        None => plain(),
        // `/proc/self/fd` and `/proc/self/cwd` lead past closed directories to the daemon's files.
        Some(_) => match openat2(CWD, path, flags, mode, ResolveFlags::NO_MAGICLINKS) {
            // Linux before 5.6, or a seccomp filter of that time.
            Err(Errno::NOSYS | Errno::PERM) => plain(),
            opened => opened,
        },
    })?;
    // A thread may read the memory map of its own process, whatever its user.
    if run_as::current().is_some() && fstatfs(&opened)?.f_type == PROC_SUPER_MAGIC {
        return Err(Errno::ACCESS.into());
    }
    checked(opened.into())
}
