//! Copies a checkpoint directory into the store while its step may be writing to it.
//!
//! A snapshot has the files as one listing found them. If one is replaced or rewritten before it has
//! been read, the copy starts over, so that it never mixes the files of two epochs.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use dagmar_environment::host::limits::CHECKPOINT_LISTING_BYTES_MAX;
use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_storage::BlobSource;
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::tree::{
    BlobSink, Entry, EntryKind, Found, PACKED_FILE_BYTES_MAX, PackSize, StoredTree, TreeWriter,
    Walk, as_tree_content, changed_while_stored, stays_inside,
};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use super::stored_form::{Label, PIECE_BYTES, Pieces, TRAILER_BYTES, trailer};
use crate::catalog_put::OutputWriter;
use crate::workspaces::Workspaces;

/// How often the directory is listed and copied before the save fails.
const PASSES_MAX: u32 = 5;
/// The first passes start over even if a file has only grown since the listing, because it may have
/// been rewritten. Later passes assume that the step appends to it.
const STRICT_PASSES: u32 = 2;
/// The memory of an entry during a save, besides its names.
const ENTRY_BYTES: usize = 256;

type Listing = SortedMap<PathBuf, Listed>;

#[derive(Hash)]
enum Listed {
    File(Stamp),
    Link(PathBuf),
    EmptyDir,
    /// The file disappeared during the listing, so the pass must start over.
    Vanished,
}

/// Identifies a version of a file.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Stamp {
    inode: u64,
    /// File systems reuse the inode of a deleted file at once.
    created: Option<SystemTime>,
    size: u64,
    modified: SystemTime,
    /// The `ctime`, in seconds and nanoseconds.
    changed: (i64, i64),
    is_executable: bool,
}

/// What the current checkpoint holds.
#[derive(Default)]
pub struct SavedFiles {
    listing_hash: Option<u64>,
    /// The pieces of the large files, which are not read again.
    large_files: HashMap<Stamp, Vec<FileContent>>,
    /// These are not uploaded again.
    pub(crate) blobs: SortedSet<Digest>,
    /// Whether this attempt has saved the checkpoint, as opposed to restoring it.
    pub(crate) is_own: bool,
}

/// A checkpoint whose new blobs are staged.
pub struct Snapshot<'a> {
    pub(crate) writer: OutputWriter<'a>,
    pub(crate) root: Digest,
    /// The writer may have further blobs, from passes that started over.
    pub(crate) files: SavedFiles,
}

struct Copier<'a> {
    directory: &'a Path,
    label: Label,
    saved_blobs: &'a SortedSet<Digest>,
    /// Whether this is one of the [`STRICT_PASSES`].
    is_strict: bool,
    large_files: HashMap<Stamp, Vec<FileContent>>,
}

enum CopyError {
    /// This file is no longer as it was listed.
    Changed(PathBuf),
    Failed(Error),
}

impl From<Error> for CopyError {
    fn from(error: Error) -> Self {
        CopyError::Failed(error)
    }
}

impl SavedFiles {
    /// Describes a directory that was just restored, so that it is not saved again unchanged. This
    /// reads with the rights of the worker, so call it while no step can reach the directory.
    pub fn of_restored(
        directory: &Path,
        pieces: Pieces,
        blobs: SortedSet<Digest>,
    ) -> Result<SavedFiles, Error> {
        let listing = list(directory)?;
        let mut large_files = HashMap::new();
        for (path, pieces) in pieces {
            if let Some(Listed::File(stamp)) = listing.get(&path) {
                large_files.insert(*stamp, pieces);
            }
        }
        Ok(SavedFiles {
            listing_hash: Some(hash(&listing)),
            large_files,
            blobs,
            is_own: false,
        })
    }
}

impl<'a> Snapshot<'a> {
    /// None if the directory is empty, or as it was `saved`.
    pub fn take(
        workspaces: &'a Workspaces,
        directory: &Path,
        label: Label,
        saved: &SavedFiles,
    ) -> Result<Option<Snapshot<'a>>, Error> {
        let store = workspaces.store()?;
        let mut writer = OutputWriter::new(store);
        let mut copier = Copier {
            directory,
            label,
            saved_blobs: &saved.blobs,
            is_strict: true,
            large_files: saved.large_files.clone(),
        };

        let mut last_changed = PathBuf::new();
        for pass in 0..PASSES_MAX {
            copier.is_strict = pass < STRICT_PASSES;
            let listing = run_as::impersonate(|| list(directory))?;
            let listing_hash = Some(hash(&listing));
            if listing.is_empty() || listing_hash == saved.listing_hash {
                return Ok(None);
            }
            workspaces.make_room(store.root(), copier.footprint(&listing), &HashMap::new())?;

            let stored = match copier.copy(&listing, &mut writer) {
                Ok(stored) => stored,
                Err(CopyError::Failed(error)) => return Err(error),
                Err(CopyError::Changed(path)) => {
                    last_changed = path;
                    continue;
                }
            };
            let mut large_files = copier.large_files;
            large_files.retain(|_, pieces| {
                pieces
                    .iter()
                    .all(|piece| stored.blobs.contains(&piece.hash))
            });
            return Ok(Some(Snapshot {
                writer,
                root: stored.reference.root,
                files: SavedFiles {
                    listing_hash,
                    large_files,
                    blobs: stored.blobs,
                    is_own: true,
                },
            }));
        }
        Err(changed_while_stored(&last_changed))
    }
}

impl Copier<'_> {
    fn footprint(&self, listing: &Listing) -> Footprint {
        let mut footprint = Footprint::default();
        for listed in listing.values() {
            if let Listed::File(stamp) = listed
                && !self.large_files.contains_key(stamp)
            {
                footprint.add_entry(stamp.size);
            }
        }
        footprint
    }

    fn copy(
        &mut self,
        listing: &Listing,
        writer: &mut OutputWriter<'_>,
    ) -> Result<StoredTree, CopyError> {
        // Copy the large files first. If the step changes a small file meanwhile, the next pass
        // reuses these copies, and so reads the small files right after listing them.
        for (path, listed) in listing {
            if let Listed::File(stamp) = listed
                && stamp.is_large()
                && !self.large_files.contains_key(stamp)
            {
                let pieces = self.copy_large(path, stamp, writer)?;
                self.large_files.insert(*stamp, pieces);
            }
        }

        let top = self.label.files();
        let mut tree = TreeWriter::new(writer.blobs()?, PackSize::DATA);
        for (path, listed) in listing {
            let kind = match listed {
                Listed::File(stamp) if stamp.is_large() => {
                    self.add_large(path, stamp, &mut tree)?;
                    continue;
                }
                Listed::File(stamp) => {
                    let bytes = self.read_small(path, stamp)?;
                    tree.add_small(top.join(path), &bytes, stamp.is_executable)?;
                    continue;
                }
                Listed::Link(target) => EntryKind::Link(target.as_path().into()),
                Listed::EmptyDir => EntryKind::EmptyDir,
                Listed::Vanished => return Err(CopyError::Changed(path.clone())),
            };
            let path = top.join(path).into();
            tree.add_entry(Entry { path, kind })?;
        }
        // All contents have been added, so the writer opens no file.
        Ok(tree.finish(&mut |_| Err(io::ErrorKind::NotFound.into()))?)
    }

    /// Returns the pieces of a file, and stages those that the current checkpoint lacks.
    fn copy_large(
        &self,
        path: &Path,
        stamp: &Stamp,
        writer: &mut OutputWriter<'_>,
    ) -> Result<Vec<FileContent>, CopyError> {
        let (file, opened) = self.open(path, stamp)?;
        let mut pieces = Vec::new();
        let mut read_bytes = 0;
        while read_bytes < opened.size {
            let length = PIECE_BYTES.min(opened.size - read_bytes);
            let mut bytes = read_next(path, &file, length)?;
            read_bytes += length;

            bytes.extend(self.label.owner.tag().0);
            let piece = describe_piece(&bytes);
            if !self.saved_blobs.contains(&piece.hash) {
                writer.blobs()?.put_bytes(piece.hash, bytes)?;
            }
            pieces.push(piece);
        }
        check_read(path, &file, &opened)?;
        Ok(pieces)
    }

    /// Adds the entries for a large file that has been copied.
    fn add_large(
        &self,
        path: &Path,
        stamp: &Stamp,
        tree: &mut TreeWriter<'_>,
    ) -> Result<(), Error> {
        let directory = self.label.pieces().join(path);
        for (index, piece) in self.large_files[stamp].iter().enumerate() {
            let name = format!("{index:08}");
            tree.add_entry(Entry::file(directory.join(name), piece.clone()))?;
        }
        let trailer = trailer(stamp.modified, self.label.owner);
        tree.add_small(self.label.files().join(path), &trailer, stamp.is_executable)
    }

    fn read_small(&self, path: &Path, stamp: &Stamp) -> Result<Vec<u8>, CopyError> {
        let (file, opened) = self.open(path, stamp)?;
        let mut bytes = read_next(path, &file, opened.size)?;
        check_read(path, &file, &opened)?;
        bytes.extend(trailer(opened.modified, self.label.owner));
        Ok(bytes)
    }

    /// Opens a listed file, and returns it with its current stamp.
    fn open(&self, path: &Path, listed: &Stamp) -> Result<(File, Stamp), CopyError> {
        let to_error = |error| read_error(path, &error);
        let file = untrusted_files::open(&self.directory.join(path)).map_err(to_error)?;
        let opened = Stamp::of(&file.metadata().map_err(to_error)?);
        // The step may have replaced a directory with a link to one that its container hides.
        let is_inside = untrusted_files::is_inside(&file, self.directory);
        let is_as_listed = if self.is_strict {
            opened == *listed
        } else {
            opened.continues(listed) && opened.is_large() == listed.is_large()
        };
        if is_inside && is_as_listed {
            Ok((file, opened))
        } else {
            Err(CopyError::Changed(path.to_owned()))
        }
    }
}

/// Each piece is a blob of its own.
fn describe_piece(bytes: &[u8]) -> FileContent {
    as_tree_content(FileContent {
        hash: Digest::of(bytes),
        size: bytes.len() as u64,
        is_executable: false,
        location: FileLocation::Blob,
    })
}

/// Reads exactly `length` bytes, into a buffer that has room for a trailer.
fn read_next(path: &Path, file: &File, length: u64) -> Result<Vec<u8>, CopyError> {
    let mut bytes = Vec::with_capacity((length + TRAILER_BYTES) as usize);
    match file.take(length).read_to_end(&mut bytes) {
        Ok(count) if count as u64 == length => Ok(bytes),
        Ok(_) => Err(CopyError::Changed(path.to_owned())),
        Err(error) => Err(read_error(path, &error)),
    }
}

/// Fails if a file was rewritten while it was read.
fn check_read(path: &Path, file: &File, opened: &Stamp) -> Result<(), CopyError> {
    let metadata = file.metadata().map_err(|error| read_error(path, &error))?;
    if Stamp::of(&metadata).continues(opened) {
        Ok(())
    } else {
        Err(CopyError::Changed(path.to_owned()))
    }
}

fn read_error(path: &Path, error: &io::Error) -> CopyError {
    match error.kind() {
        io::ErrorKind::NotFound => CopyError::Changed(path.to_owned()),
        _ => CopyError::Failed(Error::storage("read", path, error)),
    }
}

impl Stamp {
    fn of(metadata: &Metadata) -> Stamp {
        Stamp {
            inode: metadata.ino(),
            created: metadata.created().ok(),
            size: metadata.len(),
            modified: metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            is_executable: metadata.mode() & 0o100 != 0,
        }
    }

    fn is_large(&self) -> bool {
        self.size + TRAILER_BYTES > PACKED_FILE_BYTES_MAX
    }

    /// Whether this is the same file, unchanged or longer. A log that grows all the time must not
    /// prevent every save.
    fn continues(&self, earlier: &Stamp) -> bool {
        let is_same_file = self.inode == earlier.inode && self.created == earlier.created;
        let is_unchanged = self.size == earlier.size && self.modified == earlier.modified;
        is_same_file && (is_unchanged || self.size > earlier.size)
    }
}

fn hash(listing: &Listing) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(listing)
}

/// Leaves out sockets, pipes, and links that lead out of the directory.
fn list(directory: &Path) -> Result<Listing, Error> {
    let mut listing = Listing::new();
    if directory.is_symlink() {
        return Ok(listing);
    }

    let mut bytes = 0;
    for found in Walk::new(directory) {
        let (path, found) = found?;
        let listed = match found {
            Found::File => match fs::symlink_metadata(directory.join(&path)) {
                Ok(metadata) => Listed::File(Stamp::of(&metadata)),
                // It may have been renamed to a name that the walk has not seen.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Listed::Vanished,
                Err(error) => return Err(Error::storage("read", &path, &error)),
            },
            Found::Link(target) => Listed::Link(target),
            Found::EmptyDir => Listed::EmptyDir,
            // A tree cannot hold an absolute link, even to a file in the directory.
            Found::Unsupported(_) => match relative_target(directory, &path) {
                Some(target) => Listed::Link(target),
                None => continue,
            },
        };

        bytes += ENTRY_BYTES + path.as_os_str().len();
        if let Listed::Link(target) = &listed {
            bytes += target.as_os_str().len();
        }
        if bytes > CHECKPOINT_LISTING_BYTES_MAX {
            let message = format!("$DAGMAR_CHECKPOINT has more than {} files", listing.len());
            return Err(Error::new(Code::BadProject, message)
                .with_help("deleting old files, or writing an archive of them"));
        }
        listing.insert(path, listed);
    }
    Ok(listing)
}

/// The relative form of a link whose target is an absolute path in the directory.
fn relative_target(directory: &Path, link: &Path) -> Option<PathBuf> {
    let absolute = fs::read_link(directory.join(link)).ok()?;
    // One `..` for each directory above the link: `a/latest` to `DIRECTORY/b` becomes `../b`.
    let mut target: PathBuf = link.iter().skip(1).map(|_| Component::ParentDir).collect();
    target.push(absolute.strip_prefix(directory).ok()?);
    stays_inside(link, &target).then_some(target)
}
