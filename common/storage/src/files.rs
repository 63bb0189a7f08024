//! File operations that leave a file whole or absent, and durable.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread::ScopedJoinHandle;

use dagmar_common::error::Error;

/// Fsyncs in parallel.
const SYNCS_AT_ONCE: usize = 8;

/// Replaces a file atomically: readers see the old content or the new one.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let aside = path.with_extension(format!("new-{}", std::process::id()));
    let written = fs::write(&aside, bytes).and_then(|()| fs::rename(&aside, path));
    written.map_err(|error| Error::storage("write", path, &error))
}

/// Fails if `root` is or contains a symbolic link. `enter` gets the names that lead from `root` to
/// a directory, and decides whether that directory is searched.
///
/// Dagmar creates no links in its own state, and following one could overwrite or delete files
/// anywhere.
pub fn refuse_links(root: &Path, enter: impl Fn(&[&str]) -> bool) -> Result<(), Error> {
    if root.is_symlink() {
        return Err(Error::link_in_state(root));
    }
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        // Other processes add and remove entries during the search.
        for entry in fs::read_dir(root.join(&directory)).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            if kind.is_symlink() {
                return Err(Error::link_in_state(&entry.path()));
            }
            if kind.is_dir() {
                let path = directory.join(entry.file_name());
                let names: Vec<&str> = path.iter().map(|it| it.to_str().unwrap_or("")).collect();
                if enter(&names) {
                    directories.push(path);
                }
            }
        }
    }
    Ok(())
}

/// Writes a new file; [`sync_all`] makes it durable.
pub fn write_new(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let written = File::create_new(path).and_then(|mut file| file.write_all(bytes));
    written.map_err(|error| Error::storage("write", path, &error))
}

/// Makes files and directories durable, in parallel: file systems combine concurrent fsyncs.
pub fn sync_all(paths: &[PathBuf]) -> Result<(), Error> {
    for some in paths.chunks(SYNCS_AT_ONCE) {
        std::thread::scope(|scope| {
            let syncs = some.iter().map(|path| {
                let sync = || sync_dir(path);
                // If no thread can be started, sync on this one.
                std::thread::Builder::new().spawn_scoped(scope, sync).map_err(|_| sync())
            });
            let syncs = syncs.collect::<Vec<_>>();
            syncs.into_iter().try_for_each(|sync| sync.map_or_else(|done| done, join))
        })?;
    }
    Ok(())
}

fn join(sync: ScopedJoinHandle<'_, Result<(), Error>>) -> Result<(), Error> {
    match sync.join() {
        Ok(synced) => synced,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Makes the entries of a directory durable.
pub fn sync_dir(dir: &Path) -> Result<(), Error> {
    let synced = File::open(dir).and_then(|file| file.sync_all());
    synced.map_err(|error| Error::storage("sync", dir, &error))
}

/// Reads a file; None if it does not exist.
pub fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::storage("read", path, &error)),
    }
}
