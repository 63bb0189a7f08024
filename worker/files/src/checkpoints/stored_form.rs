//! How a checkpoint is stored as a tree.
//!
//! A tree has no place for metadata. So the checkpoint's [`Label`] is encoded in the paths, as in
//! `checkpoint-TAG/v2-INPUTS-ORIGIN/files/model.pt`, and a [`trailer`] is appended to each file.
//!
//! A large file has only its trailer there. Its content is in `pieces/model.pt/00000000` and so on,
//! each followed by a tag for the run and the step. A piece depends neither on the time of the file
//! nor on the attempt, so it is uploaded only once. The tag keeps anything else from sharing it.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dagmar_environment::host::run_as;
use dagmar_storage::BlobSource;
use dagmar_storage::checkpoint::{CheckpointOwner, foreign_tree_error};
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::transfer::WHOLE_BYTES_MAX;
use dagmar_storage::tree::{Entry, Existing, Tree, Unpacker};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::FileContent;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use tempfile::TempDir;

use super::snapshot::SavedFiles;
use crate::attempts::SCRATCH_MODE;

/// The start of a label. A checkpoint with another one is not restored.
const FORMAT: &str = "v2-";
/// The length of a [`trailer`]: the time and the step's tag.
pub const TRAILER_BYTES: u64 = 8 + TAG_BYTES;
pub const TAG_BYTES: u64 = 32;
/// A shared store would split a larger piece into chunks, most of which would lack the tag.
pub const PIECE_BYTES: u64 = WHOLE_BYTES_MAX - TAG_BYTES;

/// What a checkpoint was made by and from.
#[derive(Clone, Copy)]
pub struct Label {
    pub(crate) owner: CheckpointOwner,
    /// The hash of the step's definition, values and artifacts.
    pub(crate) inputs: Digest,
    /// The lease of the last attempt that started with an empty directory.
    pub(crate) origin: Fence,
}

impl Label {
    /// The directory of the tree that stands for `$DAGMAR_CHECKPOINT`.
    pub fn files(&self) -> PathBuf {
        self.directory().join("files")
    }

    /// The directory of the tree that has a directory with the pieces of each large file.
    pub fn pieces(&self) -> PathBuf {
        self.directory().join("pieces")
    }

    fn directory(&self) -> PathBuf {
        let top = self.owner.top_directory();
        format!("{top}/{FORMAT}{}-{}", self.inputs, self.origin).into()
    }

    /// Reads the label, and checks that all entries are below it and that each file is long enough
    /// to have a trailer.
    pub fn of_tree(owner: CheckpointOwner, tree: &Tree, root: Digest) -> Result<Label, Error> {
        let label = Label::parse(owner, tree).ok_or_else(|| foreign_tree_error(root))?;
        let files = label.files();
        let pieces = label.pieces();
        let is_valid = |entry| {
            is_stored_in(&files, entry, TRAILER_BYTES) || is_stored_in(&pieces, entry, TAG_BYTES)
        };
        if tree.entries().iter().all(is_valid) {
            Ok(label)
        } else {
            Err(foreign_tree_error(root))
        }
    }

    /// Reads the label from the second component of the first path.
    fn parse(owner: CheckpointOwner, tree: &Tree) -> Option<Label> {
        let name = tree.entries().first()?.path.iter().nth(1)?.to_str()?;
        let (inputs, origin) = name.strip_prefix(FORMAT)?.split_once('-')?;
        Some(Label {
            owner,
            inputs: Digest::from_hex(inputs)?,
            origin: Fence(origin.parse().ok()?),
        })
    }
}

fn is_stored_in(directory: &Path, entry: &Entry, size_min: u64) -> bool {
    let is_inside = entry
        .path
        .parent()
        .is_some_and(|parent| parent.starts_with(directory));
    is_inside
        && entry
            .content()
            .is_none_or(|content| content.size >= size_min)
}

/// The bytes that are appended to a stored file.
///
/// The modification time is kept because programs find their latest checkpoint by it. The tag makes
/// the blob unique to this step, so that freeing the checkpoint cannot delete a blob that
/// something else needs.
pub fn trailer(modified: SystemTime, owner: CheckpointOwner) -> Vec<u8> {
    let since_epoch = modified.duration_since(SystemTime::UNIX_EPOCH);
    let nanoseconds = since_epoch.unwrap_or_default().as_nanos() as u64;
    [&nanoseconds.to_le_bytes()[..], &owner.tag().0].concat()
}

/// An unpacked checkpoint, which is removed unless its directory is moved away.
pub struct Restored {
    _staging: TempDir,
    pub(crate) directory: PathBuf,
    pub(crate) origin: Fence,
    pub(crate) files: SavedFiles,
}

impl Restored {
    pub fn unpack(
        source: &dyn BlobSource,
        tree: &Tree,
        label: Label,
        staging: TempDir,
    ) -> Result<Restored, Error> {
        let mut footprint = Footprint::default();
        for (_, content) in tree.files() {
            footprint.add_entry(content.size);
        }
        source.make_room(staging.path(), footprint, &tree.blob_sizes())?;

        let files = Tree::new(tree.below(&label.files()).to_vec())?;
        Unpacker::new(source, Existing::ReplaceAll).unpack(&files, staging.path())?;
        let directory = staging.path().join(label.files());
        let pieces = pieces_by_file(tree, label);
        complete_files(source, &files, label, &pieces, &directory)?;

        let to_error = |error| Error::storage("restore", &directory, &error);
        run_as::set_mode(&directory, SCRATCH_MODE).map_err(to_error)?;
        if let Some(user) = run_as::current() {
            user.chown_tree(&directory).map_err(to_error)?;
        }
        Ok(Restored {
            files: SavedFiles::of_restored(&directory, pieces, tree.content_blobs())?,
            _staging: staging,
            directory,
            origin: label.origin,
        })
    }
}

/// The pieces of each large file, in order, by the file's path in the checkpoint directory.
pub type Pieces = HashMap<PathBuf, Vec<FileContent>>;

fn pieces_by_file(tree: &Tree, label: Label) -> Pieces {
    let top = label.pieces();
    let mut pieces = Pieces::new();
    for (path, content) in tree.files() {
        if let Some(file) = path.strip_prefix(&top).ok().and_then(Path::parent) {
            pieces.entry(file.into()).or_default().push(content.clone());
        }
    }
    pieces
}

/// Replaces the trailer of each unpacked file with its pieces, and restores its time. Each
/// directory gets the time of its newest file. The tree must have passed [`Label::of_tree`].
fn complete_files(
    source: &dyn BlobSource,
    files: &Tree,
    label: Label,
    pieces: &Pieces,
    root: &Path,
) -> Result<(), Error> {
    let to_error = |error| Error::storage("restore", root, &error);
    let top = label.files();
    let blobs = pieces.values().flatten().map(|piece| piece.hash);
    source.prefetch(&Vec::from_iter(blobs))?;

    let mut directories = SortedMap::new();
    for (path, content) in files.files() {
        let path = path.strip_prefix(&top).unwrap_or(path);
        let opened = File::options().read(true).write(true).open(root.join(path));
        let mut file = opened.map_err(to_error)?;
        let modified = remove_trailer(&file, content.size).map_err(to_error)?;
        // A file with pieces is empty now, so they are written from its start.
        for piece in pieces.get(path).into_iter().flatten() {
            let mut bytes = source.open_blob(piece.hash)?.take(piece.size - TAG_BYTES);
            io::copy(&mut bytes, &mut file).map_err(to_error)?;
        }
        file.set_modified(modified).map_err(to_error)?;

        for directory in path.ancestors().skip(1) {
            let newest = directories.entry(directory).or_insert(modified);
            *newest = modified.max(*newest);
        }
    }

    for (directory, modified) in directories {
        let directory = File::open(root.join(directory)).map_err(to_error)?;
        directory.set_modified(modified).map_err(to_error)?;
    }
    Ok(())
}

/// Returns the modification time that the trailer has recorded.
fn remove_trailer(file: &File, stored_size: u64) -> io::Result<SystemTime> {
    let size = stored_size - TRAILER_BYTES;
    let mut nanoseconds = [0; 8];
    file.read_exact_at(&mut nanoseconds, size)?;
    file.set_len(size)?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::from_le_bytes(nanoseconds)))
}
