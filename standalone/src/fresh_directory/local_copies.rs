//! Copies files of this machine into the temporary directory of a run that uses recorded code:
//! credentials, git repositories, and whatever the user supplies with `--input`.
//!
//! Steps get copies, so that they cannot change the user's files. Each destination is a `path`
//! below the canonical `root` of that directory.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use dagmar_storage::files;
use dagmar_submission::git;
use dagmar_types::error::Error;
use walkdir::WalkDir;

use super::{copy, prepare_path};

/// Copies a file or a directory over the recorded files. A repository is reset to `commit`.
pub(super) fn install(source: &Path, root: &Path, path: &Path, commit: &str) -> Result<(), Error> {
    if !path.ends_with(".git") {
        return copy_tree(source, root, path, |_, _| false);
    }
    let git_dir = copy_repository(source, root, path)?;
    // The repository may lack the commit. The steps then get it as it is.
    if let Err(error) = git::reset_copy(&git_dir, commit) {
        tracing::debug!(%error, "cannot reset the copy of a repository");
    }
    Ok(())
}

/// Makes a repository that does not refer to the user's, and returns its location.
fn copy_repository(source: &Path, root: &Path, path: &Path) -> Result<PathBuf, Error> {
    let git_dir = prepare_path(root, path)?;
    // A forged record could bring files that redirect git to another repository.
    remove(&git_dir)?;

    // In a submodule or a linked worktree, `.git` is a file that points to the real directory. A
    // worktree's directory has only its own state, and its `commondir` points to the rest.
    let own = read_pointer(source, "gitdir: ").unwrap_or_else(|| source.to_owned());
    if let Some(common) = read_pointer(&own.join("commondir"), "") {
        copy_tree(&common, root, path, is_git_object)?;
    }
    copy_tree(&own, root, path, is_git_object)?;
    for pointer in ["commondir", "gitdir", "worktrees", "config.worktree"] {
        remove(&git_dir.join(pointer))?;
    }

    // The configuration can name the user's checkout too. Its last value of a key counts.
    let config = git_dir.join("config");
    let mut text = files::read_if_exists(&config)?.unwrap_or_default();
    text.extend_from_slice(b"\n[core]\nbare = false\nworktree = ..\n");
    files::replace_unsynced(&config, &text)?;
    Ok(git_dir)
}

/// Reads the path that follows `prefix` in a file, and resolves it from that file's directory.
fn read_pointer(file: &Path, prefix: &str) -> Option<PathBuf> {
    let text = fs::read_to_string(file).ok()?;
    Some(file.parent()?.join(text.strip_prefix(prefix)?.trim_end()))
}

/// Selects the files of a repository that are hard-linked instead of copied. Objects are most of
/// its size, and git never changes them.
fn is_git_object(path: &Path, metadata: &Metadata) -> bool {
    let is_object = path.starts_with("objects") && metadata.permissions().readonly();
    is_object || path.starts_with("lfs/objects")
}

/// `is_immutable` selects the files, by their paths in `source`, for which a hard link is enough.
fn copy_tree(
    source: &Path,
    root: &Path,
    path: &Path,
    is_immutable: fn(&Path, &Metadata) -> bool,
) -> Result<(), Error> {
    // A directory that contains the destination would be copied without end.
    let is_safe_to_enter = |dir: &Path| dir.canonicalize().is_ok_and(|dir| !root.starts_with(dir));
    let entries = WalkDir::new(source)
        .follow_links(true)
        .into_iter()
        .filter_entry(|entry| !entry.file_type().is_dir() || is_safe_to_enter(entry.path()));
    // This skips dangling links, cycles and unreadable directories, which no step could read.
    for entry in entries.flatten() {
        let from = entry.path();
        let (Ok(relative), Ok(metadata)) = (from.strip_prefix(source), entry.metadata()) else {
            continue;
        };
        let to = prepare_path(root, &PathBuf::from_iter(path.iter().chain(relative)))?;
        if metadata.is_dir() && !to.is_dir() {
            remove(&to)?;
            files::create_private_dir(&to)?;
        } else if metadata.is_file() {
            remove(&to)?;
            let is_linked = is_immutable(relative, &metadata)
                && !entry.path_is_symlink()
                && fs::hard_link(from, &to).is_ok();
            if !is_linked {
                copy_privately(from, &to, &metadata)?;
            }
        }
    }
    Ok(())
}

fn copy_privately(from: &Path, to: &Path, metadata: &Metadata) -> Result<(), Error> {
    let executable_bit = metadata.permissions().mode() & 0o100;
    match copy(from, to, 0o600 | executable_bit) {
        // The project may have credentials of another user, which the steps could not read either.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        copied => copied.map_err(|error| Error::storage("copy", from, &error)),
    }
}

/// Removes whatever is at a location, without following a link.
fn remove(location: &Path) -> Result<(), Error> {
    if location
        .symlink_metadata()
        .is_ok_and(|found| found.is_dir())
    {
        fs::remove_dir_all(location).map_err(|error| Error::storage("remove", location, &error))
    } else {
        files::remove_if_exists(location)
    }
}
