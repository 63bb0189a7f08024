//! How a checkpoint is stored as a tree.
//!
//! A tree has no place for metadata. So the checkpoint's [`Label`] is encoded in the paths, as in
//! `SLOT/v1-INPUTS-ORIGIN/model.pt`, and a [`trailer`] is appended to the content of each file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, Fence};
use dagmar_storage::BlobSource;
use dagmar_storage::checkpoint::{CheckpointSlot, foreign_tree_error};
use dagmar_storage::tree::{Entry, Existing, Tree, Unpacker};
use tempfile::TempDir;

use super::snapshot::SavedFiles;
use crate::run_as;
use crate::stages::attempts::SCRATCH_MODE;

/// The start of a label. A checkpoint with another one is not restored.
const FORMAT: &str = "v1-";
/// The length of a [`trailer`]: the time, the fence, and the slot's tag.
pub const TRAILER_BYTES: u64 = 8 + 8 + 32;

/// What a checkpoint was made by and from.
#[derive(Clone, Copy)]
pub struct Label {
    pub slot: CheckpointSlot,
    /// The hash of the step's definition, values and artifacts.
    pub inputs: Digest,
    /// The lease of the last attempt that started with an empty directory.
    pub origin: Fence,
}

impl Label {
    /// The directory of the tree that holds all files.
    pub fn directory(&self) -> PathBuf {
        let top = self.slot.top_directory();
        format!("{top}/{FORMAT}{}-{}", self.inputs, self.origin).into()
    }

    /// Reads the label, and checks that all entries are below it and that each file is long enough
    /// to have a trailer.
    pub fn of_tree(slot: CheckpointSlot, tree: &Tree, root: Digest) -> Result<Label, Error> {
        let label = Label::parse(slot, tree).ok_or_else(|| foreign_tree_error(root))?;
        let directory = label.directory();
        if tree
            .entries()
            .iter()
            .all(|entry| is_stored_in(&directory, entry))
        {
            Ok(label)
        } else {
            Err(foreign_tree_error(root))
        }
    }

    /// Reads the label from the second component of the first path.
    fn parse(slot: CheckpointSlot, tree: &Tree) -> Option<Label> {
        let name = tree.entries().first()?.path.iter().nth(1)?.to_str()?;
        let (inputs, origin) = name.strip_prefix(FORMAT)?.split_once('-')?;
        Some(Label {
            slot,
            inputs: Digest::from_hex(inputs)?,
            origin: Fence(origin.parse().ok()?),
        })
    }
}

fn is_stored_in(directory: &Path, entry: &Entry) -> bool {
    let is_inside = entry
        .path
        .parent()
        .is_some_and(|parent| parent.starts_with(directory));
    is_inside
        && entry
            .content()
            .is_none_or(|content| content.size >= TRAILER_BYTES)
}

/// The bytes that are appended to a stored file.
///
/// The modification time is kept because programs find their latest checkpoint by it. The fence and
/// the slot make the blob unique to this attempt, so that freeing the checkpoint cannot delete a
/// blob that something else needs.
pub fn trailer(modified: SystemTime, fence: Fence, slot: CheckpointSlot) -> Vec<u8> {
    let since_epoch = modified.duration_since(SystemTime::UNIX_EPOCH);
    let nanoseconds = since_epoch.unwrap_or_default().as_nanos() as u64;
    [
        &nanoseconds.to_le_bytes()[..],
        &fence.0.to_le_bytes(),
        &slot.tag().0,
    ]
    .concat()
}

/// An unpacked checkpoint, which is removed unless its directory is moved away.
pub struct Restored {
    _staging: TempDir,
    pub directory: PathBuf,
    pub origin: Fence,
    pub files: SavedFiles,
}

impl Restored {
    pub fn unpack(
        source: &dyn BlobSource,
        tree: &Tree,
        label: Label,
        staging: TempDir,
    ) -> Result<Restored, Error> {
        Unpacker::new(source, Existing::ReplaceAll).unpack(tree, staging.path())?;
        let directory = staging.path().join(label.directory());
        let to_error = |error| Error::storage("restore", &directory, &error);
        remove_trailers(tree, staging.path()).map_err(to_error)?;

        run_as::set_mode(&directory, SCRATCH_MODE).map_err(to_error)?;
        if let Some(user) = run_as::current() {
            user.chown_tree(&directory).map_err(to_error)?;
        }
        Ok(Restored {
            files: SavedFiles::of_restored(&directory)?,
            _staging: staging,
            directory,
            origin: label.origin,
        })
    }
}

/// Cuts the trailer off each file and restores its time. Each directory gets the time of its newest
/// file. The tree must have passed [`Label::of_tree`].
fn remove_trailers(tree: &Tree, root: &Path) -> io::Result<()> {
    let mut directories = BTreeMap::new();
    for (path, content) in tree.files() {
        let file = File::options()
            .read(true)
            .write(true)
            .open(root.join(path))?;
        let size = content.size - TRAILER_BYTES;
        let mut nanoseconds = [0; 8];
        file.read_exact_at(&mut nanoseconds, size)?;
        let modified =
            SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::from_le_bytes(nanoseconds));
        file.set_len(size)?;
        file.set_modified(modified)?;

        for directory in path.ancestors().skip(1) {
            let newest = directories.entry(directory).or_insert(modified);
            *newest = modified.max(*newest);
        }
    }

    for (directory, modified) in directories {
        File::open(root.join(directory))?.set_modified(modified)?;
    }
    Ok(())
}
