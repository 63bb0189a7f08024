//! The directory in which a run with recorded code runs in place, instead of the working tree.
//!
//! It is part of the run's live directory, so it survives an interruption and ends with the run.
//! It has the path of the working tree below a root of its own, so that a relative path that leaves
//! it finds only what was put there.
//!
//! For example, a reproduction of `/home/a/project` runs in
//! `.dagmar/live/RUN/project/home/a/project`.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use dagmar_common::context::FreshDirectory;
use dagmar_common::data::{display_path, is_plain_path};
use dagmar_common::error::{Code, Error};
use dagmar_storage::code_snapshot::create_base_dir;
use dagmar_storage::tree::{Existing, Tree, Unpacker, escapes_directory};
use dagmar_storage::{BlobSource, files, hash, regular_file};

use crate::live_directory::LiveRun;

pub(crate) const DIRECTORY: &str = "project";

/// Has the path of the directory below [`DIRECTORY`]. A file of its own, so that a step that deletes
/// the directory does not lead `resume` to the working tree.
const MARKER: &str = "fresh";

/// The directory in which steps without a code snapshot run.
pub(crate) fn steps_directory(live: &LiveRun) -> PathBuf {
    let marker = live.dir().join(MARKER);
    if !marker.exists() {
        return live.project().to_owned();
    }
    let path = PathBuf::from(OsString::from_vec(fs::read(marker).unwrap_or_default()));
    let root = live.dir().join(DIRECTORY);
    if is_plain_path(&path) {
        root.join(path)
    } else {
        root
    }
}

pub(crate) fn create(
    blobs: &dyn BlobSource,
    live: &LiveRun,
    contents: &FreshDirectory,
    base_dir: &str,
) -> Result<(), Error> {
    let canonical = |path: &Path| {
        path.canonicalize()
            .map_err(|error| Error::storage("find", path, &error))
    };
    let working_tree = canonical(live.project())?;
    let nested = working_tree.strip_prefix("/").unwrap_or(&working_tree);
    files::replace_durably(&live.dir().join(MARKER), nested.as_os_str().as_bytes())?;
    let root = canonical(live.dir())?.join(DIRECTORY);
    if let Some(files) = contents.outside_files {
        Unpacker::new(blobs, Existing::ReplaceAll)
            .unpack(&Tree::load_root(blobs, files)?, &root)?;
    }

    files::create_dir_all(root.join(nested).parent().unwrap_or(&root))?;
    fill(blobs, contents, &working_tree, &root.join(nested))?;
    create_base_dir(blobs, &root.join(nested), base_dir)?;
    for path in &contents.outside_links {
        let link = new_path(&root, Path::new(path))?;
        symlink(Path::new("/").join(path), &link)
            .map_err(|error| Error::storage("create", &link, &error))?;
    }
    Ok(())
}

fn fill(
    blobs: &dyn BlobSource,
    contents: &FreshDirectory,
    working_tree: &Path,
    directory: &Path,
) -> Result<(), Error> {
    let tree = contents
        .files
        .map(|root| Tree::load_root(blobs, root))
        .transpose()?;
    let entries = tree.unwrap_or_default().into_entries().into_iter();
    let (stored, hashed): (Vec<_>, Vec<_>) =
        entries.partition(|entry| entry.content().is_none_or(|content| content.is_available()));
    Unpacker::new(blobs, Existing::ReplaceAll).unpack(&Tree::new(stored)?, directory)?;
    let directory = directory
        .canonicalize()
        .map_err(|error| Error::storage("find", directory, &error))?;

    // Files that were recorded only by hash come from the working tree. Hash the copy, since the
    // original could change at any moment.
    for (path, content) in Tree::new(hashed)?.files() {
        let from = working_tree.join(path);
        let to = new_path(&directory, path)?;
        let copied = copy(
            &from,
            &to,
            if content.is_executable { 0o777 } else { 0o666 },
        );
        let found = copied.and_then(|()| hash(File::open(&to)?));
        if found.map_err(|error| Error::storage("copy", &from, &error))? != content.hash {
            let message = format!("{} has changed, and is not stored", display_path(path));
            return Err(Error::new(Code::FilesMissing, message));
        }
    }

    for path in &contents.credential_paths {
        copy_credentials(working_tree, &directory, Path::new(path))?;
    }
    // These links leave the project. They come last, so that no file is written through them.
    for (path, target) in &contents.links {
        let link = new_path(&directory, Path::new(path))?;
        symlink(target, &link).map_err(|error| Error::storage("create", &link, &error))?;
    }
    Ok(())
}

/// Copies a file or a directory, unless the working tree lacks it or the snapshot has it.
fn copy_credentials(working_tree: &Path, directory: &Path, path: &Path) -> Result<(), Error> {
    let from = working_tree.join(path);
    if from.is_file() {
        return match copy(&from, &new_path(directory, path)?, 0o600) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::AlreadyExists | ErrorKind::PermissionDenied
                ) =>
            {
                Ok(())
            }
            copied => copied.map_err(|error| Error::storage("copy", &from, &error)),
        };
    }

    for entry in fs::read_dir(&from).into_iter().flatten().flatten() {
        // A link to a directory could lead in a circle.
        if entry.path().is_symlink() && entry.path().is_dir() {
            continue;
        }
        copy_credentials(working_tree, directory, &path.join(entry.file_name()))?;
    }
    Ok(())
}

/// Creates the parents of a path in the canonical `directory`. The path may come from an imported
/// run, so it must not lead elsewhere.
fn new_path(directory: &Path, path: &Path) -> Result<PathBuf, Error> {
    let location = directory.join(path);
    let nearest = location
        .ancestors()
        .skip(1)
        .find_map(|parent| parent.canonicalize().ok());
    if !is_plain_path(path) || !nearest.is_some_and(|parent| parent.starts_with(directory)) {
        return Err(escapes_directory(path));
    }
    files::create_dir_all(location.parent().unwrap_or(directory))?;
    Ok(location)
}

/// Makes a reflink where the file system can, but never a hard link, through which a step would
/// change the user's file.
fn copy(from: &Path, to: &Path, mode: u32) -> io::Result<()> {
    let mut from = regular_file::open(from)?;
    let mut to = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(to)?;
    io::copy(&mut from, &mut to).map(drop)
}

#[cfg(test)]
mod tests {
    use dagmar_storage::NoBlobs;

    use super::*;

    #[test]
    fn nothing_is_created_outside_the_directory() {
        let temp = tempfile::tempdir().unwrap();
        let outside = temp.path().join("outside");
        fs::create_dir(&outside).unwrap();
        let target = outside.display().to_string();
        for (name, path) in [("dots", "../outside/x"), ("link", "a/x")] {
            let links = [
                ("a".to_owned(), target.clone()),
                (path.to_owned(), "y".to_owned()),
            ];
            let contents = FreshDirectory {
                links: links.into(),
                ..FreshDirectory::default()
            };
            let error =
                fill(&NoBlobs, &contents, temp.path(), &temp.path().join(name)).unwrap_err();
            assert_eq!(error.code, Code::BadProject);
        }
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}
