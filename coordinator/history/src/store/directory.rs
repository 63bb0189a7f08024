//! The history of a project: a directory for each archive, and an index file.
//!
//! The directories `runs/RUN/GENERATION/` are the source of truth. The SQLite index only speeds up
//! listings, and is reconciled with the names in `runs/` before it is used.

use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_daemon::clock;
use dagmar_run_log::archive_format::ArchiveManifest;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::ids::{RunId, check_run_id};

use super::index::{IndexedRun, RunIndex};
use super::reconciled::DirectoryVersion;
use super::{IndexedHistory, RunHistory, UnreadableArchive};
use crate::Archive;

/// The directory that holds the archives and the index.
#[derive(Clone, Debug)]
pub struct ArchiveDirectory {
    directory: PathBuf,
    is_for_listing: bool,
}

impl ArchiveDirectory {
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        ArchiveDirectory {
            directory: directory.into(),
            is_for_listing: false,
        }
    }

    /// The same history, whose index is reconciled only if `runs/` has changed. That relies on the
    /// times of the file system, so nothing that deletes data may use it.
    #[must_use]
    pub fn for_listing(self) -> Self {
        ArchiveDirectory {
            is_for_listing: true,
            ..self
        }
    }

    /// The archives: a directory per run, with one per generation in it.
    pub fn runs_dir(&self) -> PathBuf {
        self.directory.join("runs")
    }

    /// The directory with the archives of one run, after a check that it contains no links.
    pub fn run_directory(&self, run: &RunId) -> Result<PathBuf, Error> {
        let directory = self.runs_dir().join(run.as_str());
        dagmar_storage::files::refuse_links(&directory, |_| true)?;
        Ok(directory)
    }

    pub fn index_path(&self) -> PathBuf {
        self.directory.join("index")
    }

    /// Whether a run has an archive, readable or not.
    pub fn contains(&self, run: &RunId) -> Result<bool, Error> {
        let directory = self.runs_dir().join(run.as_str());
        directory
            .try_exists()
            .map_err(|error| Error::storage("access", &directory, &error))
    }

    /// Indexes a new archive. `reconcile` compares only run ids, so it would discover a new run,
    /// but not a new generation of an indexed run.
    pub fn add_to_index(&self, manifest: &ArchiveManifest) -> Result<(), Error> {
        self.with_index(|index| index.put(&[IndexedRun::of(manifest)]))
    }

    /// Calls `work` with the index, and again if the index turns out to be corrupt.
    fn with_index<T>(&self, work: impl Fn(&RunIndex) -> Result<T, Error>) -> Result<T, Error> {
        let index = RunIndex::open(&self.index_path())?;
        match work(&index) {
            Err(_) if index.database.repair()? => work(&index),
            result => result,
        }
    }

    /// Deletes the archives and index entries of runs.
    pub fn remove(&self, runs: &SortedSet<RunId>) -> Result<(), Error> {
        let trash = self.directory.join("removed");
        for run in runs {
            // Renamed first, so that a crash leaves no partial run.
            fs::create_dir_all(&trash).map_err(|error| Error::storage("create", &trash, &error))?;
            let directory = self.runs_dir().join(run.as_str());
            match fs::rename(&directory, trash.join(run.as_str())) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Error::storage("remove", &directory, &error));
                }
                _ => {}
            }
        }

        if !runs.is_empty() {
            self.with_index(|index| index.remove(runs))?;
        }
        match fs::remove_dir_all(&trash) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Error::storage("remove", &trash, &error))
            }
            _ => Ok(()),
        }
    }

    /// Makes an index agree with the directories, which a crash or a user may have changed.
    fn reconcile(&self, index: &RunIndex) -> Result<IndexedHistory, Error> {
        // The version is taken first, so that it does not cover a change during the comparison.
        let mut version = None;
        if self.is_for_listing {
            version = DirectoryVersion::of(&self.runs_dir(), clock::wall());
        }
        if let Some(version) = &version
            && index.is_reconciled_with(version)?
        {
            return Ok(IndexedHistory {
                index: index.clone(),
                unreadable: Vec::new(),
            });
        }

        // Read the index before the directory. Otherwise a run that is archived in between would
        // appear only in the index, and be taken for a deleted one.
        let indexed = index.ids()?;
        let present: HashSet<RunId> = names_in(&self.runs_dir())?
            .iter()
            .filter_map(|name| check_run_id(name).ok())
            .collect();
        let mut found = Vec::new();
        let mut unreadable = Vec::new();
        for run in present.difference(&indexed) {
            match Archive::newest(self, run) {
                Ok(archive) => {
                    found.extend(archive.map(|archive| IndexedRun::of(&archive.manifest)))
                }
                Err(error) => {
                    let run = Some(run.clone());
                    unreadable.push(UnreadableArchive {
                        run,
                        message: error.message,
                    });
                }
            }
        }

        if !found.is_empty() {
            index.put(&found)?;
        }
        if !indexed.is_subset(&present) {
            index.remove(indexed.difference(&present))?;
        }

        // An archive that is unreadable or still being written can change without `runs/` changing.
        let is_complete = found.len() == present.difference(&indexed).count();
        if is_complete && let Some(version) = &version {
            // This only saves time later, so an index that we may not write is no error.
            let _ = index.mark_reconciled_with(version);
        }

        unreadable.sort_by(|a, b| a.run.cmp(&b.run));
        Ok(IndexedHistory {
            index: index.clone(),
            unreadable,
        })
    }
}

impl RunHistory for ArchiveDirectory {
    fn generations(&self, run: &RunId) -> Result<Vec<u32>, Error> {
        let directory = self.run_directory(run)?;
        let mut numbers: Vec<u32> = names_in(&directory)?
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn open(&self, run: &RunId, generation: u32) -> Result<Archive, Error> {
        let archive = Archive::open_at(self.run_directory(run)?.join(generation.to_string()))?;
        Ok(archive.in_history(Arc::new(self.clone())))
    }

    fn bytes_of(&self, run: &RunId) -> Result<u64, Error> {
        let directory = self.run_directory(run)?;
        total_file_bytes(&directory).map_err(|error| Error::storage("read", &directory, &error))
    }

    /// A directory that is read-only, full or absent is indexed in memory.
    fn indexed(&self) -> Result<IndexedHistory, Error> {
        if self.runs_dir().is_dir()
            && let Ok(indexed) = self.with_index(|index| self.reconcile(index))
        {
            return Ok(indexed);
        }
        self.reconcile(&RunIndex::in_memory()?)
    }
}

/// The UTF-8 names in a directory, which may be absent. The list is never partial: garbage
/// collection would delete the blobs of the archives that it leaves out.
fn names_in(directory: &Path) -> Result<Vec<String>, Error> {
    let to_error = |error: io::Error| Error::storage("read", directory, &error);
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(to_error)?,
    };

    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry.map_err(to_error)?.file_name().into_string().ok());
    }
    Ok(names)
}

fn total_file_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in walkdir::WalkDir::new(directory) {
        let metadata = entry?.metadata()?;
        if !metadata.is_dir() {
            bytes += metadata.len();
        }
    }
    Ok(bytes)
}

/// The shell command that deletes a run by hand.
pub fn deletion_hint(directory: &Path) -> String {
    let quoted = shell_quote(&directory.display().to_string());
    format!("rm -r {quoted}    deletes the run and frees its id")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_history_is_not_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let history = ArchiveDirectory::at(dir.path());
        assert!(history.indexed().is_ok());

        // Unlike missing permissions, this also stops root.
        fs::write(history.runs_dir(), "").unwrap();
        assert!(history.indexed().is_err());
    }
}
