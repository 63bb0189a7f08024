//! A temporary directory that replaces the working tree for a run that uses recorded code.
//!
//! For example, a reproduction of `/srv/a/project` runs in
//! `.dagmar/live/RUN/project/srv/a/project`. Here `.dagmar/live/RUN/project` stands for `/`. So a
//! path such as `../data` finds only what was put below that root for this run.
//!
//! The root is in the run's live directory, so it survives an interruption and ends with the run.

mod local_copies;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use dagmar_agent::executor::process::ExecutorConfig;
use dagmar_storage::code_snapshot::create_base_dir;
use dagmar_storage::tree::{Existing, Tree, Unpacker, escapes_directory};
use dagmar_storage::{BlobSource, files, hash, regular_file};
use dagmar_types::context::FreshDirectory;
use dagmar_types::data::{display_path, is_plain_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::inherited_variables::GIT_CEILING;

use crate::directories::canonical;
use crate::embedded::set_variable;
use crate::live_directory::LiveRun;

/// The name of the root in the live directory.
pub(crate) const DIRECTORY: &str = "project";

/// The file that holds the path of the fresh directory, relative to the root. It also shows that
/// the run has a fresh directory: even if a step deletes that, `resume` must not use the working
/// tree.
const MARKER: &str = "fresh";

/// The directory in which steps without a code snapshot run.
pub(crate) fn steps_directory(live: &LiveRun) -> PathBuf {
    let marker = live.dir().join(MARKER);
    if !marker.exists() {
        return live.project().to_owned();
    }
    let path = PathBuf::from(OsString::from_vec(fs::read(marker).unwrap_or_default()));
    let root = live.dir().join(DIRECTORY);
    // A damaged or forged marker must not lead out of the root.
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
    let working_tree = canonical(live.project())?;
    let path_in_root = working_tree.strip_prefix("/").unwrap_or(&working_tree);
    files::replace_durably(
        &live.dir().join(MARKER),
        path_in_root.as_os_str().as_bytes(),
    )?;
    let root = canonical(live.dir())?.join(DIRECTORY);
    if let Some(outside_files) = contents.outside_files {
        Unpacker::new(blobs, Existing::ReplaceAll)
            .unpack(&Tree::load_root(blobs, outside_files)?, &root)?;
    }

    let directory = root.join(path_in_root);
    files::create_dir_all(directory.parent().unwrap_or(&root))?;
    fill(blobs, contents, &working_tree, &directory)?;
    for (path, source) in &contents.local_files {
        let location = working_tree.join(path);
        let path = location.strip_prefix("/").unwrap_or(&location);
        local_copies::install(Path::new(source), &root, path, &contents.commit)?;
    }
    // Links come last, so that no file is written through them.
    create_links(contents, &directory)?;
    create_base_dir(blobs, &directory, base_dir)?;
    for path in &contents.outside_links {
        let link = prepare_path(&root, Path::new(path))?;
        symlink(Path::new("/").join(path), &link)
            .map_err(|error| Error::storage("create", &link, &error))?;
    }
    Ok(())
}

/// Creates the recorded files of the project in `directory`.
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
    let (stored, hash_only): (Vec<_>, Vec<_>) =
        entries.partition(|entry| entry.content().is_none_or(|content| content.is_available()));
    Unpacker::new(blobs, Existing::ReplaceAll).unpack(&Tree::new(stored)?, directory)?;
    let directory = canonical(directory)?;

    // Files that were recorded only by hash come from the working tree. Hash the copy, since the
    // original could change at any moment.
    for (path, content) in Tree::new(hash_only)?.files() {
        let from = working_tree.join(path);
        let to = prepare_path(&directory, path)?;
        let mode = if content.is_executable { 0o777 } else { 0o666 };
        let copied_hash = copy(&from, &to, mode)
            .and_then(|()| hash(File::open(&to)?))
            .map_err(|error| Error::storage("copy", &from, &error))?;
        if copied_hash != content.hash {
            let message = format!("{} has changed, and is not stored", display_path(path));
            return Err(Error::new(Code::FilesMissing, message));
        }
    }

    Ok(())
}

/// Creates the links that leave the project, except where the user has supplied files instead.
fn create_links(contents: &FreshDirectory, directory: &Path) -> Result<(), Error> {
    for (path, target) in &contents.links {
        let link = prepare_path(directory, Path::new(path))?;
        // A link is harmless only at its recorded depth, which another link could change.
        let parent = link.parent().unwrap_or(directory);
        if !parent.canonicalize().is_ok_and(|found| found == parent) {
            return Err(escapes_directory(Path::new(path)));
        }
        if !link.exists() {
            symlink(target, &link).map_err(|error| Error::storage("create", &link, &error))?;
        }
    }
    Ok(())
}

/// The live directory is usually inside the user's checkout. This keeps git from finding that, where
/// a step could read or change it.
pub(crate) fn hide_outer_repository(config: &mut ExecutorConfig, live_dir: &Path) {
    let ceiling = live_dir
        .canonicalize()
        .unwrap_or_else(|_| live_dir.to_owned());
    set_variable(config, GIT_CEILING, ceiling.into());
    config.pass_env.withheld.retain(|name| name != GIT_CEILING);
}

/// Joins `path` to the canonical `directory`, and creates the parents of the result. The path may
/// come from an imported run, so it is refused if `..` or a link leads out of `directory`.
pub(crate) fn prepare_path(directory: &Path, path: &Path) -> Result<PathBuf, Error> {
    let location = directory.join(path);
    let existing_ancestor = location
        .ancestors()
        .skip(1)
        .find_map(|parent| parent.canonicalize().ok());
    if !is_plain_path(path)
        || !existing_ancestor.is_some_and(|parent| parent.starts_with(directory))
    {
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
            let directory = temp.path().canonicalize().unwrap().join(name);
            fs::create_dir(&directory).unwrap();
            let error = create_links(&contents, &directory).unwrap_err();
            assert_eq!(error.code, Code::BadProject);
        }
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}
