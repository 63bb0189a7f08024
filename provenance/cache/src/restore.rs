//! Repeats the writes of a traced step.
//!
//! On a cache hit the step does not run, but later steps expect its files. The directory may be the
//! user's working tree, so [`Restoration::plan`] first checks, without changing anything, that
//! every write can be repeated and that none destroys the only copy of a file.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use dagmar_inputs::FileView;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{
    BYTECODE_DIR, FileState, Salt, TracedPath, Write, is_bytecode_file, written_state,
};
use dagmar_storage::tree::{Entry, Existing, Tree, Unpacker, escapes_directory};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use thiserror::Error;

/// Why the writes of a step cannot be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Conflict {
    #[error("restoring {0} would lose content that is not in the catalog")]
    WouldLose(TracedPath),
    #[error("{0}, which the step wrote, has changed and is not stored")]
    NotStored(TracedPath),
    #[error("cannot check {0}")]
    Unknown(TracedPath),
    #[error("{0} is not as the step found it before writing there")]
    NotAsFound(TracedPath),
    #[error("{0} has changed since the step wrote it")]
    NotAsLeft(TracedPath),
    #[error("the step updates {0}, which has changed or is gone")]
    Updated(TracedPath),
    #[error("the step updates {0}, and this result is not from its latest execution")]
    NotLatest(TracedPath),
    #[error("another step or item has left {0}")]
    AlreadyUsed(TracedPath),
}

/// The changes that make a directory look as if a step had just run in it.
#[derive(Debug, Default)]
pub struct Restoration {
    /// Sorted by path.
    writes: Vec<PlannedWrite>,
    files: Vec<Entry>,
}

#[derive(Debug)]
struct PlannedWrite {
    write: Write,
    /// Whether what is at the path now must be removed first.
    needs_removal: bool,
}

impl Restoration {
    /// Plans the `writes` of a trace, which must be sorted by path. `stored` has the contents that
    /// the step wrote. `is_in_catalog` says whether the catalog has a copy of the content that is
    /// at a path now. `salt` is that of the trace, if known.
    pub fn plan(
        writes: &[Write],
        stored: &Tree,
        view: &dyn FileView,
        salt: Option<&Salt>,
        is_in_catalog: &dyn Fn(&TracedPath, Digest) -> bool,
    ) -> Result<Restoration, Conflict> {
        let mut restoration = Restoration::default();
        for write in writes {
            let path = &write.path;
            let unknown = || Conflict::Unknown(path.clone());
            let current = view.state(path).ok_or_else(unknown)?;
            if write.state.matches(&current, salt).ok_or_else(unknown)? {
                continue;
            }

            let stored_file = stored_file(write, stored);
            if !is_repeatable(write, stored_file) {
                return Err(Conflict::NotStored(path.clone()));
            }
            match &current {
                FileState::Absent | FileState::Link(_) => {}
                FileState::File { hash, .. } if is_in_catalog(path, *hash) => {}
                FileState::Directory => check_entries_are_deleted(path, writes, view)?,
                _ => return Err(Conflict::WouldLose(path.clone())),
            }

            // Unpacking replaces a file or a link atomically. Any other change needs a free path.
            let is_replaced = stored_file.is_some() && current != FileState::Directory;
            restoration.writes.push(PlannedWrite {
                write: write.clone(),
                needs_removal: current != FileState::Absent && !is_replaced,
            });
            restoration.files.extend(stored_file.cloned());
        }
        Ok(restoration)
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn paths(&self) -> impl Iterator<Item = &TracedPath> {
        self.writes.iter().map(|planned| &planned.write.path)
    }

    /// The files whose contents are needed.
    pub fn files(&self) -> &[Entry] {
        &self.files
    }

    /// Changes nothing outside `project`, whatever links it contains.
    pub fn apply(self, source: &dyn BlobSource, project: &Path) -> Result<(), Error> {
        if self.is_empty() {
            return Ok(());
        }
        let project = project
            .canonicalize()
            .map_err(|error| Error::storage("find", project, &error))?;
        // In reverse, so that a directory is empty when it is removed.
        for planned in self.writes.iter().rev() {
            if !planned.needs_removal {
                continue;
            }
            let path = locate(&project, &planned.write.path)?;
            remove(&path).map_err(|error| Error::storage("remove", &path, &error))?;
        }

        if !self.files.is_empty() {
            Unpacker::new(source, Existing::ReplaceFiles)
                .unpack(&Tree::new(self.files)?, &project)?;
        }
        // What unpacking leaves to do: directories, links and exact permissions.
        for PlannedWrite { write, .. } in &self.writes {
            let path = locate(&project, &write.path)?;
            let written = match &write.state {
                FileState::Directory => fs::create_dir_all(&path),
                FileState::Link(target) => fs::create_dir_all(path.parent().unwrap_or(&project))
                    .and_then(|()| symlink(OsStr::from_bytes(target), &path)),
                // `set_permissions` would follow a link. The mask drops setuid and similar bits.
                FileState::File { .. } if !path.is_symlink() => fs::set_permissions(
                    &path,
                    Permissions::from_mode(u32::from(write.mode) & 0o777),
                ),
                _ => Ok(()),
            };
            written.map_err(|error| Error::storage("write", &path, &error))?;
        }
        Ok(())
    }
}

/// The entry of `stored` that has the content of a write, if that content is available.
fn stored_file<'a>(write: &Write, stored: &'a Tree) -> Option<&'a Entry> {
    let entry = stored.get(write.path.as_path())?;
    let content = entry.content()?;
    (content.is_available() && write.state.hash() == Some(content.hash)).then_some(entry)
}

fn is_repeatable(write: &Write, stored_file: Option<&Entry>) -> bool {
    let is_below_project = write.path.is_in_project() && write.path.as_path() != Path::new("");
    let needs_content = !matches!(
        write.state,
        FileState::Absent | FileState::Directory | FileState::Link(_)
    );
    is_below_project && (!needs_content || stored_file.is_some())
}

/// A directory may be removed only if the step also deleted every entry that it has now.
fn check_entries_are_deleted(
    directory: &TracedPath,
    sorted_writes: &[Write],
    view: &dyn FileView,
) -> Result<(), Conflict> {
    let names = view
        .list(directory)
        .ok_or_else(|| Conflict::Unknown(directory.clone()))?;
    for name in &names {
        let path = directory.join(name);
        // No trace has the removal of bytecode, which Python can make again.
        if !name.is_directory() && is_bytecode_file(path.as_path()) {
            continue;
        }
        if name.is_directory() && name.as_os_str() == BYTECODE_DIR {
            check_entries_are_deleted(&path, sorted_writes, view)?;
            continue;
        }

        if written_state(sorted_writes, &path) != Some(&FileState::Absent) {
            return Err(Conflict::WouldLose(path));
        }
    }
    Ok(())
}

/// The place of a path in the canonical directory `project`. Fails if a link leads out of it.
fn locate(project: &Path, path: &TracedPath) -> Result<PathBuf, Error> {
    let location = project.join(path.as_path());
    // The parent may not exist yet, so check the nearest ancestor that does.
    let nearest = location
        .ancestors()
        .skip(1)
        .find_map(|dir| dir.canonicalize().ok());
    if nearest.is_some_and(|dir| dir.starts_with(project)) {
        Ok(location)
    } else {
        Err(escapes_directory(path.as_path()))
    }
}

/// Removes a file, a link, or a directory that holds at most bytecode.
fn remove(path: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(path)?.is_dir() {
        return fs::remove_file(path);
    }
    // If this fails, so does the removal of the directory.
    let _ = fs::remove_dir_all(path.join(BYTECODE_DIR));
    fs::remove_dir(path)
}
