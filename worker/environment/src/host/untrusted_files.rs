//! Files at paths that a submitter controls: opened as the task user, and only if they are regular.
//!
//! A worker may run as root. Without this, a step could leave a link to `/etc/shadow` where an
//! output is expected, or a named pipe that blocks its reader forever.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use dagmar_storage::regular_file::{self, FLAGS, checked};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, mkdirat, openat, unlinkat};
use rustix::io::Errno;

use crate::host::run_as::{self, open_directory};

const OWN_FILE_BYTES_MAX: u64 = 16 << 20;

pub fn open(path: &Path) -> io::Result<File> {
    open_with(path, OFlags::RDONLY)
}

/// Reads a file, or fails with `FileTooLarge` if it has more than `max_bytes` bytes.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    regular_file::read(open(path)?, max_bytes)
}

/// Reads a small file of the worker itself, which steps can replace unless they have a task user.
pub fn read_own(path: &Path) -> io::Result<String> {
    let bytes = regular_file::read(regular_file::open(path)?, OWN_FILE_BYTES_MAX)?;
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Opens a file that exists, to read and write it.
pub fn open_for_update(path: &Path) -> io::Result<File> {
    open_with(path, OFlags::RDWR)
}

/// Creates a new file and its parents below a `directory` to which steps can write. It replaces a
/// link, pipe or file at that path. No link is followed on the way.
pub fn create(directory: &Path, relative: &str) -> io::Result<File> {
    let mut parents = relative.split('/');
    let name = parents.next_back().unwrap_or_default();
    run_as::impersonate(|| {
        let mut current = open_directory(CWD, directory)?;
        for parent in parents {
            match mkdirat(&current, parent, Mode::from_bits_retain(0o777)) {
                Ok(()) | Err(Errno::EXIST) => current = open_directory(current.as_fd(), parent)?,
                Err(errno) => return Err(errno.into()),
            }
        }

        match unlinkat(&current, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        let flags = FLAGS | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        Ok(openat(&current, name, flags, Mode::from_bits_retain(0o666))?.into())
    })
}

/// Whether an open file is in a directory, whatever path led to it.
pub fn is_inside(file: &File, directory: &Path) -> bool {
    let location = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    location.is_ok_and(|location| {
        directory
            .canonicalize()
            .is_ok_and(|directory| location.starts_with(directory))
    })
}

fn open_with(path: &Path, access: OFlags) -> io::Result<File> {
    let flags = FLAGS | access;
    let opened = run_as::impersonate(|| match run_as::current() {
        None => Ok(rustix::fs::open(path, flags, Mode::empty())?),
        Some(_) => regular_file::open_outside_proc(path, flags),
    })?;
    checked(opened.into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::symlink;

    use rustix::fs::{FileType, mknodat};

    use super::*;

    #[test]
    fn a_new_file_replaces_pipes_and_links_and_never_leaves_its_directory() {
        let root = tempfile::TempDir::new().unwrap();
        let scratch = root.path().join("scratch");
        fs::create_dir_all(scratch.join("sub")).unwrap();
        mknodat(CWD, scratch.join("sub/pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        symlink("../../outside", scratch.join("sub/link")).unwrap();
        symlink("..", scratch.join("up")).unwrap();

        for name in ["sub/pipe", "sub/link", "new/deep/file"] {
            create(&scratch, name).unwrap().write_all(b"text").unwrap();
            assert_eq!(read(&scratch.join(name), 4).unwrap(), b"text", "{name}");
        }
        assert!(create(&scratch, "up/outside").is_err());
        assert!(!root.path().join("outside").exists());
    }
}
