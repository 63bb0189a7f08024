//! A project directory and its state directory, `.dagmar`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use dagmar_common::error::{Code, Error, shown};
use dagmar_coordinator::raft::store::LocalStore;
use dagmar_runs::History;
use dagmar_runs::archive::MANIFEST;
use dagmar_storage::{files, prerelease};
use dagmar_worker::path_locks::LockDirectories;

use crate::{live, private, state_directory};

/// Name of the catalog in the state directory.
pub(crate) const CATALOG: &str = "catalog";

/// Name of the directory of mutexes in the state directory.
pub(crate) const MUTEXES: &str = "mutexes";

/// Name of the directory of path locks in the state directory.
const PATH_LOCKS: &str = "path-locks";

/// Default name of the state directory, and the required prefix of any other name.
pub(crate) const DAGMAR: &str = ".dagmar";

/// A directory with pipelines and its `.dagmar`.
#[derive(Clone, Debug)]
pub struct Project {
    root: PathBuf,
    /// The state directory.
    dagmar: PathBuf,
    /// Set once the state directory has passed its checks, which read the git index.
    checked: Arc<OnceLock<()>>,
}

impl Project {
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Project::with_state(&root.into(), None)
    }

    /// Opens the working directory. `DAGMAR_DIR` can give the state directory another name, so that
    /// several users can work in one directory.
    pub fn here() -> Result<Self, Error> {
        let root = std::env::current_dir().map_err(|error| {
            let message = format!("the working directory cannot be found: {error}");
            Error::new(Code::Storage, message).with_help("cd to an existing directory")
        })?;
        match std::env::var_os("DAGMAR_DIR").filter(|name| !name.is_empty()) {
            Some(name) => Ok(Project::with_state(&root, check_name(name)?.to_str())),
            None => Ok(Project::at(root)),
        }
    }

    /// Opens a given directory, optionally with a custom name for its state directory.
    pub fn with_state(root: &Path, name: Option<&str>) -> Self {
        let dagmar = root.join(name.unwrap_or(DAGMAR));
        Project { root: root.to_owned(), dagmar, checked: Arc::default() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn dagmar(&self) -> &Path {
        &self.dagmar
    }

    pub fn live(&self) -> PathBuf {
        self.dagmar().join("live")
    }

    /// The artifact catalog, shared by all runs of this directory.
    pub fn catalog(&self) -> PathBuf {
        self.dagmar().join(CATALOG)
    }

    /// The locks of the mutexes that all runs of this directory share.
    pub fn mutexes(&self) -> PathBuf {
        self.dagmar().join(MUTEXES)
    }

    pub fn lock_directories(&self) -> LockDirectories {
        lock_directories(&self.root, &self.dagmar)
    }

    /// Archives and index of ended runs.
    pub fn history(&self) -> History {
        History::at(self.dagmar())
    }

    /// Refuses a state directory that is unsafe to use, and removes other users' access to our own.
    pub fn check_state(&self) -> Result<(), Error> {
        if self.checked.get().is_none() {
            // The ownership check changes permissions, so it comes last.
            state_directory::check(self)?;
            prerelease::check_directory(&self.dagmar, self.sample_files())?;
            private::check_owner(&self.dagmar)?;
            let _ = self.checked.set(());
        }
        Ok(())
    }

    /// A file of each live run and of one archive. One is enough, since this build never adds to a
    /// directory that it refuses.
    fn sample_files(&self) -> impl Iterator<Item = PathBuf> {
        let entries = |directory: PathBuf| {
            std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let logs = entries(self.live()).map(|run| LocalStore::watermark(&run.join(live::LOG)));
        let generations = entries(self.history().runs()).flat_map(entries);
        let manifest = generations.map(|it| it.join(MANIFEST)).find(|file| file.is_file());
        logs.chain(manifest)
    }

    /// Under `sudo`, makes the caller the owner of new files, if the caller owns the directory.
    pub fn make_files_for_caller(&self) {
        let directory = if self.dagmar.exists() { &self.dagmar } else { &self.root };
        private::make_files_for_caller(directory);
    }

    /// Creates the directories and excludes them from git.
    pub fn prepare(&self) -> Result<(), Error> {
        let is_new = !self.dagmar.exists();
        self.check_state()?;
        private::make_directory(&self.dagmar)?;
        // Another user may have created it since the check.
        private::check_owner(&self.dagmar)?;
        // The index comes first: it marks the directory as Dagmar's.
        let index = self.history().index();
        private::open(&index).map_err(|error| Error::storage("open", &index, &error))?;
        private::make_directory(&self.live())?;
        private::make_directory(&self.history().runs())?;
        let ignore = self.dagmar().join(".gitignore");
        if !ignore.exists() {
            std::fs::write(&ignore, "*\n").map_err(|e| Error::storage("write", &ignore, &e))?;
            // Sync once, so that a power failure cannot lose the directory of the first run.
            files::sync_all(&[self.root.clone(), self.dagmar.clone()])?;
        }
        if is_new {
            // Otherwise a power failure could lose the first acknowledged run.
            files::sync_all(&[self.dagmar.clone(), self.root.clone()])?;
        }
        Ok(())
    }
}

pub(crate) fn lock_directories(project: &Path, state: &Path) -> LockDirectories {
    let (claims, mutexes) = (state.join(PATH_LOCKS), state.join(MUTEXES));
    LockDirectories { project: project.to_owned(), claims, mutexes }
}

/// Validates a name from `DAGMAR_DIR`. The required prefix keeps it from naming a user directory.
fn check_name(name: OsString) -> Result<OsString, Error> {
    match name.to_str() {
        Some(text) if text.starts_with(DAGMAR) && !text.contains('/') => Ok(name),
        _ => {
            let name = shown(&name.to_string_lossy());
            let message = format!("DAGMAR_DIR is \"{name}\", not a name that begins with {DAGMAR}");
            Err(Error::new(Code::Usage, message).with_help("export DAGMAR_DIR=.dagmar-mine"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_custom_state_directory_is_in_the_project_root() {
        for good in [".dagmar", ".dagmar-anna"] {
            assert_eq!(check_name(good.into()), Ok(good.into()));
        }
        for bad in ["src", "..", "/tmp/x", ".dagmar/x", ".dagmar/../src"] {
            assert_eq!(check_name(bad.into()).map_err(|error| error.code), Err(Code::Usage));
        }
    }
}
