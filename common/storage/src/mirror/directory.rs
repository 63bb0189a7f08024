//! Stores mirrors, the plain copies of a run's files, in a directory (see the parent module). A
//! file lock keeps out other writers for the same run ID.
//!
//! Files are prepared next to the manifests and then renamed, so a crash leaves nothing partial in
//! a mirror. Links below the directory are not followed: a step may have made them.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::manifest::MANIFEST_BYTES_MAX;
use super::{FoundEntry, MANIFESTS_DIR, MirrorEntry, MirrorStore, MirrorWrite, other_writer_error};
use crate::{files, hash, regular_file};

const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

pub struct MirrorDirectory {
    root: PathBuf,
    staging: PathBuf,
    _lock: File,
}

impl MirrorDirectory {
    /// Opens the directory for the mirrors of one run, and creates it if necessary.
    pub fn open(root: &Path, run_id: &str, uid: &str) -> Result<MirrorDirectory, Error> {
        files::create_private_dir(root)?;
        let manifests = root.join(MANIFESTS_DIR);
        match fs::create_dir(&manifests) {
            Ok(()) => {
                // Whoever may add a mirror must be able to add its manifest. This fails on file
                // systems without modes, which do not need it.
                let _ = fs::metadata(root)
                    .and_then(|root| fs::set_permissions(&manifests, root.permissions()));
            }
            Err(_) if manifests.is_symlink() => return Err(Error::symlink_in_state(&manifests)),
            Err(_) if manifests.is_dir() => {}
            Err(error) => return Err(Error::storage("make", &manifests, &error)),
        }
        Ok(MirrorDirectory {
            root: root.to_owned(),
            staging: manifests.join(format!("{uid}.partial")),
            _lock: lock(&manifests.join(format!("{run_id}.lock")))?,
        })
    }

    /// Describes the entry at `path`. The default, which matches no content, stands for a special
    /// file or for a parent that is not a real directory.
    fn find(&self, path: &Path) -> io::Result<FoundEntry> {
        let mut location = self.root.clone();
        for name in path.parent().into_iter().flatten() {
            location.push(name);
            if !fs::symlink_metadata(&location)?.is_dir() {
                return Ok(FoundEntry::default());
            }
        }

        let location = self.root.join(path);
        let metadata = fs::symlink_metadata(&location)?;
        let mut found = FoundEntry::default();
        if metadata.is_file() {
            found.hash = hash(regular_file::open(&location)?)?;
            found.is_executable = Some(metadata.permissions().mode() & 0o100 != 0);
        } else if metadata.is_symlink() {
            found.hash = MirrorEntry::Link(&fs::read_link(&location)?).hash();
        } else if metadata.is_dir() {
            // It may have contents, but those keep it from being removed.
            found.hash = MirrorEntry::EmptyDir.hash();
        }
        Ok(found)
    }

    fn staged_path(&self, index: usize) -> PathBuf {
        self.staging.join(index.to_string())
    }

    fn clear_staging(&self) -> Result<(), Error> {
        files::if_exists(fs::remove_dir_all(&self.staging))
            .map_err(|error| Error::storage("remove", &self.staging, &error))?;
        Ok(())
    }

    /// Creates the parents of a path. The folder of a run is private, like the run's archive.
    fn create_parents(&self, path: &Path) -> Result<(), Error> {
        if let Some(parent) = path.parent()
            && let Some(folder) = parent.iter().next()
        {
            files::create_private_dir(&self.root.join(folder))?;
            files::create_dir_all(&self.root.join(parent))?;
        }
        Ok(())
    }

    /// Makes the creation or removal of paths durable, before the manifest reports it.
    fn sync_parents<'p>(&self, paths: impl Iterator<Item = &'p PathBuf>) -> Result<(), Error> {
        let parents: SortedSet<_> = paths.flat_map(|path| path.ancestors().skip(1)).collect();
        let mut locations: Vec<_> = parents.iter().map(|path| self.root.join(path)).collect();
        locations.retain(|location| location.is_dir());
        files::sync_all(&locations)
    }
}

impl MirrorStore for MirrorDirectory {
    fn read_manifest(&mut self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        let path = self.root.join(path);
        let file = regular_file::open(&path);
        let bytes = file.and_then(|file| regular_file::read(file, MANIFEST_BYTES_MAX));
        files::if_exists(bytes).map_err(|error| Error::storage("read", &path, &error))
    }

    fn write_manifest(&mut self, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
        files::replace_durably(&self.root.join(path), &bytes)
    }

    fn has_manifest_changed(&mut self, _path: &Path) -> Result<bool, Error> {
        Ok(false)
    }

    fn list(&mut self, folder: &Path) -> Result<Option<Vec<String>>, Error> {
        let folder = self.root.join(folder);
        let name_of = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        let names = fs::read_dir(&folder)
            .and_then(|entries| entries.map(|entry| entry.map(name_of)).collect());
        match names {
            Ok(names) => Ok(Some(names)),
            Err(error) => match error.kind() {
                ErrorKind::NotFound => Ok(Some(Vec::new())),
                ErrorKind::PermissionDenied | ErrorKind::NotADirectory => Ok(None),
                _ => Err(Error::storage("read", &folder, &error)),
            },
        }
    }

    fn inspect(&mut self, paths: &[PathBuf]) -> Result<Vec<Option<FoundEntry>>, Error> {
        let inspect = |path: &PathBuf| {
            files::if_exists(self.find(path))
                .map_err(|error| Error::storage("read", &self.root.join(path), &error))
        };
        paths.iter().map(inspect).collect()
    }

    fn write(&mut self, writes: &[MirrorWrite<'_>]) -> Result<(), Error> {
        self.clear_staging()?;
        files::create_private_dir(&self.staging)?;
        let mut staged_files = Vec::new();
        for (index, write) in writes.iter().enumerate() {
            let staged = self.staged_path(index);
            stage(write, &staged)?;
            if write.file.is_some() {
                staged_files.push(staged);
            }
        }
        // A file that a power cut has emptied would look as if a user had edited it.
        files::sync_all(&staged_files)?;

        for (index, write) in writes.iter().enumerate() {
            self.create_parents(&write.path)?;
            let location = self.root.join(&write.path);
            move_into_place(&self.staged_path(index), &location)
                .map_err(|error| Error::storage("write", &location, &error))?;
        }
        self.sync_parents(writes.iter().map(|write| &write.path))?;
        self.clear_staging()
    }

    fn remove(&mut self, paths: &[PathBuf]) -> Result<(), Error> {
        for path in paths {
            let location = self.root.join(path);
            if let Err(error) = remove_entry(&location)
                && !matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty
                )
            {
                return Err(Error::storage("remove", &location, &error));
            }
            self.remove_empty_parents(path);
        }
        self.sync_parents(paths.iter())
    }

    fn remove_empty_parents(&mut self, path: &Path) {
        for parent in path.ancestors().skip(1) {
            // The folder of the run stays. The call fails for a directory with other contents.
            if parent.iter().count() > 1 {
                let _ = fs::remove_dir(self.root.join(parent));
            }
        }
    }
}

fn lock(path: &Path) -> Result<File, Error> {
    let flags = regular_file::FLAGS | OFlags::NOFOLLOW;
    let mode = Mode::from_raw_mode(0o666);
    // NFS locks only files that are open for writing, but this one may be another user's.
    let opened = match rustix::fs::open(path, flags | OFlags::RDWR | OFlags::CREATE, mode) {
        Err(Errno::ACCESS) if path.exists() => rustix::fs::open(path, flags, Mode::empty()),
        opened => opened,
    };
    let file = File::from(opened.map_err(|error| Error::storage("lock", path, &error.into()))?);

    let started = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(Error::storage("lock", path, &error)),
            Err(TryLockError::WouldBlock) if started.elapsed() > LOCK_TIMEOUT => {
                return Err(other_writer_error(path));
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_INTERVAL),
        }
    }
}

/// Creates the file, link or directory of `write` at the temporary path `staged`.
fn stage(write: &MirrorWrite<'_>, staged: &Path) -> Result<(), Error> {
    let to_error = |error| Error::storage("write", staged, &error);
    if let MirrorEntry::Link(target) = write.entry {
        return symlink(target, staged).map_err(to_error);
    }
    let Some(source) = &write.file else {
        return fs::create_dir(staged).map_err(to_error);
    };
    let is_executable = write.entry.is_executable();
    let copy = File::options()
        .write(true)
        .create_new(true)
        .mode(if is_executable { 0o777 } else { 0o666 })
        .open(staged)
        .map_err(to_error)?;
    source.borrow_mut().copy_to(&copy, staged)
}

fn move_into_place(staged: &Path, location: &Path) -> io::Result<()> {
    match rustix::fs::rename(staged, location) {
        // A file has become an empty directory, or the reverse.
        Err(Errno::ISDIR | Errno::NOTDIR) => {
            remove_entry(location)?;
            fs::rename(staged, location)
        }
        renamed => Ok(renamed?),
    }
}

/// Removes a file, a link or an empty directory.
fn remove_entry(location: &Path) -> io::Result<()> {
    if fs::symlink_metadata(location)?.is_dir() {
        fs::remove_dir(location)
    } else {
        fs::remove_file(location)
    }
}
