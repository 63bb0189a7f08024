//! Runs without a server: their directories, their owners, and their archives.

pub mod brought;
pub mod client;
pub mod code;
pub mod copies;
pub mod damage;
pub mod embedded;
pub mod git;
pub mod in_place;
pub mod live;
pub mod logs;
pub mod owner;
mod private;
pub mod sent;
mod socket;
pub mod sources;
pub mod still;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use dagmar_common::problem::{Code, Problem, shown};
use dagmar_coordinator::files;
use dagmar_coordinator::history::History;
use dagmar_worker::path_locks::LockDirectories;

pub use dagmar_common::ids::check_run_id;

/// Name of the catalog in the state directory.
const CATALOG: &str = "catalog";

/// Name of the directory of mutexes in the state directory.
const MUTEXES: &str = "mutexes";

/// Name of the directory of path locks in the state directory.
const PATH_LOCKS: &str = "path-locks";

/// Name of the state directory, and beginning of every other name that it may have.
const DAGMAR: &str = ".dagmar";

/// A directory with pipelines and its `.dagmar`.
#[derive(Clone, Debug)]
pub struct Project {
    root: PathBuf,
    /// Holds everything that is stored of runs.
    dagmar: PathBuf,
}

impl Project {
    pub fn at(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        let dagmar = root.join(DAGMAR);
        Project { root, dagmar }
    }

    /// Opens the working directory. `DAGMAR_DIR` can give the state directory another name, so that
    /// several users can work in one directory.
    pub fn here() -> Result<Self, Problem> {
        let root = std::env::current_dir().map_err(|error| {
            let message = format!("the working directory cannot be found: {error}");
            Problem::new(Code::Storage, message).try_this("cd to an existing directory")
        })?;
        match std::env::var_os("DAGMAR_DIR").filter(|name| !name.is_empty()) {
            Some(name) => Ok(Project { dagmar: root.join(check_name(name)?), root }),
            None => Ok(Project::at(root)),
        }
    }

    /// Opens another directory, whose state directory can have another name, too.
    pub fn with_state(root: &Path, name: Option<&str>) -> Self {
        Project { root: root.to_owned(), dagmar: root.join(name.unwrap_or(DAGMAR)) }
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

    /// The files that steps hand on, shared by all runs of this directory.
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

    /// Refuses the state directory of another user, and closes our own to all others.
    pub fn check_owner(&self) -> Result<(), Problem> {
        private::check_owner(&self.dagmar)
    }

    /// Under `sudo`, lets what is written here belong to the caller, if the directory does.
    pub fn make_files_for_caller(&self) {
        let directory = if self.dagmar.exists() { &self.dagmar } else { &self.root };
        private::make_files_for_caller(directory);
    }

    /// Creates the directories and excludes them from git.
    pub fn prepare(&self) -> Result<(), Problem> {
        let is_new = !self.dagmar.exists();
        private::make_directory(&self.dagmar)?;
        self.check_owner()?;
        private::make_directory(&self.live())?;
        private::make_directory(&self.history().runs())?;
        let index = self.history().index();
        private::open(&index).map_err(|error| Problem::storage("open", &index, &error))?;
        let ignore = self.dagmar().join(".gitignore");
        if !ignore.exists() {
            std::fs::write(&ignore, "*\n").map_err(|e| Problem::storage("write", &ignore, &e))?;
            // Once, so that no power failure takes the directory of the first run.
            files::sync_all(&[self.root.clone(), self.dagmar.clone()])?;
        }
        if is_new {
            // Else a power failure could take the first run that is acknowledged here.
            files::sync_all(&[self.dagmar.clone(), self.root.clone()])?;
        }
        Ok(())
    }
}

fn lock_directories(project: &Path, state: &Path) -> LockDirectories {
    let (claims, mutexes) = (state.join(PATH_LOCKS), state.join(MUTEXES));
    LockDirectories { project: project.to_owned(), claims, mutexes }
}

/// Checks a name from `DAGMAR_DIR`. The beginning keeps it from meaning a directory of the user's.
fn check_name(name: OsString) -> Result<OsString, Problem> {
    match name.to_str() {
        Some(text) if text.starts_with(DAGMAR) && !text.contains('/') => Ok(name),
        _ => {
            let name = shown(&name.to_string_lossy());
            let message = format!("DAGMAR_DIR is \"{name}\", not a name that begins with {DAGMAR}");
            Err(Problem::new(Code::Usage, message).try_this("export DAGMAR_DIR=.dagmar-mine"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_state_directory_lies_beside_the_pipelines() {
        for good in [".dagmar", ".dagmar-anna"] {
            assert_eq!(check_name(good.into()), Ok(good.into()));
        }
        for bad in ["src", "..", "/tmp/x", ".dagmar/x", ".dagmar/../src"] {
            assert_eq!(check_name(bad.into()).map_err(|problem| problem.code), Err(Code::Usage));
        }
    }
}
