//! Opens and reads files at untrusted paths.
//!
//! Where Dagmar expects a regular file, a step may have left a named pipe, a device or a huge file.
//! `std::fs::read` would then block, or exhaust the memory. These functions fail instead.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{
    CWD, FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstat, fstatfs, openat2,
};
use rustix::io::Errno;

/// Flags with which opening a named pipe or a terminal returns at once and has no effect.
pub const FLAGS: OFlags = OFlags::CLOEXEC
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOCTTY);

/// Opens a regular file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    checked(rustix::fs::open(path, FLAGS, Mode::empty())?.into())
}

/// Opens a path that neither leads through /proc nor ends there.
///
/// Even a thread that has switched to a step's user may use `/proc/self`. A link to it would expose
/// the data of this process, and through `/proc/self/fd` files in directories that the user cannot
/// enter.
pub fn open_outside_proc(path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let opened = match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS) {
        // Linux before 5.6, or a seccomp filter of that time.
        Err(Errno::NOSYS | Errno::PERM) => rustix::fs::open(path, flags, Mode::empty()),
        opened => opened,
    }?;
    if fstatfs(&opened)?.f_type == PROC_SUPER_MAGIC {
        return Err(Errno::ACCESS.into());
    }
    Ok(opened)
}

/// Rejects anything but a regular file: a pipe would block its reader, and a device may not end.
pub fn checked(file: File) -> io::Result<File> {
    // Not `File::metadata`, which can hang the tracer: see `Found::at` there.
    if FileType::from_raw_mode(fstat(&file)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(file)
}

/// Reads a file, or fails with `FileTooLarge` if it has more than `limit` bytes.
pub fn read(file: File, limit: u64) -> io::Result<Vec<u8>> {
    let too_large = || {
        let message = format!("the file is larger than {limit} bytes");
        io::Error::new(io::ErrorKind::FileTooLarge, message)
    };
    let size = file.metadata()?.len();
    if size > limit {
        return Err(too_large());
    }

    // Allocate here: `read_to_end` reports a failed allocation as an I/O error, which callers would
    // take for a failure of the disk.
    let mut bytes = Vec::with_capacity(size as usize);
    // The file may have grown since the check. One byte beyond the limit is enough to notice that.
    file.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(too_large());
    }
    Ok(bytes)
}
