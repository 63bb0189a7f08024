//! Storage of ended runs: an archive for each, and an index that lists them.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dagmar_common::error::{Error, shell_quote};
use dagmar_common::ids::RunId;

use crate::archive::Archive;
use crate::index::{self, RunIndex};

/// The directory that holds the archives and the index.
#[derive(Clone, Debug)]
pub struct RunHistory {
    directory: PathBuf,
}

impl RunHistory {
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        RunHistory { directory: directory.into() }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The archives: a directory per run, with one per generation in it.
    pub fn runs_dir(&self) -> PathBuf {
        self.directory.join("runs")
    }

    /// The directory with the archives of one run, after a check that it contains no links.
    pub fn run_directory(&self, run: &RunId) -> Result<PathBuf, Error> {
        let directory = self.runs_dir().join(run.as_str());
        dagmar_storage::files::refuse_links(&directory, |_| true).map(|()| directory)
    }

    pub fn index_path(&self) -> PathBuf {
        self.directory.join("index")
    }

    /// Whether a run has an archive, readable or not.
    pub fn contains(&self, run: &RunId) -> Result<bool, Error> {
        let directory = self.runs_dir().join(run.as_str());
        directory.try_exists().map_err(|error| Error::storage("access", &directory, &error))
    }

    /// The size of all archives of a run.
    pub fn bytes_of(&self, run: &RunId) -> Result<u64, Error> {
        let directory = self.run_directory(run)?;
        size_of(&directory).map_err(|error| Error::storage("read", &directory, &error))
    }

    /// Deletes the archives and index entries of runs.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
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
            index::remove(self, runs)?;
        }
        match fs::remove_dir_all(&trash) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Error::storage("remove", &trash, &error))
            }
            _ => Ok(()),
        }
    }

    /// Lists all ended runs. The index is only a cache: archives that are missing from it are read
    /// directly.
    pub fn list(&self) -> Result<RunIndex, Error> {
        self.list_with(|name| Some(RunId::new(name)))
    }

    /// Like [`list`](Self::list); `parse_name` accepts the names of directories that may be runs.
    pub fn list_with(&self, parse_name: impl Fn(&str) -> Option<RunId>) -> Result<RunIndex, Error> {
        let (mut index, directories) = self.with_directories(|| index::read(self))?;
        let listed = index.runs.iter().map(|run| run.run_id.clone()).collect();
        self.add_unlisted(&mut index, &listed, &directories, parse_name);
        Ok(index)
    }

    /// Lists up to `limit` of the most recently submitted runs, and counts all runs.
    pub fn newest(
        &self,
        limit: usize,
        parse_name: impl Fn(&str) -> Option<RunId>,
    ) -> Result<(RunIndex, usize), Error> {
        let ((mut index, listed), directories) =
            self.with_directories(|| index::newest(self, limit))?;
        let indexed = index.runs.len();
        self.add_unlisted(&mut index, &listed, &directories, parse_name);
        let unlisted = index.runs.len() - indexed;
        Ok((index, listed.len() + unlisted))
    }

    /// Reads the index while another thread lists the run directories, which takes as long.
    fn with_directories<T>(
        &self,
        read: impl FnOnce() -> Result<T, Error>,
    ) -> Result<(T, Vec<OsString>), Error> {
        let list = || -> Vec<OsString> {
            let entries = std::fs::read_dir(self.runs_dir()).into_iter().flatten().flatten();
            entries.map(|entry| entry.file_name()).collect()
        };
        std::thread::scope(|scope| {
            let lister = std::thread::Builder::new().spawn_scoped(scope, list).ok();
            Ok((read()?, lister.and_then(|lister| lister.join().ok()).unwrap_or_else(list)))
        })
    }

    fn add_unlisted(
        &self,
        index: &mut RunIndex,
        listed: &HashSet<RunId>,
        directories: &[OsString],
        parse_name: impl Fn(&str) -> Option<RunId>,
    ) {
        let names = directories.iter().filter_map(|directory| parse_name(directory.to_str()?));
        for run in names.filter(|run| !listed.contains(run)) {
            match Archive::newest(self, &run) {
                Ok(Some(archive)) => index.runs.push(archive.summary()),
                Ok(None) => {}
                Err(error) => index.damage.push(error.message),
            }
        }
    }

    /// Indexes the runs that have an archive but no entry, because a process died between the two
    /// writes.
    pub fn complete_index(&self) -> Result<(), Error> {
        let listed = index::read(self)?.runs.len();
        let listing = self.list()?;
        listing.runs.iter().skip(listed).try_for_each(|run| index::append(self, run))
    }
}

fn size_of(directory: &Path) -> io::Result<u64> {
    let size = |entry: walkdir::Result<walkdir::DirEntry>| -> io::Result<u64> {
        let metadata = entry?.metadata()?;
        Ok(if metadata.is_dir() { 0 } else { metadata.len() })
    };
    walkdir::WalkDir::new(directory).into_iter().map(size).sum()
}

/// The shell command that deletes a run by hand.
pub fn deletion_hint(directory: &Path) -> String {
    let quoted = shell_quote(&directory.display().to_string());
    format!("rm -r {quoted}    deletes the run and frees its id")
}
