//! Stores files as a tree: packs the small ones, and reuses what an earlier tree has stored.
//!
//! Small files are concatenated into packs, which saves a request for each of them. A caller offers
//! the files of an earlier tree with `reuse`, adds the new tree's files, and calls `finish`. Only
//! then is it known which earlier packs are worth keeping, so `finish` may reopen files.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_types::collections::SortedSet;
use dagmar_types::data::{FileContent, FileLocation, Pack, TreeRef, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::limits::TREE_ENTRIES_MAX;

use super::verified_files::{self, PackedFile};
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
    /// Large packs, which save requests but are still too small to be cut into chunks.
    pub const DATA: PackSize = PackSize(4 << 20);
    /// Small packs, so that an edit causes a small upload even without [`TreeWriter::reuse`].
    pub const CODE: PackSize = PackSize(256 << 10);

    /// Whether a pack ends after the file that has just brought it to `pack_length` bytes.
    fn ends_after(self, pack_length: u64, file_hash: Digest, file_size: u64) -> bool {
        let PackSize(typical) = self;
        let [a, b, c, d, ..] = file_hash.0;
        // A file ends the pack with a probability of `file_size / typical`. That gives one boundary
        // for each `typical` bytes on average, whatever the sizes of the files.
        let is_boundary = u64::from(u32::from_le_bytes([a, b, c, d])) % typical < file_size;
        let length_min = typical / 4;
        let length_max = typical * 7 / 4;
        pack_length >= length_max || (is_boundary && pack_length >= length_min)
    }
}

#[derive(Debug)]
pub struct StoredTree {
    pub reference: TreeRef,
    pub tree: Tree,
    /// All blobs that the tree needs, whether they are new or not.
    pub blobs: SortedSet<Digest>,
}

pub struct TreeWriter<'a> {
    sink: &'a mut dyn BlobSink,
    pack_size: PackSize,
    entries: Vec<Entry>,
    /// The places of all small files, by their hash.
    positions: HashMap<Digest, PackPosition>,
    /// Earlier packs, then new ones. The open pack gets the next index.
    packs: Vec<Arc<Pack>>,
    /// The index in `packs` of each earlier pack.
    earlier_packs: HashMap<Digest, u32>,
    open_pack: Vec<u8>,
    files_in_open_pack: Vec<PackedFile>,
    /// Large files that were not read, because their hashes were known.
    unread_large_files: HashSet<Digest>,
    reuses_only_whole_packs: bool,
}

#[derive(Clone, Copy)]
struct PackPosition {
    /// An index into `TreeWriter::packs`, or the length of that list for the open pack.
    pack: u32,
    offset: u32,
}

impl<'a> TreeWriter<'a> {
    pub fn new(sink: &'a mut dyn BlobSink, pack_size: PackSize) -> Self {
        TreeWriter {
            sink,
            pack_size,
            entries: Vec::new(),
            positions: HashMap::new(),
            packs: Vec::new(),
            earlier_packs: HashMap::new(),
            open_pack: Vec::new(),
            files_in_open_pack: Vec::new(),
            unread_large_files: HashSet::new(),
            reuses_only_whole_packs: false,
        }
    }

    /// Reuses an earlier pack only if the tree needs all of it, so that the tree never keeps the
    /// content of a deleted file in the store.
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
                self.packs.push(pack.clone());
                self.packs.len() as u32 - 1
            });
            let offset = *offset;
            self.positions
                .insert(content.hash, PackPosition { pack, offset });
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
        self.add_file_entry(path, hash, size, metadata.mode() & 0o100 != 0)?;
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
        self.add_file_entry(path, hash, size, is_executable)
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
            self.unread_large_files.insert(hash);
        }
        self.add_file_entry(path, hash, size, is_executable)
    }

    fn add_file_entry(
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

    /// Appends up to `size` bytes of a file to the open pack. Returns their hash and their number.
    fn pack(&mut self, path: &Path, file: impl Read, size: u64) -> Result<(Digest, u64), Error> {
        let start = self.open_pack.len();
        self.open_pack.reserve(size as usize);
        let read = file.take(size).read_to_end(&mut self.open_pack);
        let size = read.map_err(|error| Error::storage("read", path, &error))? as u64;
        let hash = Digest::of(&self.open_pack[start..]);
        // The hash is known only after reading, so a duplicate is taken out of the pack again.
        if size == 0 || self.positions.contains_key(&hash) {
            self.open_pack.truncate(start);
        } else {
            let pack = self.packs.len() as u32;
            let offset = start as u32;
            self.positions.insert(hash, PackPosition { pack, offset });
            self.files_in_open_pack
                .push(PackedFile { offset, size, hash });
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
        self.packs.push(Arc::new(pack));
        for file in self.files_in_open_pack.drain(..) {
            let content = &bytes[file.offset as usize..][..file.size as usize];
            verified_files::remember(pack.blob, file, content);
        }
        self.sink.put_bytes(pack.blob, bytes)
    }

    /// Stores what is still missing, and the listing. `reopen` opens a file by its name in the tree.
    pub fn finish(
        mut self,
        reopen: &mut dyn FnMut(&Path) -> io::Result<File>,
    ) -> Result<StoredTree, Error> {
        let mut kept_packs = self.earlier_packs_worth_keeping();
        let missing_blobs = self.find_missing_blobs(&kept_packs)?;
        kept_packs.retain(|pack| !missing_blobs.contains(pack));
        self.forget_earlier_packs_except(&kept_packs);
        if self.reuses_only_whole_packs {
            // The open pack has the new files, which are the most likely to change again. Keep them
            // apart from the unchanged files that are about to be repacked.
            self.close_pack()?;
        }

        let mut entries = std::mem::take(&mut self.entries);
        self.store_remaining_files(&entries, missing_blobs, reopen)?;
        self.close_pack()?;
        self.set_pack_locations(&mut entries);
        // Free this memory before the listing is encoded.
        drop(self.positions);
        Tree::new(entries)?.store_listing(self.sink)
    }

    /// The earlier packs of which the tree uses at least half, or with `reuses_only_whole_packs`
    /// everything. The unused bytes of a pack are retained and downloaded along with the tree.
    fn earlier_packs_worth_keeping(&self) -> HashSet<Digest> {
        // Earlier packs have the lowest indices, so a new pack is beyond the end of this list.
        let mut used_ranges = vec![Vec::new(); self.earlier_packs.len()];
        for content in self.entries.iter().filter_map(Entry::content) {
            if let Some(position) = self.positions.get(&content.hash)
                && let Some(ranges) = used_ranges.get_mut(position.pack as usize)
            {
                ranges.push((position.offset, content.size));
            }
        }

        let mut worth_keeping = HashSet::new();
        for (pack, mut ranges) in self.packs.iter().zip(used_ranges) {
            // Identical files share their bytes in the pack, and must count once.
            ranges.sort_unstable();
            ranges.dedup();
            let used_bytes: u64 = ranges.iter().map(|(_offset, size)| size).sum();
            let required_bytes = if self.reuses_only_whole_packs {
                pack.size
            } else {
                pack.size.div_ceil(2)
            };
            if used_bytes >= u64::from(required_bytes) {
                worth_keeping.insert(pack.blob);
            }
        }
        worth_keeping
    }

    /// Asks the sink, in one call, which of these packs and of the unread large files it lacks.
    fn find_missing_blobs(&mut self, packs: &HashSet<Digest>) -> Result<HashSet<Digest>, Error> {
        let blobs: Vec<Digest> = packs
            .iter()
            .chain(&self.unread_large_files)
            .copied()
            .collect();
        if blobs.is_empty() {
            return Ok(HashSet::new());
        }
        Ok(HashSet::from_iter(self.sink.missing(&blobs)?))
    }

    /// Forgets the positions in all other earlier packs, so that their files are packed again.
    fn forget_earlier_packs_except(&mut self, kept: &HashSet<Digest>) {
        let earlier = &self.packs[..self.earlier_packs.len()];
        let is_kept = Vec::from_iter(earlier.iter().map(|pack| kept.contains(&pack.blob)));
        self.positions
            .retain(|_, position| is_kept.get(position.pack as usize) != Some(&false));
    }

    /// Stores the large files that are among `missing_blobs`, and the small files that are in no
    /// pack, either because they were added by hash or because their earlier pack was not kept.
    fn store_remaining_files(
        &mut self,
        entries: &[Entry],
        mut missing_blobs: HashSet<Digest>,
        reopen: &mut dyn FnMut(&Path) -> io::Result<File>,
    ) -> Result<(), Error> {
        for Entry { path, kind } in entries {
            let EntryKind::File(FileContent {
                hash,
                size,
                location: FileLocation::Blob,
                ..
            }) = kind
            else {
                continue;
            };

            let mut open = || reopen(path).map_err(|error| Error::storage("read", path, &error));
            if *size > PACKED_FILE_BYTES_MAX {
                // Removing the hash keeps a second file with this content from being stored too.
                if missing_blobs.remove(hash) {
                    self.sink.put_hashed(*hash, *size, open()?, path)?;
                }
            } else if !self.positions.contains_key(hash) {
                let packed = self.pack(path, open()?, *size)?;
                if packed != (*hash, *size) {
                    return Err(changed_while_stored(path));
                }
            }
        }
        Ok(())
    }

    /// Replaces the provisional locations of small files. All packs must be closed.
    fn set_pack_locations(&self, entries: &mut [Entry]) {
        for entry in entries {
            if let EntryKind::File(content) = &mut entry.kind
                && content.location == FileLocation::Blob
                && let Some(PackPosition { pack, offset }) =
                    self.positions.get(&content.hash).copied()
            {
                let pack = self.packs[pack as usize].clone();
                // A pack of one file is that file's own blob.
                if pack.blob != content.hash {
                    content.location = FileLocation::Packed { pack, offset };
                }
            }
        }
    }
}

pub fn changed_while_stored(path: &Path) -> Error {
    let message = format!("`{}` changed while it was being stored", display_path(path));
    Error::new(Code::BadProject, message)
        .with_help("wait until nothing writes to it, and try again")
}
