//! Marker files that lose their meaning when their directory is copied.
//!
//! A stamp is an empty file whose name has the inode and the creation time of its directory. The
//! file system chooses both when the directory is made, so they cannot be prepared elsewhere.
//!
//! A `.dagmar` can arrive in somebody's tarball, and Dagmar executes what it holds. An ordinary
//! marker file would be copied along; a copied stamp has the wrong name for its new directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use dagmar_storage::files;
use dagmar_types::error::Error;

use crate::private_files;

#[derive(Clone, Copy)]
pub(crate) enum Stamp {
    /// Dagmar made the directory here, or the user has asked to execute what it holds.
    Local,
    /// The record of the run in the directory was made from the user's own arguments.
    Own,
}

impl Stamp {
    pub(crate) fn put_on(self, directory: &Path) -> Result<(), Error> {
        let created = self
            .path(directory)
            .and_then(|path| private_files::open(&path));
        created
            .map(drop)
            .map_err(|error| Error::storage("write to", directory, &error))
    }

    pub(crate) fn is_on(self, directory: &Path) -> bool {
        self.path(directory).is_ok_and(|path| path.exists())
    }

    pub(crate) fn remove_from(self, directory: &Path) -> Result<(), Error> {
        self.path(directory)
            .map_or(Ok(()), |path| files::remove_if_exists(&path))
    }

    fn path(self, directory: &Path) -> io::Result<PathBuf> {
        let name = match self {
            Stamp::Local => "local",
            Stamp::Own => "own",
        };
        let metadata = fs::symlink_metadata(directory)?;
        // Some file systems keep no creation time.
        let created = metadata
            .created()
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
            .unwrap_or_default()
            .as_nanos();
        Ok(directory.join(format!(".{name}-{:x}-{created:x}", metadata.ino())))
    }
}
