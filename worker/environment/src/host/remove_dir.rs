//! Removal of directories that steps have filled, however deeply these are nested.
//!
//! `fs::remove_dir_all` needs a stack frame and a file descriptor for each level, so a step could
//! abort the worker with a stack overflow, again after each restart.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::{io, thread};

use dagmar_storage::files::if_exists;
use rustix::fs::{AtFlags, CWD, Dir, renameat, unlinkat};
use rustix::io::Errno;
use rustix::path::Arg;

use crate::host::run_as::open_directory;

/// Deeper directories are moved to the top, and removed from there. Each level takes two
/// descriptors, on each thread that removes something.
const RECURSION_DEPTH_MAX: usize = 8;

/// [`remove_many`] starts a thread for this many entries, up to [`THREADS_MAX`].
const ENTRIES_PER_THREAD: usize = 8;
const THREADS_MAX: usize = 16;
/// It keeps at most this many names in memory.
const LISTED_ENTRIES_MAX: usize = 50_000;

/// Speeds up a following [`remove_all`] if the directory `name` in `parent` has many entries.
///
/// Some file systems wait for the disk whenever a directory is removed, so this removes the entries
/// on several threads. It may leave some, and reports no errors. Links are not followed.
pub fn remove_many(parent: &Path, name: &str) {
    let opened =
        open_directory(CWD, parent).and_then(|parent| open_directory(parent.as_fd(), name));
    let Ok(directory) = opened else {
        return;
    };
    let directory = directory.as_fd();
    let Ok(entries) = Dir::read_from(directory) else {
        return;
    };
    let names: Vec<CString> = entries
        .map_while(Result::ok)
        .filter(|entry| ![c".", c".."].contains(&entry.file_name()))
        .map(|entry| entry.file_name().to_owned())
        .take(LISTED_ENTRIES_MAX)
        .collect();
    if names.len() <= ENTRIES_PER_THREAD {
        return;
    }

    let share = names.len().div_ceil(THREADS_MAX).max(ENTRIES_PER_THREAD);
    thread::scope(|scope| {
        for names in names.chunks(share) {
            let _ = thread::Builder::new().spawn_scoped(scope, move || {
                for name in names {
                    let _ = remove_all_at(directory, name.as_c_str());
                }
            });
        }
    });
}

/// Removes a file, or a directory with its content. Links are not followed.
pub fn remove_all(path: &Path) -> io::Result<()> {
    remove_all_at(CWD, path)
}

/// Like [`remove_all`], for a path that need not exist, and whose remains only waste space.
pub fn remove_or_warn(path: &Path) {
    if let Err(error) = if_exists(remove_all(path)) {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
}

/// Like [`remove_all`], for an entry of an open directory.
pub fn remove_all_at(parent: BorrowedFd<'_>, name: impl Arg + Copy) -> io::Result<()> {
    let root = match open_directory(parent, name) {
        Err(Errno::NOTDIR | Errno::LOOP) => return Ok(unlinkat(parent, name, AtFlags::empty())?),
        opened => opened?,
    };
    // A pass may miss the directories that it has moved to the top, so repeat until none moves.
    while empty_dir(root.as_fd(), root.as_fd(), 0)? {}
    Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Empties a directory that is `depth` levels below `root`. Returns whether a subdirectory was too
/// deep to remove, and was moved to `root` instead.
fn empty_dir(root: BorrowedFd<'_>, directory: BorrowedFd<'_>, depth: usize) -> io::Result<bool> {
    let mut has_moved = false;
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if [c".", c".."].contains(&entry.file_name()) {
            continue;
        }
        match remove_entry(root, directory, entry.file_name(), depth) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => has_moved |= moved?,
        }
    }
    Ok(has_moved)
}

/// Removes one entry of `directory`. Like [`empty_dir`], returns whether a directory was moved.
fn remove_entry(
    root: BorrowedFd<'_>,
    directory: BorrowedFd<'_>,
    name: &CStr,
    depth: usize,
) -> io::Result<bool> {
    match unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        Err(errno) => return Err(errno.into()),
        Ok(()) => return Ok(false),
    }
    if depth == RECURSION_DEPTH_MAX {
        let unique = getrandom::u64()?;
        renameat(directory, name, root, format!("{unique:x}"))?;
        return Ok(true);
    }
    let has_moved = empty_dir(root, open_directory(directory, name)?.as_fd(), depth + 1)?;
    unlinkat(directory, name, AtFlags::REMOVEDIR)?;
    Ok(has_moved)
}
