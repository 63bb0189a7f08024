//! The stored listing of a tree: one leaf, or a branch over several.
//!
//! A leaf is a blob with consecutive entries, and a branch has the first path of each leaf. Leaves
//! are split by content-defined chunking: the hash of a path, not its position, decides whether a
//! leaf starts there. Adding or changing a file therefore usually changes one leaf, and the others
//! are neither stored nor transferred again.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::vec;

use bincode::{Decode, Encode};
use dagmar_types::data::{BucketObject, FileContent, FileLocation, Pack};
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::limits::TREE_ENTRIES_MAX;

use super::{Entry, EntryKind, Validator, invalid};
use crate::load_budget::{Charge, Load};
use crate::references::BlobUse;
use crate::{BlobSource, regular_file};

const VERSION: u16 = 1;
const LEAF_ENTRIES_MIN: usize = 256;
/// Once a leaf has its minimum length, one path in this many starts the next leaf.
const LEAF_BOUNDARY_ODDS: u16 = 1_024;
const LEAF_ENTRIES_MAX: usize = 4_096;
const BRANCH_LEAVES_MAX: usize = TREE_ENTRIES_MAX.div_ceil(LEAF_ENTRIES_MIN);
/// More than the largest leaf or branch of a valid tree.
const NODE_BYTES_MAX: u64 = 64 << 20;
/// A node that is being loaded is in memory twice: as bytes, and in decoded form.
const NODE_COPIES: usize = 2;

#[derive(Encode, Decode)]
enum Node {
    Leaf(Leaf),
    /// The first path and the blob of each leaf.
    Branch(Vec<(Vec<u8>, Digest)>),
}

#[derive(Default, Encode, Decode)]
struct Leaf {
    packs: Vec<Pack>,
    entries: Vec<(Vec<u8>, StoredKind)>,
}

#[derive(Encode, Decode)]
enum StoredKind {
    File {
        hash: Digest,
        size: u64,
        is_executable: bool,
        location: StoredLocation,
    },
    Link(Vec<u8>),
    EmptyDir,
}

#[derive(Encode, Decode)]
enum StoredLocation {
    Blob,
    /// `pack` is an index into the packs of the leaf.
    Packed {
        pack: u32,
        offset: u32,
    },
    Bucket(Box<BucketObject>),
    Unstored,
}

/// Passes the nodes of a listing to `store`, and returns its result for the root.
pub(super) fn encode(
    entries: &[Entry],
    store: &mut dyn FnMut(Vec<u8>) -> Result<Digest, Error>,
) -> Result<Digest, Error> {
    let mut store_node = |node: Node| {
        store(envelope::seal_encoded(
            EnvelopeKind::TreeNode,
            VERSION,
            &node,
        ))
    };

    if first_leaf_length(entries) == entries.len() {
        return store_node(Node::Leaf(Leaf::of(entries)));
    }
    let mut leaves = Vec::new();
    let mut rest = entries;
    while let Some(first) = rest.first() {
        let (leaf, after) = rest.split_at(first_leaf_length(rest));
        leaves.push((
            bytes_of(&first.path).to_vec(),
            store_node(Node::Leaf(Leaf::of(leaf)))?,
        ));
        rest = after;
    }
    store_node(Node::Branch(leaves))
}

fn first_leaf_length(entries: &[Entry]) -> usize {
    let is_boundary = |entry: &Entry| {
        let [low, high, ..] = Digest::of(bytes_of(&entry.path)).0;
        u16::from_le_bytes([low, high]).is_multiple_of(LEAF_BOUNDARY_ODDS)
    };
    let longest = entries.len().min(LEAF_ENTRIES_MAX);
    (LEAF_ENTRIES_MIN..longest)
        .find(|index| is_boundary(&entries[*index]))
        .unwrap_or(longest)
}

/// Visits the entries at, above or below `path` in order. It loads one leaf at a time, and only the
/// leaves that can have such entries.
pub fn for_each_entry(
    source: &dyn BlobSource,
    root: Digest,
    path: &Path,
    visit: &mut dyn FnMut(Entry) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut reader = EntryReader::open(source, root, path)?;
    while let Some(entry) = reader.next(source)? {
        visit(entry)?;
    }
    Ok(())
}

/// Reads the entries at, above or below a path, one leaf at a time.
pub(super) struct EntryReader {
    path: PathBuf,
    /// The leaves that are still needed.
    leaves: vec::IntoIter<Digest>,
    is_prefetched: bool,
    entries: vec::IntoIter<Entry>,
    /// How many entries were loaded from the current leaf, including those already returned.
    pub(crate) loaded_entries: usize,
    /// Reserves the memory of the current leaf.
    charge: Charge,
    validator: Validator,
}

impl EntryReader {
    pub fn open(source: &dyn BlobSource, root: Digest, path: &Path) -> Result<Self, Error> {
        let mut reader = EntryReader {
            path: path.to_owned(),
            leaves: vec::IntoIter::default(),
            is_prefetched: false,
            entries: vec::IntoIter::default(),
            loaded_entries: 0,
            charge: Charge::default(),
            validator: Validator::default(),
        };
        let (node, charge) = read_node(source, root)?;
        match node {
            Node::Leaf(leaf) => reader.load(leaf, charge)?,
            Node::Branch(leaves) => reader.leaves = related_leaves(&leaves, path).into_iter(),
        }
        Ok(reader)
    }

    pub fn next(&mut self, source: &dyn BlobSource) -> Result<Option<Entry>, Error> {
        loop {
            if let Some(entry) = self.entries.next() {
                return Ok(Some(entry));
            }
            // The leaf is used up. Release its memory before reserving that of the next one.
            self.charge = Charge::default();
            if !self.is_prefetched && self.leaves.len() > 0 {
                self.is_prefetched = true;
                source.prefetch(self.leaves.as_slice())?;
            }
            let Some(blob) = self.leaves.next() else {
                return Ok(None);
            };

            match read_node(source, blob)? {
                (Node::Leaf(leaf), charge) if !leaf.entries.is_empty() => {
                    self.load(leaf, charge)?
                }
                _ => return Err(invalid(format!("blob {blob} is not a part of a listing"))),
            }
        }
    }

    fn load(&mut self, leaf: Leaf, charge: Charge) -> Result<(), Error> {
        let mut related = Vec::new();
        for entry in leaf.into_entries() {
            let entry = entry?;
            self.validator.check(&entry)?;
            if entry.path.starts_with(&self.path) || self.path.starts_with(&entry.path) {
                related.push(entry);
            }
        }
        self.loaded_entries = related.len();
        self.entries = related.into_iter();
        self.charge = charge;
        Ok(())
    }
}

/// The leaves of a branch that can have entries at, above or below `path`. A leaf covers the paths
/// from its own first path up to that of the next leaf.
fn related_leaves(leaves: &[(Vec<u8>, Digest)], path: &Path) -> Vec<Digest> {
    let mut related = Vec::new();
    for (index, (first, blob)) in leaves.iter().enumerate() {
        let start = path_of(first);
        let end = leaves.get(index + 1).map(|(next, _)| path_of(next));
        // Ancestors matter too: a file or a link at `a` decides what `a/b` means.
        let covers_path_or_ancestor = path
            .ancestors()
            .any(|ancestor| start <= ancestor && end.is_none_or(|end| ancestor < end));
        if covers_path_or_ancestor || start.starts_with(path) {
            related.push(*blob);
        }
    }
    related
}

/// Visits the files that one blob of a listing refers to, and returns the blobs below it.
pub(crate) fn visit_node(
    source: &dyn BlobSource,
    blob: Digest,
    visit: &mut dyn FnMut(BlobUse),
) -> Result<Vec<Digest>, Error> {
    let (node, _charge) = read_node(source, blob)?;
    match node {
        Node::Branch(leaves) => Ok(leaves.into_iter().map(|(_, leaf)| leaf).collect()),
        Node::Leaf(leaf) => {
            for entry in leaf.into_entries() {
                if let Some(used) = entry?.content().and_then(BlobUse::of) {
                    visit(used);
                }
            }
            Ok(Vec::new())
        }
    }
}

fn read_node(source: &dyn BlobSource, blob: Digest) -> Result<(Node, Charge), Error> {
    let malformed = |reason: &dyn std::fmt::Display| invalid(format!("listing {blob}: {reason}"));
    let file = source.open_for_loading(blob)?;
    let charge = Load::for_file(source.load_budget(), &file, NODE_COPIES)?;
    // Garbage collection skips a malformed listing, so a failed read or another version must not
    // look like one.
    let bytes = regular_file::read(file, NODE_BYTES_MAX).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => malformed(&error),
        _ => Error::storage("read", Path::new(&blob.to_string()), &error),
    })?;
    let body =
        envelope::open(EnvelopeKind::TreeNode, VERSION, &bytes).map_err(|error| match error {
            EnvelopeError::UnsupportedVersion(mismatch) => {
                mismatch.to_error(&format!("listing {blob}"))
            }
            _ => malformed(&error),
        })?;
    if !has_valid_lengths(body) {
        return Err(malformed(&"it has too many entries"));
    }
    let node = encoding::decode(body).map_err(|error| malformed(&error))?;
    Ok((node, charge))
}

/// Checks the lengths of the lists in an encoded [`Node`] before they are allocated: an entry takes
/// 40 times more memory than storage, and each leaf of a branch costs a request.
fn has_valid_lengths(body: &[u8]) -> bool {
    const LEAF_VARIANT: u32 = 0;
    // A node starts with its variant and the length of its first list. In a leaf that list has the
    // packs, and the number of entries follows it.
    let Ok(((variant, first_length), _)) = encoding::decode_first::<(u32, usize)>(body) else {
        return false;
    };
    if variant != LEAF_VARIANT {
        return first_length <= BRANCH_LEAVES_MAX;
    }
    if first_length > LEAF_ENTRIES_MAX {
        return false;
    }
    encoding::decode_first::<(u32, Vec<Pack>, usize)>(body)
        .is_ok_and(|((_variant, _packs, entry_count), _)| entry_count <= LEAF_ENTRIES_MAX)
}

/// The files of a blob that is a leaf; none for any other blob.
pub(super) fn files_in_leaf(source: &dyn BlobSource, blob: Digest) -> Vec<FileContent> {
    let Ok((Node::Leaf(leaf), _charge)) = read_node(source, blob) else {
        return Vec::new();
    };
    leaf.into_entries()
        .filter_map(|entry| entry.ok()?.content().cloned())
        .collect()
}

/// Whether a blob that starts with these bytes is a part of a listing.
pub(super) fn is_node_header(start: &[u8; 6]) -> bool {
    start[..4] == envelope::MAGIC && start[4..] == (EnvelopeKind::TreeNode as u16).to_le_bytes()
}

impl Leaf {
    fn of(entries: &[Entry]) -> Leaf {
        let mut leaf = Leaf::default();
        let mut indices = HashMap::new();
        for Entry { path, kind } in entries {
            let kind = match kind {
                EntryKind::File(FileContent {
                    hash,
                    size,
                    is_executable,
                    location,
                }) => {
                    let location = match location {
                        FileLocation::Blob => StoredLocation::Blob,
                        FileLocation::Packed { pack, offset } => {
                            let pack = *indices.entry(**pack).or_insert_with(|| {
                                leaf.packs.push(**pack);
                                leaf.packs.len() as u32 - 1
                            });
                            StoredLocation::Packed {
                                pack,
                                offset: *offset,
                            }
                        }
                        FileLocation::Bucket(object) => {
                            StoredLocation::Bucket(Box::new((**object).clone()))
                        }
                        FileLocation::Unstored => StoredLocation::Unstored,
                    };

                    StoredKind::File {
                        hash: *hash,
                        size: *size,
                        is_executable: *is_executable,
                        location,
                    }
                }
                EntryKind::Link(target) => StoredKind::Link(bytes_of(target).to_vec()),
                EntryKind::EmptyDir => StoredKind::EmptyDir,
            };
            leaf.entries.push((bytes_of(path).to_vec(), kind));
        }
        leaf
    }

    fn into_entries(self) -> impl Iterator<Item = Result<Entry, Error>> {
        let packs: Vec<Arc<Pack>> = self.packs.into_iter().map(Arc::new).collect();
        self.entries.into_iter().map(move |(path, kind)| {
            let kind = match kind {
                StoredKind::File {
                    hash,
                    size,
                    is_executable,
                    location,
                } => {
                    let location = match location {
                        StoredLocation::Blob => FileLocation::Blob,
                        StoredLocation::Packed { pack, offset } => {
                            let unknown = || invalid("a file is in an unknown pack".to_owned());
                            let pack = packs.get(pack as usize).ok_or_else(unknown)?.clone();
                            FileLocation::Packed { pack, offset }
                        }
                        StoredLocation::Bucket(object) => FileLocation::Bucket(object.into()),
                        StoredLocation::Unstored => FileLocation::Unstored,
                    };
                    EntryKind::File(FileContent {
                        hash,
                        size,
                        is_executable,
                        location,
                    })
                }
                StoredKind::Link(target) => EntryKind::Link(path_of(&target).into()),
                StoredKind::EmptyDir => EntryKind::EmptyDir,
            };
            Ok(Entry {
                path: path_of(&path).into(),
                kind,
            })
        })
    }
}

fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BlobStore;

    #[test]
    fn a_node_is_no_longer_than_a_writer_makes_it() {
        let dir = tempfile::TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let is_read = |node: Node| {
            let mut body = Vec::new();
            encoding::encode_into(&node, &mut body);
            let bytes = envelope::seal(EnvelopeKind::TreeNode, VERSION, &body);
            let blob = Digest::of(&bytes);
            let mut writer = store.writer().unwrap();
            writer.append(blob, &bytes, true).unwrap();
            writer.commit().unwrap();
            read_node(&store, blob).is_ok()
        };

        let leaf = |packs, entries| {
            let packs = vec![
                Pack {
                    blob: Digest::default(),
                    size: 1
                };
                packs
            ];
            let entries = (0..entries)
                .map(|_| (Vec::new(), StoredKind::EmptyDir))
                .collect();
            is_read(Node::Leaf(Leaf { packs, entries }))
        };

        let branch = |leaves| is_read(Node::Branch(vec![(Vec::new(), Digest::default()); leaves]));
        assert!(leaf(LEAF_ENTRIES_MAX, LEAF_ENTRIES_MAX) && branch(BRANCH_LEAVES_MAX));
        assert!(!leaf(LEAF_ENTRIES_MAX + 1, 1) && !leaf(1, LEAF_ENTRIES_MAX + 1));
        assert!(!branch(BRANCH_LEAVES_MAX + 1));
    }

    #[test]
    fn a_tree_matches_the_golden_files() {
        let pack = Arc::new(Pack {
            blob: Digest([2; 32]),
            size: 900,
        });
        let e_tag = Some("e".to_owned());
        let version = Some("v".to_owned());
        let object = Arc::new(BucketObject {
            url: "s3://data/c".to_owned(),
            e_tag,
            version,
        });
        let file = |path: &str, location| {
            let hash = Digest([1; 32]);
            Entry::file(
                path,
                FileContent {
                    hash,
                    size: 300,
                    is_executable: true,
                    location,
                },
            )
        };

        let leaf = vec![
            file("a", FileLocation::Blob),
            file("b", FileLocation::Packed { pack, offset: 5 }),
            file("c", FileLocation::Bucket(object)),
            file("d", FileLocation::Unstored),
            Entry {
                path: Path::new("e").into(),
                kind: EntryKind::Link(Path::new("a").into()),
            },
            Entry {
                path: Path::new("f").into(),
                kind: EntryKind::EmptyDir,
            },
        ];
        let branch = (0..5_000).map(|index| file(&format!("{index:04}"), FileLocation::Blob));
        for (name, entries) in [
            ("tree-leaf-v1.bin", leaf),
            ("tree-branch-v1.bin", branch.collect()),
        ] {
            let dir = tempfile::TempDir::new().unwrap();
            let store = BlobStore::open(dir.path()).unwrap();
            let mut writer = store.writer().unwrap();
            let mut root = Vec::new();
            let mut store_node = |bytes: Vec<u8>| {
                let blob = Digest::of(&bytes);
                writer.append(blob, &bytes, true).unwrap();
                root = bytes;
                Ok(blob)
            };

            encode(&entries, &mut store_node).unwrap();
            writer.commit().unwrap();
            let golden = Digest::of(&dagmar_support::golden::frozen(name, &root));
            assert_eq!(
                crate::tree::Tree::load_root(&store, golden)
                    .unwrap()
                    .entries(),
                entries
            );
        }
    }
}
