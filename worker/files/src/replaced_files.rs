//! Keeps the files in a working tree that a step's `get` replaces, since the user may have edited
//! them, for example before an approval. A local run names these copies when it ends.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_daemon::clock;
use dagmar_storage::tree::StoredContents;
use dagmar_storage::{BlobStore, files, hash, regular_file};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

/// The directory beside the catalog that has such copies, as `RUN/TIME/PATH`.
pub const EDITS_DIR: &str = "edits";

pub(crate) struct ReplacedFiles<'a> {
    project: &'a Path,
    copies: PathBuf,
    stored: StoredContents<'a>,
}

impl<'a> ReplacedFiles<'a> {
    pub fn new(project: &'a Path, store: &'a BlobStore, run: &RunId) -> Self {
        let of_run = store.root().with_file_name(EDITS_DIR).join(run.as_str());
        ReplacedFiles {
            project,
            copies: of_run.join(clock::wall().0.to_string()),
            stored: StoredContents::new(store),
        }
    }

    /// Saves the file of the artifact `name`, unless the catalog could restore it.
    pub fn save(&self, name: &Path, location: &Path) -> Result<(), Error> {
        let found = regular_file::open(location).and_then(hash);
        if found.is_ok_and(|found| self.stored.holds(found)) {
            return Ok(());
        }
        let path = location.strip_prefix(self.project).unwrap_or(name);
        let copy = self.copies.join(path);
        files::create_private_dir(copy.parent().unwrap_or(&self.copies))?;
        // The artifact becomes a new file, so a link keeps the old content.
        fs::hard_link(location, &copy)
            .or_else(|_| fs::copy(location, &copy).map(drop))
            .map_err(|error| Error::storage("copy", location, &error))
    }
}
