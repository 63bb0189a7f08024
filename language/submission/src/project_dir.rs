//! The location of a project and of its state directory.
//!
//! `sdk/python/src/dagmar/authoring/project.py` finds the root by the same rule.
//!
//! The root is the nearest directory, from the working directory upwards, with `.dagmar`,
//! `pyproject.toml` or `.git`. The search never ascends into a home directory, a shared one, or
//! another user's.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_daemon::user;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::project_path;

/// Default name of the state directory, and the required prefix of any other name.
pub const STATE_DIR: &str = ".dagmar";

/// The root of a project has one of these.
const MARKERS: [&str; 3] = [STATE_DIR, "pyproject.toml", ".git"];

/// The mode bit of a directory that several users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// A directory with pipelines and their code, and the user's position in it.
#[derive(Clone, Debug)]
pub struct ProjectDir {
    root: PathBuf,
    state: PathBuf,
    subdirectory: String,
}

impl ProjectDir {
    /// The project in `root`, optionally with a custom name for its state directory.
    pub fn new(root: &Path, state_name: Option<&str>) -> Self {
        ProjectDir {
            root: root.to_owned(),
            state: root.join(state_name.unwrap_or(STATE_DIR)),
            subdirectory: String::new(),
        }
    }

    /// The project that contains a canonical directory. Without one, that directory is the project.
    fn containing(directory: &Path, state_name: Option<&str>) -> Self {
        if let Some(root) = find_root(directory, state_name, &Boundary::of_process())
            && let Some(inside) = directory.strip_prefix(root).ok().and_then(Path::to_str)
        {
            return ProjectDir::new(root, state_name).at(inside);
        }
        ProjectDir::new(directory, state_name)
    }

    /// Whether a canonical directory is the root of a project.
    pub(crate) fn is_root(directory: &Path) -> bool {
        find_root(directory, None, &Boundary::of_process()) == Some(directory)
    }

    /// The project of the working directory. `DAGMAR_DIR` can give the state directory another name,
    /// so that several users can work in one directory.
    pub fn current() -> Result<Self, Error> {
        let directory = std::env::current_dir().map_err(|error| {
            let message = format!("cannot determine the working directory: {error}");
            Error::new(Code::Storage, message).with_help("cd to an existing directory")
        })?;
        let name = std::env::var_os("DAGMAR_DIR")
            .filter(|name| !name.is_empty())
            .map(check_name)
            .transpose()?;
        Ok(ProjectDir::containing(
            &directory,
            name.as_ref().and_then(|name| name.to_str()),
        ))
    }

    /// The working directory as a project of its own, whatever is above it.
    #[must_use]
    pub fn detached(&self) -> Self {
        let state_name = self.state.file_name().and_then(|name| name.to_str());
        ProjectDir::new(&self.working_dir(), state_name)
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The same project, as seen from a directory that is relative to its root.
    #[must_use]
    pub fn at(&self, subdirectory: &str) -> Self {
        ProjectDir {
            subdirectory: subdirectory.to_owned(),
            ..self.clone()
        }
    }

    /// The user's directory, relative to the root; empty for the root itself.
    pub fn subdirectory(&self) -> &str {
        &self.subdirectory
    }

    /// The user's directory, at which the paths in arguments start.
    pub fn working_dir(&self) -> PathBuf {
        let mut directory = self.root.clone();
        directory.extend(Path::new(&self.subdirectory));
        directory
    }

    /// The path from the user's directory to a file whose name starts at the root.
    pub fn path_to(&self, name: &str) -> PathBuf {
        project_path::from_directory(&self.subdirectory, name).into()
    }

    /// Where the local runs are, which are never part of a snapshot. Nothing in it is checked: to
    /// use its contents, open the `Project` of `dagmar-standalone`.
    pub fn state(&self) -> &Path {
        &self.state
    }
}

/// Where the search for a root ends. The files of a project are uploaded and executed, so it must
/// not extend to private files, or to those of other users.
struct Boundary {
    users: Vec<u32>,
    homes: Vec<PathBuf>,
}

impl Boundary {
    fn of_process() -> Self {
        let users = user::own_ids();
        let listed = users.iter().copied().filter_map(user::home_of);
        let homes = listed
            .chain(std::env::home_dir())
            .filter_map(|home| home.canonicalize().ok())
            .collect();
        Boundary { users, homes }
    }

    fn is_home(&self, directory: &Path) -> bool {
        self.homes.iter().any(|home| home == directory)
    }

    fn may_ascend_to(&self, directory: &Path) -> bool {
        let (Some(name), Ok(metadata)) = (directory.file_name(), directory.metadata()) else {
            return false;
        };
        // Workspaces of steps are below `.dagmar`. A command that runs in one must not find the
        // project that owns this state directory.
        let is_state = name.as_encoded_bytes().starts_with(STATE_DIR.as_bytes());
        let is_own = self.users.contains(&metadata.uid()) && metadata.mode() & STICKY == 0;
        is_own && !is_state && !self.is_home(directory)
    }
}

fn find_root<'a>(
    start: &'a Path,
    state_name: Option<&str>,
    boundary: &Boundary,
) -> Option<&'a Path> {
    let mut directory = start;
    while !has_marker(directory, state_name) {
        let parent = directory.parent()?;
        if boundary.is_home(directory) || !boundary.may_ascend_to(parent) {
            return None;
        }
        directory = parent;
    }
    Some(directory)
}

fn has_marker(directory: &Path, state_name: Option<&str>) -> bool {
    let mut names = MARKERS.into_iter().chain(state_name);
    names.any(|name| directory.join(name).symlink_metadata().is_ok())
}

/// Validates a name from `DAGMAR_DIR`. The required prefix keeps it from naming a user directory.
fn check_name(name: OsString) -> Result<OsString, Error> {
    match name.to_str() {
        Some(text) if text.starts_with(STATE_DIR) && !text.contains('/') => Ok(name),
        _ => {
            let name = sanitize(&name.to_string_lossy());
            let message = format!(
                "DAGMAR_DIR must be a directory name that starts with {STATE_DIR} (got \
                 \"{name}\")"
            );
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
            assert_eq!(
                check_name(bad.into()).map_err(|error| error.code),
                Err(Code::Usage)
            );
        }
    }
}
