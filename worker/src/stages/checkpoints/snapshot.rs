//! Copies a checkpoint directory into the store while its step may be writing to it.
//!
//! A snapshot has the files as one listing found them. If one is replaced or rewritten before it has
//! been read, the copy starts over, so that it never mixes the files of two epochs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use dagmar_common::data::{FileContent, FileLocation};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_storage::BlobSource;
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::tree::{
    Entry, EntryKind, Found, PACKED_FILE_BYTES_MAX, PackSize, StoredTree, TreeWriter, Walk,
    changed_while_stored, stays_inside,
};

use super::stored_form::{Label, TRAILER_BYTES, trailer};
use crate::limits::CHECKPOINT_LISTING_BYTES_MAX;
use crate::stages::catalog_put::OutputWriter;
use crate::stages::workspaces::Workspaces;
use crate::{run_as, untrusted_files};

/// How often the directory is listed and copied before the save fails.
const PASSES_MAX: u32 = 5;
/// The first passes start over even if a file has only grown since the listing, because it may have
/// been rewritten. Later passes assume that the step appends to it.
const STRICT_PASSES: u32 = 2;
/// The memory of an entry during a save, besides its names.
const ENTRY_BYTES: usize = 256;

type Listing = BTreeMap<PathBuf, Listed>;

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
    /// These are neither read nor uploaded again.
    large_files: HashMap<Stamp, FileContent>,
}

/// A checkpoint whose new blobs are staged.
pub struct Snapshot<'a> {
    pub writer: OutputWriter<'a>,
    pub root: Digest,
    /// All blobs that it needs. The writer may have others, from passes that started over.
    pub blobs: BTreeSet<Digest>,
    pub files: SavedFiles,
}

struct Copier<'a> {
    directory: &'a Path,
    label: Label,
    fence: Fence,
    /// Whether this is one of the [`STRICT_PASSES`].
    is_strict: bool,
    large_files: HashMap<Stamp, FileContent>,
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
    pub fn of_restored(directory: &Path) -> Result<SavedFiles, Error> {
        Ok(SavedFiles {
            listing_hash: Some(hash(&list(directory)?)),
            large_files: HashMap::new(),
        })
    }
}

impl<'a> Snapshot<'a> {
    /// None if the directory is empty, or as it was `saved`.
    pub fn take(
        workspaces: &'a Workspaces,
        directory: &Path,
        label: Label,
        fence: Fence,
        saved: &SavedFiles,
    ) -> Result<Option<Snapshot<'a>>, Error> {
        let store = workspaces.store()?;
        let mut writer = OutputWriter::new(store);
        let mut copier = Copier {
            directory,
            label,
            fence,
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
            large_files.retain(|_, content| stored.blobs.contains(&content.hash));
            return Ok(Some(Snapshot {
                writer,
                root: stored.reference.root,
                blobs: stored.blobs,
                files: SavedFiles {
                    listing_hash,
                    large_files,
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
                let content = self.copy_large(path, stamp, writer)?;
                self.large_files.insert(*stamp, content);
            }
        }

        let top = self.label.directory();
        let mut tree = TreeWriter::new(writer.blobs()?, PackSize::DATA);
        for (path, listed) in listing {
            let kind = match listed {
                Listed::File(stamp) if stamp.is_large() => {
                    EntryKind::File(self.large_files[stamp].clone())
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

    fn copy_large(
        &self,
        path: &Path,
        stamp: &Stamp,
        writer: &mut OutputWriter<'_>,
    ) -> Result<FileContent, CopyError> {
        let (file, opened) = self.open(path, stamp)?;
        let (hash, size) = writer
            .blobs()?
            .add_open_file(self.with_trailer(&file, &opened), path)?;
        check_read(path, &file, &opened, size)?;
        Ok(FileContent {
            hash,
            size,
            is_executable: stamp.is_executable,
            location: FileLocation::Blob,
        })
    }

    fn read_small(&self, path: &Path, stamp: &Stamp) -> Result<Vec<u8>, CopyError> {
        let (file, opened) = self.open(path, stamp)?;
        let mut bytes = Vec::new();
        self.with_trailer(&file, &opened)
            .read_to_end(&mut bytes)
            .map_err(|error| read_error(path, &error))?;
        check_read(path, &file, &opened, bytes.len() as u64)?;
        Ok(bytes)
    }

    fn with_trailer(&self, file: &File, stamp: &Stamp) -> impl Read {
        let trailer = trailer(stamp.modified, self.fence, self.label.slot);
        file.take(stamp.size).chain(io::Cursor::new(trailer))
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

/// Fails if a file was rewritten while `stored_bytes` were read from it.
fn check_read(
    path: &Path,
    file: &File,
    opened: &Stamp,
    stored_bytes: u64,
) -> Result<(), CopyError> {
    let metadata = file.metadata().map_err(|error| read_error(path, &error))?;
    if Stamp::of(&metadata).continues(opened) && stored_bytes == opened.size + TRAILER_BYTES {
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
