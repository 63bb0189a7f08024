//! Stores files as a tree: packs the small ones, and reuses what an earlier tree has stored.
//!
//! A *pack* is a blob of concatenated small files, which saves a request for each of them. A caller
//! offers the files of an earlier tree with `reuse`, adds the new tree's files, and calls `finish`.
//! Only then is it known which earlier packs are worth keeping, so `finish` may reopen files.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::data::{FileContent, FileLocation, Pack, TreeRef, display_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::limits::TREE_ENTRIES_MAX;

use super::{Entry, EntryKind, Tree, too_large};

/// Larger files are blobs of their own, which can be linked and mapped.
pub const PACKED_FILE_BYTES_MAX: u64 = 512 << 10;

/// The destination of a tree.
pub trait BlobSink {
    /// Returns the blobs that the destination does not have. It must keep the other blobs as long
    /// as it would keep new ones.
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error>;

    /// `blob` is the hash of `bytes`.
    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error>;

    /// Stores a file, and returns its hash and its size. `path` is its name in the tree.
    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error>;

    /// Stores a file whose hash and size are known. Fails if it has others.
    fn put_hashed(
        &mut self,
        blob: Digest,
        size: u64,
        file: File,
        path: &Path,
    ) -> Result<(), Error> {
        let is_same = self.put_file(file, path)? == (blob, size);
        if is_same {
            Ok(())
        } else {
            Err(changed_while_stored(path))
        }
    }
}

/// The typical size of packs. Where a pack ends depends only on the contents of its files, so two
/// machines that store the same directory produce the same packs.
#[derive(Clone, Copy, Debug)]
pub struct PackSize(u64);

impl PackSize {
    /// Few requests. No pack needs a multipart upload.
    pub const DATA: PackSize = PackSize(4 << 20);
    /// Little to upload after an edit, for trees that are written without [`TreeWriter::reuse`].
    pub const CODE: PackSize = PackSize(256 << 10);

    fn ends_after(self, length: u64, hash: Digest, size: u64) -> bool {
        let [a, b, c, d, ..] = hash.0;
        // A file ends the pack with a probability of `size / self.0`. That gives one boundary for
        // each `self.0` bytes on average, whatever the sizes of the files.
        let is_boundary = u64::from(u32::from_le_bytes([a, b, c, d])) % self.0 < size;
        let length_min = self.0 / 4;
        let length_max = self.0 * 7 / 4;
        length >= length_max || (is_boundary && length >= length_min)
    }
}

#[derive(Debug)]
pub struct StoredTree {
    pub reference: TreeRef,
    pub tree: Tree,
    /// All blobs that the tree needs, whether they are new or not.
    pub blobs: BTreeSet<Digest>,
}

pub struct TreeWriter<'a> {
    sink: &'a mut dyn BlobSink,
    pack_size: PackSize,
    entries: Vec<Entry>,
    /// The places of all small files, by their hash.
    slots: HashMap<Digest, Slot>,
    /// Earlier packs, then new ones. The open pack gets the next index.
    packs: Vec<PackState>,
    earlier_packs: HashMap<Digest, u32>,
    open_pack: Vec<u8>,
    /// Large files that were not read, because their hashes were known.
    assumed: HashSet<Digest>,
    reuses_only_whole_packs: bool,
}

#[derive(Clone, Copy)]
struct Slot {
    pack: u32,
    offset: u32,
}

struct PackState {
    pack: Arc<Pack>,
    is_earlier: bool,
}

impl<'a> TreeWriter<'a> {
    pub fn new(sink: &'a mut dyn BlobSink, pack_size: PackSize) -> Self {
        TreeWriter {
            sink,
            pack_size,
            entries: Vec::new(),
            slots: HashMap::new(),
            packs: Vec::new(),
            earlier_packs: HashMap::new(),
            open_pack: Vec::new(),
            assumed: HashSet::new(),
            reuses_only_whole_packs: false,
        }
    }

    /// Makes the tree retain no bytes but its own. The remaining files of a pack are packed again,
    /// apart from the new files, which are the most likely to change once more.
    pub fn reusing_only_whole_packs(self) -> Self {
        TreeWriter {
            reuses_only_whole_packs: true,
            ..self
        }
    }

    /// Offers a file of an earlier tree, so that an equal one is not stored again. Call it before
    /// any file is added.
    pub fn reuse(&mut self, content: &FileContent) {
        assert!(
            self.entries.is_empty(),
            "the open pack would lose its index"
        );
        if let FileLocation::Packed { pack, offset } = &content.location {
            let pack = *self.earlier_packs.entry(pack.blob).or_insert_with(|| {
                self.packs.push(PackState {
                    pack: pack.clone(),
                    is_earlier: true,
                });
                self.packs.len() as u32 - 1
            });
            self.slots.insert(
                content.hash,
                Slot {
                    pack,
                    offset: *offset,
                },
            );
        }
    }

    /// Adds a link, an empty directory, or a file that needs no storage.
    pub fn add_entry(&mut self, entry: Entry) -> Result<(), Error> {
        if self.entries.len() == TREE_ENTRIES_MAX {
            return Err(too_large());
        }
        self.entries.push(entry);
        Ok(())
    }

    /// Reads and adds a file. Returns its hash.
    pub fn add_file(&mut self, path: PathBuf, file: File) -> Result<Digest, Error> {
        let metadata = file
            .metadata()
            .map_err(|error| Error::storage("read", &path, &error))?;
        let (hash, size) = self.store(&path, file, metadata.len())?;
        self.add_stored(path, hash, size, metadata.mode() & 0o100 != 0)?;
        Ok(hash)
    }

    /// Adds a file of at most [`PACKED_FILE_BYTES_MAX`] from memory.
    pub fn add_small(
        &mut self,
        path: PathBuf,
        bytes: &[u8],
        is_executable: bool,
    ) -> Result<(), Error> {
        let (hash, size) = self.pack(&path, bytes, bytes.len() as u64)?;
        self.add_stored(path, hash, size, is_executable)
    }

    /// Adds a file whose hash is known. It is read in [`finish`](Self::finish), and only if the
    /// destination does not have it.
    pub fn add_hashed(
        &mut self,
        path: PathBuf,
        hash: Digest,
        size: u64,
        is_executable: bool,
    ) -> Result<(), Error> {
        if size > PACKED_FILE_BYTES_MAX {
            self.assumed.insert(hash);
        }
        self.add_stored(path, hash, size, is_executable)
    }

    fn add_stored(
        &mut self,
        path: PathBuf,
        hash: Digest,
        size: u64,
        is_executable: bool,
    ) -> Result<(), Error> {
        // For a small file `Blob` is provisional: the hash of its pack may not be known yet.
        let location = if size == 0 {
            FileLocation::Unstored
        } else {
            FileLocation::Blob
        };
        self.add_entry(Entry::file(
            path,
            FileContent {
                hash,
                size,
                is_executable,
                location,
            },
        ))
    }

    /// Stores the first `size` bytes of a small file, or the whole of a large one.
    fn store(&mut self, path: &Path, file: File, size: u64) -> Result<(Digest, u64), Error> {
        if size > PACKED_FILE_BYTES_MAX {
            let (hash, size) = self.sink.put_file(file, path)?;
            // If the file has shrunk below the limit, `finish` would look for it in a pack.
            return if size > PACKED_FILE_BYTES_MAX {
                Ok((hash, size))
            } else {
                Err(changed_while_stored(path))
            };
        }
        self.pack(path, file, size)
    }

    fn pack(&mut self, path: &Path, file: impl Read, size: u64) -> Result<(Digest, u64), Error> {
        let start = self.open_pack.len();
        self.open_pack.reserve(size as usize);
        let read = file.take(size).read_to_end(&mut self.open_pack);
        let size = read.map_err(|error| Error::storage("read", path, &error))? as u64;
        let hash = Digest::of(&self.open_pack[start..]);
        // The hash is known only after reading, so a duplicate is taken out of the pack again.
        if size == 0 || self.slots.contains_key(&hash) {
            self.open_pack.truncate(start);
        } else {
            self.slots.insert(
                hash,
                Slot {
                    pack: self.packs.len() as u32,
                    offset: start as u32,
                },
            );
            if self
                .pack_size
                .ends_after(self.open_pack.len() as u64, hash, size)
            {
                self.close_pack()?;
            }
        }
        Ok((hash, size))
    }

    fn close_pack(&mut self) -> Result<(), Error> {
        if self.open_pack.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.open_pack);
        let pack = Pack {
            blob: Digest::of(&bytes),
            size: bytes.len() as u32,
        };
        self.packs.push(PackState {
            pack: Arc::new(pack),
            is_earlier: false,
        });
        self.sink.put_bytes(pack.blob, bytes)
    }

    /// Stores what is still missing, and the listing. `reopen` opens a file by its name in the tree.
    pub fn finish(
        mut self,
        reopen: &mut dyn FnMut(&Path) -> io::Result<File>,
    ) -> Result<StoredTree, Error> {
        let mut missing = self.check_reuse()?;
        if self.reuses_only_whole_packs {
            self.close_pack()?;
        }
        // Store the files that were added by hash, or whose earlier pack was just given up.
        let mut entries = std::mem::take(&mut self.entries);
        for Entry { path, kind } in &entries {
            let EntryKind::File(FileContent {
                hash,
                size,
                location: FileLocation::Blob,
                ..
            }) = kind
            else {
                continue;
            };

            let is_small = *size <= PACKED_FILE_BYTES_MAX;
            let is_needed = if is_small {
                !self.slots.contains_key(hash)
            } else {
                missing.remove(hash)
            };

            if is_needed {
                let file = reopen(path).map_err(|error| Error::storage("read", path, &error))?;
                if !is_small {
                    self.sink.put_hashed(*hash, *size, file, path)?;
                } else if self.store(path, file, *size)? != (*hash, *size) {
                    return Err(changed_while_stored(path));
                }
            }
        }

        self.close_pack()?;
        // All packs have their hashes now, so the small files get their final locations.
        for entry in &mut entries {
            if let EntryKind::File(content) = &mut entry.kind
                && content.location == FileLocation::Blob
                && let Some(Slot { pack, offset }) = self.slots.get(&content.hash).copied()
            {
                let pack = self.packs[pack as usize].pack.clone();
                // A pack of one file is that file's own blob.
                if pack.blob != content.hash {
                    content.location = FileLocation::Packed { pack, offset };
                }
            }
        }
        drop(self.slots);
        Tree::new(entries)?.store_listing(self.sink)
    }

    /// Gives up the earlier packs that are gone, and those of which this tree needs less than half:
    /// readers would mostly fetch, and the tree mostly retain, bytes that are not its own. Returns
    /// the large files that the destination lacks.
    fn check_reuse(&mut self) -> Result<HashSet<Digest>, Error> {
        let mut used = vec![Vec::new(); self.earlier_packs.len()];
        for content in self.entries.iter().filter_map(Entry::content) {
            if let Some(slot) = self.slots.get(&content.hash)
                && let Some(members) = used.get_mut(slot.pack as usize)
            {
                members.push((slot.offset, content.size));
            }
        }

        let mut needed = HashSet::new();
        for (PackState { pack, .. }, mut members) in self.packs.iter().zip(used) {
            // Identical files share their bytes in the pack, and must count once.
            members.sort_unstable();
            members.dedup();
            let share = if self.reuses_only_whole_packs { 1 } else { 2 };
            if share * members.iter().map(|(_, size)| size).sum::<u64>() >= pack.size.into() {
                needed.insert(pack.blob);
            }
        }

        // Ask the destination, in one call, about every blob that we hope not to store.
        let assumed: Vec<Digest> = needed.iter().chain(&self.assumed).copied().collect();
        let missing = if assumed.is_empty() {
            Vec::new()
        } else {
            self.sink.missing(&assumed)?
        };

        let missing = HashSet::from_iter(missing);
        // A file that loses its slot here is packed again by `finish`.
        let is_lost = |PackState { pack, is_earlier }: &PackState| {
            *is_earlier && (!needed.contains(&pack.blob) || missing.contains(&pack.blob))
        };
        let lost: Vec<bool> = self.packs.iter().map(is_lost).collect();
        self.slots
            .retain(|_, slot| lost.get(slot.pack as usize) != Some(&true));
        Ok(missing)
    }
}

pub fn changed_while_stored(path: &Path) -> Error {
    let message = format!("`{}` changed while it was being stored", display_path(path));
    Error::new(Code::BadProject, message)
        .with_help("wait until nothing writes to it, and try again")
}
