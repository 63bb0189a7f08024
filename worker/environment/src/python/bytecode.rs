//! Discards the bytecode that a power failure may have damaged.
//!
//! Python writes `.pyc` files without a sync, and checks only their headers. If the rest of such a
//! file is lost, every import of its module fails until somebody deletes it.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use dagmar_storage::files::if_exists;
use dagmar_types::ids::Digest;
use walkdir::WalkDir;

/// The marker for [`dagmar_storage::unsynced::once_per_boot`] of a directory with Python modules.
///
/// It is outside the directory, whose listing is an input of cached steps. Each host has its own,
/// because hosts can share a home directory.
pub fn boot_marker(directory: &Path) -> PathBuf {
    let host = Digest::of(dagmar_daemon::host_name().as_bytes());
    directory.with_extension(format!("boot-{host:.8}"))
}

/// Removes the bytecode below `directory` that was written at `time` or later.
pub fn discard_since(directory: &Path, time: SystemTime) -> io::Result<()> {
    // Another process may be doing the same, so files can vanish at any moment.
    for entry in WalkDir::new(directory).into_iter().flatten() {
        let path = entry.path();
        let is_bytecode = path
            .parent()
            .is_some_and(|dir| dir.ends_with("__pycache__"));
        if !is_bytecode || !entry.file_type().is_file() {
            continue;
        }
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified >= time) {
            if_exists(fs::remove_file(path))?;
        }
    }
    Ok(())
}
