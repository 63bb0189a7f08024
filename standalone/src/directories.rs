//! Operations on directories, with errors that name the path.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use dagmar_storage::files;
use dagmar_types::error::Error;

use crate::{Project, private_files};

pub(crate) fn canonical(path: &Path) -> Result<PathBuf, Error> {
    path.canonicalize()
        .map_err(|error| Error::storage("find", path, &error))
}

/// Waits for the exclusive lock on a directory. Dropping the result releases it.
pub(crate) fn lock(directory: &Path) -> Result<File, Error> {
    let to_error = |error| Error::storage("lock", directory, &error);
    let file = File::open(directory).map_err(to_error)?;
    file.lock().map_err(to_error)?;
    Ok(file)
}

/// The sorted names in a directory.
pub(crate) fn file_names(directory: &Path) -> Result<Vec<String>, Error> {
    let to_error = |error| Error::storage("read", directory, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(to_error)? {
        let name = entry.map_err(to_error)?.file_name();
        names.push(name.to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Creates a directory in the state directory durably, unless it exists.
pub(crate) fn create_in_state(project: &Project, name: &str) -> Result<PathBuf, Error> {
    let directory = project.state_dir().join(name);
    if !directory.exists() {
        private_files::make_directory(&directory)?;
        files::sync(project.state_dir())?;
    }
    Ok(directory)
}
