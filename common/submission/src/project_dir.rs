//! The location of a project and of its state directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use dagmar_common::error::{Code, Error, sanitize};

/// Default name of the state directory, and the required prefix of any other name.
pub const STATE_DIR: &str = ".dagmar";

/// A directory with pipelines and their code.
#[derive(Clone, Debug)]
pub struct ProjectDir {
    root: PathBuf,
    state: PathBuf,
}

impl ProjectDir {
    /// The project in `root`, optionally with a custom name for its state directory.
    pub fn new(root: &Path, state_name: Option<&str>) -> Self {
        ProjectDir {
            root: root.to_owned(),
            state: root.join(state_name.unwrap_or(STATE_DIR)),
        }
    }

    /// The working directory. `DAGMAR_DIR` can give the state directory another name, so that
    /// several users can work in one directory.
    pub fn current() -> Result<Self, Error> {
        let root = std::env::current_dir().map_err(|error| {
            let message = format!("cannot determine the working directory: {error}");
            Error::new(Code::Storage, message).with_help("cd to an existing directory")
        })?;
        let name = std::env::var_os("DAGMAR_DIR")
            .filter(|name| !name.is_empty())
            .map(check_name)
            .transpose()?;
        Ok(ProjectDir::new(
            &root,
            name.as_ref().and_then(|name| name.to_str()),
        ))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Where the local runs are, which are never part of a snapshot. Nothing in it is checked: to
    /// use its contents, open the `Project` of `dagmar-standalone`.
    pub fn state(&self) -> &Path {
        &self.state
    }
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
