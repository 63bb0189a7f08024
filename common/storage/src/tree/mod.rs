//! Trees: directories as values.
//!
//! A tree lists files, links and empty directories in the order of their paths. Large files are
//! blobs of their own, and small ones are concatenated into packs. The listing is stored in blobs
//! too, so one [`TreeRef`] names all of it.
//!
//! Trees come from submissions and from steps. Every way to build or load one therefore checks that
//! no path and no link leaves it.

mod content_stream;
mod contents;
mod format;
mod layers;
mod lister;
mod overlay;
#[cfg(test)]
mod tests;
mod unpack;
mod validation;
mod verified_files;
mod walk;
mod write;

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use dagmar_types::collections::SortedSet;

pub use content_stream::ContentStream;
pub use contents::{ContentReader, StoredContents};
use dagmar_types::data::{FileContent, FileLocation, Pack, TreeRef, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Sha256};
use dagmar_types::limits::{
    TREE_ENTRIES_MAX, TREE_MEMORY_BYTES_MAX, TREE_NAMES_BYTES_MAX, TREE_PATH_BYTES_MAX,
};
use format::EntryReader;
pub use format::for_each_entry;
pub(crate) use format::visit_node;
pub use layers::{Layer, LayerContent, Overlay};
pub use lister::{StoreLister, select_all};
pub use overlay::{flatten, overlay, select};
pub use unpack::{Existing, Unpacker};
use validation::Validator;
pub use validation::stays_inside;
pub use walk::{Found, Unsupported, Walk};
pub use write::{
    BlobSink, PACKED_FILE_BYTES_MAX, PackSize, StoredTree, TreeWriter, changed_while_stored,
};

use crate::BlobSource;
use crate::load_budget::{Charge, Load};

/// The number of links that one lookup follows, as in Linux.
pub const LINKS_MAX: usize = 40;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    /// Sorted by path. No entry is at or below the path of another one.
    entries: Vec<Entry>,
    /// Reserves the memory of a loaded tree in the budget of its source.
    charge: Charge,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Relative to the tree.
    pub path: Box<Path>,
    pub kind: EntryKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    File(FileContent),
    /// A symbolic link, with a target inside the tree.
    Link(Box<Path>),
    /// Other directories are implied by the paths of their entries.
    EmptyDir,
}

impl Entry {
    pub fn file(path: impl Into<PathBuf>, content: FileContent) -> Entry {
        Entry {
            path: path.into().into(),
            kind: EntryKind::File(content),
        }
    }

    pub fn content(&self) -> Option<&FileContent> {
        match &self.kind {
            EntryKind::File(content) => Some(content),
            EntryKind::Link(_) | EntryKind::EmptyDir => None,
        }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Entry>() + self.name_bytes()
    }

    /// The length of its path, and of its link target or the names of its object in a bucket.
    fn name_bytes(&self) -> usize {
        let other_names = match &self.kind {
            EntryKind::Link(target) => target.as_os_str().len(),
            EntryKind::File(FileContent {
                location: FileLocation::Bucket(object),
                ..
            }) => {
                let texts = [
                    Some(&object.url),
                    object.e_tag.as_ref(),
                    object.version.as_ref(),
                ];
                texts.into_iter().flatten().map(String::len).sum()
            }
            EntryKind::File(_) | EntryKind::EmptyDir => 0,
        };
        self.path.as_os_str().len() + other_names
    }
}

impl Tree {
    /// Sorts and validates entries.
    pub fn new(mut entries: Vec<Entry>) -> Result<Tree, Error> {
        entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        let mut validator = Validator::default();
        for entry in &entries {
            validator.check(entry)?;
        }
        Ok(Tree {
            entries,
            charge: Charge::default(),
        })
    }

    /// Loads the tree whose listing is the blob `root`.
    pub fn load_root(source: &dyn BlobSource, root: Digest) -> Result<Tree, Error> {
        Tree::load_checked(source, root, |_| Ok(()))
    }

    /// Like [`Self::load_root`], but stops at the first entry that `check` rejects.
    pub(crate) fn load_checked(
        source: &dyn BlobSource,
        root: Digest,
        mut check: impl FnMut(&Entry) -> Result<(), Error>,
    ) -> Result<Tree, Error> {
        let mut reader = EntryReader::open(source, root, Path::new(""))?;
        Tree::collect(source, || {
            let entry = reader.next(source)?;
            if let Some(entry) = &entry {
                check(entry)?;
            }
            Ok(entry)
        })
    }

    /// Collects entries that are sorted and valid, within the budget of their source.
    fn collect(
        source: &dyn BlobSource,
        mut next: impl FnMut() -> Result<Option<Entry>, Error>,
    ) -> Result<Tree, Error> {
        let mut load = Load::start(source.load_budget());
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = next()? {
            let entry_bytes = entry.memory_bytes();
            bytes += entry_bytes;
            if bytes > TREE_MEMORY_BYTES_MAX {
                return Err(too_large_together());
            }
            load.grow(entry_bytes)?;
            entries.push(entry);
        }

        Ok(Tree {
            entries,
            charge: load.finish(),
        })
    }

    /// Loads a tree, and checks that it is what the reference claims.
    pub fn load(source: &dyn BlobSource, reference: &TreeRef) -> Result<Tree, Error> {
        let tree = Tree::load_root(source, reference.root)?;
        if tree.reference(reference.root) != *reference {
            return Err(invalid("its listing does not match its hash".to_owned()));
        }
        Ok(tree)
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.iter().map(Entry::memory_bytes).sum()
    }

    /// A guard that keeps the memory of the entries reserved after [`Self::into_entries`].
    pub fn charge(&self) -> Charge {
        self.charge.clone()
    }

    pub fn into_entries(self) -> Vec<Entry> {
        self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn files(&self) -> impl Iterator<Item = (&Path, &FileContent)> {
        self.entries
            .iter()
            .filter_map(|entry| Some((&*entry.path, entry.content()?)))
    }

    pub fn get(&self, path: &Path) -> Option<&Entry> {
        let index = self
            .entries
            .binary_search_by(|entry| (*entry.path).cmp(path))
            .ok()?;
        Some(&self.entries[index])
    }

    /// The entries at or below a path.
    pub fn below(&self, path: &Path) -> &[Entry] {
        let rest = &self.entries[self.entries.partition_point(|entry| *entry.path < *path)..];
        &rest[..rest.partition_point(|entry| entry.path.starts_with(path))]
    }

    /// The content of the file at `path`, after following links.
    pub fn resolve_file(&self, path: &Path) -> Option<&FileContent> {
        self.get(&self.follow_links(path)?)?.content()
    }

    pub fn resolve_hash(&self, path: &Path) -> Option<Digest> {
        Some(self.resolve_file(path)?.hash)
    }

    /// The path without links. None if links form a loop, or make it too long.
    pub fn follow_links(&self, path: &Path) -> Option<PathBuf> {
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            let Some(Entry {
                path: link,
                kind: EntryKind::Link(target),
            }) = self.entry_at_or_above(&path)
            else {
                return Some(path);
            };

            path = through_link(&path, link, target);
            if path.as_os_str().len() > TREE_PATH_BYTES_MAX {
                break;
            }
        }
        None
    }

    /// The entry whose path is `path` or one of its ancestors.
    fn entry_at_or_above(&self, path: &Path) -> Option<&Entry> {
        // Whatever sorts between an ancestor and `path` is below that ancestor. No entry is below
        // another one, so only the last entry up to `path` can be an ancestor.
        let end = self.entries.partition_point(|entry| *entry.path <= *path);
        self.entries[..end]
            .last()
            .filter(|entry| path.starts_with(&entry.path))
    }

    /// The total size of the files.
    pub fn size(&self) -> u64 {
        self.files()
            .fold(0, |sum, (_, content)| sum.saturating_add(content.size))
    }

    /// The blobs that hold the contents of the files.
    pub fn content_blobs(&self) -> SortedSet<Digest> {
        let mut blobs = SortedSet::new();
        blobs.extend(self.files().filter_map(|(_, content)| content.blob()));
        blobs
    }

    /// The sizes of the [`content_blobs`](Self::content_blobs), as the listing claims them.
    pub fn blob_sizes(&self) -> HashMap<Digest, u64> {
        let sizes = self
            .files()
            .filter_map(|(_, content)| match &content.location {
                FileLocation::Blob => Some((content.hash, content.size)),
                FileLocation::Packed { pack, .. } => Some((pack.blob, pack.size.into())),
                FileLocation::Bucket(_) | FileLocation::Unstored => None,
            });
        sizes.collect()
    }

    /// The hash of names and contents, without their locations.
    pub fn hash(&self) -> Digest {
        let mut hash = Sha256::new();
        for Entry { path, kind } in &self.entries {
            hash.update(path.as_os_str().as_bytes());
            match kind {
                EntryKind::File(content) => {
                    hash.update(if content.is_executable {
                        b"\0x"
                    } else {
                        b"\0f"
                    });
                    hash.update(content.size.to_le_bytes());
                    hash.update(content.hash.0);
                }
                EntryKind::Link(target) => {
                    hash.update(b"\0l");
                    hash.update(target.as_os_str().as_bytes());
                    hash.update(b"\0");
                }
                EntryKind::EmptyDir => hash.update(b"\0d"),
            }
        }
        hash.finish()
    }

    /// A hash that covers only the paths, and whether each is an empty directory.
    pub fn paths_hash(&self) -> Digest {
        let mut hash = Sha256::new();
        for Entry { path, kind } in &self.entries {
            hash.update(path.as_os_str().as_bytes());
            hash.update([0, u8::from(*kind == EntryKind::EmptyDir)]);
        }
        hash.finish()
    }

    /// Stores the listing of a tree whose contents are stored already, or are in a bucket.
    pub fn store_listing(self, sink: &mut dyn BlobSink) -> Result<StoredTree, Error> {
        let mut blobs = self.content_blobs();
        let root = format::encode(&self.entries, &mut |bytes| {
            let blob = Digest::of(&bytes);
            blobs.insert(blob);
            sink.put_bytes(blob, bytes)?;
            Ok(blob)
        })?;
        Ok(StoredTree {
            reference: self.reference(root),
            tree: self,
            blobs,
        })
    }

    fn reference(&self, root: Digest) -> TreeRef {
        TreeRef {
            root,
            hash: self.hash(),
            files: self.files().count() as u64,
            size: self.size(),
        }
    }
}

/// Rewrites a path that is at or below `link`, so that it no longer leads through that link. If the
/// link `a/latest` has the target `../v3`, then `a/latest/model` becomes `v3/model`.
pub fn through_link(path: &Path, link: &Path, target: &Path) -> PathBuf {
    let mut resolved = link.parent().unwrap_or(link).to_owned();
    let below_link = path.components().skip(link.iter().count());
    for component in target.components().chain(below_link) {
        match component {
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => resolved.push(name),
            _ => {}
        }
    }
    resolved
}

fn invalid(reason: String) -> Error {
    Error::new(Code::BadProject, "invalid directory in the catalog").with_detail(reason)
}

/// The error for a directory beyond the limits of a tree.
pub fn too_large() -> Error {
    Error::new(Code::BadProject, "the directory has too many files")
        .with_detail(format!(
            "the limit is {TREE_ENTRIES_MAX} entries, with {} MiB of names",
            TREE_NAMES_BYTES_MAX >> 20
        ))
        .with_help("split it into several directories")
}

/// The error for artifacts that are valid but do not fit into memory together. Its code is not
/// `BadProject`, which callers treat like a missing tree.
fn too_large_together() -> Error {
    let limit = TREE_MEMORY_BYTES_MAX >> 20;
    let message = format!("the list of files in these artifacts exceeds the limit of {limit} MiB");
    Error::new(Code::Usage, message).with_help("store fewer files, or an archive of them")
}

/// The error for a path that leaves the directory of a step through a link.
pub fn escapes_directory(path: &Path) -> Error {
    let message = format!("`{}` is outside the working directory", display_path(path));
    Error::new(Code::BadProject, message).with_detail("the path follows a symbolic link")
}

/// A tree keeps small files only in packs, so it describes a small blob as a pack of one file.
pub fn as_tree_content(mut content: FileContent) -> FileContent {
    if content.location == FileLocation::Blob && content.size <= PACKED_FILE_BYTES_MAX {
        let pack = Arc::new(Pack {
            blob: content.hash,
            size: content.size as u32,
        });
        content.location = FileLocation::Packed { pack, offset: 0 };
    }
    content
}
