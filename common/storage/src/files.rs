//! Atomic and durable file writes.
//!
//! A file is written under a temporary name in its target directory and then renamed, so readers
//! see the old content or the new one. A symbolic link at the target is replaced, never followed.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use dagmar_types::error::Error;
use rustix::fs::{AtFlags, CWD, fstat, linkat};
use tempfile::{NamedTempFile, TempDir};
use walkdir::WalkDir;

const TEMP_PREFIX: &str = ".dagmar-";
const TEMP_SUFFIX: &str = ".tmp";
const MAX_PARALLEL_SYNCS: usize = 8;

/// What an atomic write guarantees after a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// No fsync. The file may be short or have zeros, so [`crate::unsynced`] applies to it.
    None,
    /// The file is synced before the rename. It has its old content or its new content.
    Content,
    /// The directory is also synced, after the rename. The file has its new content.
    Full,
}

/// A file that appears at its path only when it is committed. Dropping it discards the content.
#[derive(Debug)]
pub struct AtomicFile {
    temp: NamedTempFile,
    target: PathBuf,
}

impl AtomicFile {
    /// Starts a file with the permissions that [`File::create`] would give it.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::with_mode(path, 0o666)
    }

    /// Starts a file that only its owner can access, even while it is being written.
    pub fn create_private(path: &Path) -> io::Result<Self> {
        Self::with_mode(path, 0o600)
    }

    fn with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        // `tempfile_in` would replace the OS error with one that names the temporary file.
        let open = |temp: &Path| {
            File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(temp)
        };

        let temp = tempfile::Builder::new()
            .prefix(TEMP_PREFIX)
            .suffix(TEMP_SUFFIX)
            .make_in(parent(path), open)?;
        Ok(Self {
            temp,
            target: path.to_owned(),
        })
    }

    /// Creates, fills and commits a file in one step, and returns it still open for writing.
    pub fn write(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<File> {
        let file = Self::create(path)?;
        file.as_file().write_all(bytes)?;
        file.commit(durability)
    }

    pub fn as_file(&self) -> &File {
        self.temp.as_file()
    }

    /// Where the content is until the commit.
    pub fn temp_path(&self) -> &Path {
        self.temp.path()
    }

    /// Moves the file to its path, replacing whatever is there.
    pub fn commit(self, durability: Durability) -> io::Result<File> {
        if durability != Durability::None {
            self.as_file().sync_all()?;
        }
        let file = self.temp.persist(&self.target)?;
        if durability == Durability::Full {
            sync_parent(&self.target)?;
        }
        Ok(file)
    }
}

/// Replaces a file atomically. After a power failure, it has its old or its new content.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    AtomicFile::write(path, bytes, Durability::Content)
        .map(drop)
        .map_err(write_error(path))
}

/// Replaces a file atomically, without an fsync. This is only for files whose readers verify the
/// content and can do without it, and for files that nobody reads after a reboot.
pub fn replace_unsynced(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    AtomicFile::write(path, bytes, Durability::None)
        .map(drop)
        .map_err(write_error(path))
}

/// Replaces a file atomically, so that the new content survives a power failure.
pub fn replace_durably(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    AtomicFile::write(path, bytes, Durability::Full)
        .map(drop)
        .map_err(write_error(path))
}

/// Writes a new file into a directory that has no readers yet. [`sync_all`] makes it durable.
pub fn write_new(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    File::create_new(path)
        .and_then(|mut file| file.write_all(bytes))
        .map_err(write_error(path))
}

fn write_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::storage("write", path, &error)
}

/// Removes the temporary files that killed processes left in a directory. The caller must hold a
/// lock that excludes other writers.
pub fn remove_stale_temp_files(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(TEMP_PREFIX) && name.ends_with(TEMP_SUFFIX) {
            // A file that stays only wastes space.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Makes the content of a file, or the entries of a directory, durable.
pub fn sync(path: &Path) -> Result<(), Error> {
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|error| Error::storage("sync", path, &error))
}

/// Starts writing a file's data to the disk, so that a later sync, which reports errors, is short.
pub(crate) fn start_writeback(file: &File) {
    // SAFETY: the call accesses no memory of this process.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Syncs files and directories in parallel, since file systems combine concurrent fsyncs.
pub fn sync_all(paths: &[PathBuf]) -> Result<(), Error> {
    for chunk in paths.chunks(MAX_PARALLEL_SYNCS) {
        sync_on_threads(chunk)?;
    }
    Ok(())
}

fn sync_on_threads(paths: &[PathBuf]) -> Result<(), Error> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for path in paths {
            match std::thread::Builder::new().spawn_scoped(scope, || sync(path)) {
                Ok(thread) => threads.push(thread),
                // The process is out of threads.
                Err(_) => sync(path)?,
            }
        }

        for thread in threads {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    })
}

/// Makes the name of a file durable, which is stored in its directory.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    // The parent of a bare file name is the empty path, which cannot be opened.
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Creates a directory and its missing parents, which only their owner can enter.
pub fn create_private_dir(path: &Path) -> Result<(), Error> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| Error::storage("make", path, &error))
}

/// Creates a temporary directory that only its owner can enter.
pub fn private_temp_dir() -> Result<TempDir, Error> {
    let permissions = Permissions::from_mode(0o700);
    let created = tempfile::Builder::new()
        .prefix("dagmar-")
        .permissions(permissions)
        .tempdir();
    created.map_err(|error| Error::storage("write to", &tempfile::env::temp_dir(), &error))
}

pub fn create_dir_all(path: &Path) -> Result<(), Error> {
    fs::create_dir_all(path).map_err(|error| Error::storage("make", path, &error))
}

/// Turns the error for a missing file into None.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    if_exists(fs::read(path)).map_err(|error| Error::storage("read", path, &error))
}

pub fn remove_if_exists(path: &Path) -> Result<(), Error> {
    if_exists(fs::remove_file(path)).map_err(|error| Error::storage("remove", path, &error))?;
    Ok(())
}

/// Fails if `root` is or contains a symbolic link. `enter` gets the path components of each
/// directory below `root`, and decides whether it is searched.
///
/// Dagmar creates no links in its own state, and following one could overwrite or delete files
/// anywhere.
pub fn refuse_links(root: &Path, enter: impl Fn(&[&str]) -> bool) -> Result<(), Error> {
    let entries = WalkDir::new(root)
        .follow_root_links(false)
        .into_iter()
        .filter_entry(|entry| {
            let relative = entry.path().strip_prefix(root).unwrap_or(entry.path());
            let components = relative
                .iter()
                .map(|name| name.to_str().unwrap_or_default());
            entry.depth() == 0
                || !entry.file_type().is_dir()
                || enter(&components.collect::<Vec<_>>())
        });

    // Errors are skipped, because other processes add and remove entries during the search.
    match entries.flatten().find(|entry| entry.path_is_symlink()) {
        Some(link) => Err(Error::symlink_in_state(link.path())),
        None => Ok(()),
    }
}

/// The error of a walk from `root`, with the path that could not be read.
pub fn walk_error(root: &Path, error: walkdir::Error) -> Error {
    let path = error.path().unwrap_or(root).to_owned();
    let cause = error
        .into_io_error()
        .unwrap_or_else(|| io::Error::other("symbolic link loop"));
    Error::storage("read", &path, &cause)
}

/// Names a temporary file that has no name yet. Fails if `path` exists, or is on another disk.
pub fn name_temp_file(file: &File, path: &Path) -> io::Result<()> {
    // With a second name, an edit of one file would change another.
    if fstat(file)?.st_nlink > 0 {
        return Err(io::Error::other("the file has a name already"));
    }
    let by_descriptor = format!("/proc/self/fd/{}", file.as_raw_fd());
    linkat(CWD, by_descriptor, CWD, path, AtFlags::SYMLINK_FOLLOW)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn entry_count(dir: &TempDir) -> usize {
        fs::read_dir(dir.path()).unwrap().count()
    }

    #[test]
    fn content_is_invisible_until_commit() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"old").unwrap();
        let [discarded, committed] = [(); 2].map(|()| AtomicFile::create(&path).unwrap());
        discarded.as_file().write_all(b"discarded").unwrap();
        committed.as_file().write_all(b"new").unwrap();
        drop(discarded);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        committed.commit(Durability::Full).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(entry_count(&dir), 1);
    }

    #[test]
    fn permissions_follow_the_umask_unless_private() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("file");
        let mode = |file: &File| file.metadata().unwrap().mode() & 0o777;
        let default = mode(&File::create(&path).unwrap());
        assert_eq!(mode(AtomicFile::create(&path).unwrap().as_file()), default);
        assert_eq!(
            mode(AtomicFile::create_private(&path).unwrap().as_file()),
            0o600
        );
    }

    #[test]
    fn a_link_at_the_target_is_replaced_not_followed() {
        let dir = TempDir::new().unwrap();
        let link = dir.path().join("link");
        let victim = dir.path().join("victim");
        fs::write(&victim, "intact").unwrap();
        symlink(&victim, &link).unwrap();
        replace(&link, b"new").unwrap();
        assert!(!link.is_symlink());
        assert_eq!(fs::read(&victim).unwrap(), b"intact");
    }

    #[test]
    fn only_stale_temp_files_are_removed() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join(".dagmar-token");
        replace(&path, b"").unwrap();
        std::mem::forget(AtomicFile::create(&path).unwrap());
        assert_eq!(entry_count(&dir), 2);
        remove_stale_temp_files(dir.path());
        assert!(path.exists() && entry_count(&dir) == 1);
    }

    #[test]
    fn links_are_refused_in_searched_directories() {
        let dir = TempDir::new().unwrap();
        let link = dir.path().join("a/b/link");
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        symlink(dir.path(), &link).unwrap();
        let refused = Err(Error::symlink_in_state(&link));
        assert_eq!(refuse_links(dir.path(), |_| true), refused);
        assert_eq!(refuse_links(&link, |_| false), refused);
        assert_eq!(refuse_links(dir.path(), |path| path != ["a", "b"]), Ok(()));
        assert_eq!(refuse_links(&dir.path().join("missing"), |_| true), Ok(()));
    }
}
