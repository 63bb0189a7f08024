//! Lets a listing skip the comparison of a project's run index with its `runs/` directory.
//!
//! That comparison visits every run. Afterwards the index stores the version of the directory, and
//! no further one is needed until either of the two changes. Adding, removing or renaming a run
//! changes the directory's ctime, which no user can set back.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_types::error::Error;
use dagmar_types::time::{Span, WallTime};

use super::index::RunIndex;

/// File systems round their times to as much as two seconds. A ctime that is younger than this may
/// stay the same through a further change.
const SETTLING_TIME: Span = Span::from_secs(3);

/// The table has at most one row, which any change of the index deletes. It is created on first use,
/// so that an existing index need not be rebuilt.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS reconciled (version TEXT NOT NULL);
    CREATE TRIGGER IF NOT EXISTS added_since_reconciled AFTER INSERT ON runs BEGIN
        DELETE FROM reconciled;
    END;
    CREATE TRIGGER IF NOT EXISTS removed_since_reconciled AFTER DELETE ON runs BEGIN
        DELETE FROM reconciled;
    END;
";

/// Differs whenever the names in a directory differ.
pub(super) struct DirectoryVersion(String);

impl DirectoryVersion {
    /// None if the directory cannot be read, or has changed too recently to have a version.
    pub fn of(directory: &Path, now: WallTime) -> Option<Self> {
        let metadata = directory.metadata().ok()?;
        let changed_at = WallTime(metadata.ctime().checked_mul(1_000_000)?);
        if changed_at > now.minus(SETTLING_TIME) {
            return None;
        }
        // The number of links counts the subdirectories on most file systems.
        Some(DirectoryVersion(format!(
            "inode {}, {} links, ctime {}.{:09}",
            metadata.ino(),
            metadata.nlink(),
            metadata.ctime(),
            metadata.ctime_nsec()
        )))
    }
}

impl RunIndex {
    pub(super) fn is_reconciled_with(&self, version: &DirectoryVersion) -> Result<bool, Error> {
        self.database.read(|connection| {
            let has_table = "SELECT 1 FROM sqlite_master WHERE name = 'reconciled'";
            if !connection.prepare(has_table)?.exists([])? {
                return Ok(false);
            }
            let has_version = "SELECT 1 FROM reconciled WHERE version = ?";
            Ok(connection.prepare(has_version)?.exists([&version.0])?)
        })
    }

    pub(super) fn mark_reconciled_with(&self, version: &DirectoryVersion) -> Result<(), Error> {
        self.database.write(|connection| {
            connection.execute_batch(SCHEMA)?;
            connection.execute("DELETE FROM reconciled", [])?;
            connection.execute("INSERT INTO reconciled VALUES (?)", [&version.0])?;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use dagmar_daemon::clock;
    use dagmar_run_log::RunStatus;

    use super::*;
    use crate::testing::{index_of, summary};

    #[test]
    fn an_index_is_trusted_until_it_or_its_directory_changes() {
        let created_at = clock::wall();
        let directory = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        assert!(DirectoryVersion::of(directory.path(), created_at).is_none());

        let later = clock::wall().plus(Span::from_secs(60));
        let version = DirectoryVersion::of(directory.path(), later).unwrap();
        let other_version = DirectoryVersion::of(other.path(), later).unwrap();
        let run = summary("a", RunStatus::Failed);
        let index = index_of(std::slice::from_ref(&run));
        assert!(!index.is_reconciled_with(&version).unwrap());

        index.mark_reconciled_with(&version).unwrap();
        assert!(index.is_reconciled_with(&version).unwrap());
        assert!(!index.is_reconciled_with(&other_version).unwrap());

        index.remove([&run.run_id]).unwrap();
        assert!(!index.is_reconciled_with(&version).unwrap());
    }
}
