//! Markers in a directory: empty files whose names are their content, as in an object store.
//!
//! This is the local counterpart of `SharedStore::put_marker`. For example, the marker
//! `checkpoints/RUN-STEP/FENCE-SEQUENCE-ROOT` commits a checkpoint, and one listing finds them all.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use dagmar_types::error::Error;
use walkdir::WalkDir;

use crate::files;

pub struct MarkerDir {
    root: PathBuf,
}

impl MarkerDir {
    /// The markers that belong to the blob store in `blobs`.
    pub fn next_to(blobs: &Path) -> MarkerDir {
        MarkerDir {
            root: blobs.parent().unwrap_or(blobs).to_owned(),
        }
    }

    pub fn has_directory(&self, directory: &str) -> bool {
        self.root.join(directory).exists()
    }

    /// The markers at any depth of a directory, relative to it.
    pub fn list(&self, directory: &str) -> Result<Vec<String>, Error> {
        let directory = self.root.join(directory);
        let mut names = Vec::new();
        for entry in WalkDir::new(&directory) {
            let entry = match entry {
                Ok(entry) => entry,
                // A directory exists only while it has markers.
                Err(error) if is_not_found(&error) => continue,
                Err(error) => return Err(files::walk_error(&directory, error)),
            };
            if entry.file_type().is_file()
                && let Ok(name) = entry.path().strip_prefix(&directory)
            {
                names.push(name.to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    /// Returns when the marker is durable.
    pub fn add(&self, name: &str) -> Result<(), Error> {
        let path = self.root.join(name);
        files::create_dir_all(path.parent().unwrap_or(&self.root))?;
        files::replace_durably(&path, &[])?;
        // Even a directory that existed may not be durable: its creator may not have synced it yet.
        files::sync_all(&self.outer_directories(name))
    }

    /// The directories above the marker's own, up to the root.
    fn outer_directories(&self, name: &str) -> Vec<PathBuf> {
        // Skip the marker and its own directory, which `replace_durably` syncs.
        let outer = Path::new(name).ancestors().skip(2);
        // The root may be the empty path, which cannot be opened without the dot.
        outer.map(|path| self.root.join(path).join(".")).collect()
    }

    /// Also removes its directory, if that becomes empty.
    pub fn remove(&self, name: &str) -> Result<(), Error> {
        let path = self.root.join(name);
        files::remove_if_exists(&path)?;
        if let Some(directory) = path.parent() {
            // This fails, as intended, while the directory has other markers.
            let _ = fs::remove_dir(directory);
        }
        Ok(())
    }
}

fn is_not_found(error: &walkdir::Error) -> bool {
    error
        .io_error()
        .is_some_and(|cause| cause.kind() == ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_directory_above_a_marker_is_listed_for_syncing() {
        let dir = tempfile::tempdir().unwrap();
        let markers = MarkerDir::next_to(&dir.path().join("blobs"));
        assert_eq!(
            markers.outer_directories("a/b/marker"),
            [dir.path().join("a"), dir.path().to_owned()]
        );

        markers.add("a/b/marker").unwrap();
        assert_eq!(markers.list("a").unwrap(), ["b/marker"]);
    }
}
