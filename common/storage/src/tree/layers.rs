//! Overlays files and trees by path, as a stream.
//!
//! The artifacts of earlier steps are stacked like the layers of a container image. If layer 0 has
//! `out/a` and layer 1 has `out/b`, both are visible; a file `out` in layer 2 hides both. Each
//! layer is sorted, so this is a k-way merge, and no listing has to be loaded as a whole.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use dagmar_types::artifact::Artifact;
use dagmar_types::data::{DataRef, FileContent, FileLocation, TreeRef};
use dagmar_types::error::Error;
use dagmar_types::limits::TREE_ENTRIES_MAX;

use super::format::EntryReader;
use super::{Entry, EntryKind, too_large_together};
use crate::BlobSource;

/// Trees that overlap are read side by side, each with one leaf in memory.
const LOADED_ENTRIES_MAX: usize = 2 * TREE_ENTRIES_MAX;

/// A file or a tree at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// Empty only for a tree at the top.
    pub path: PathBuf,
    pub content: LayerContent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LayerContent {
    File(FileContent),
    Tree(TreeRef),
}

impl Layer {
    /// Whether the layer is at, above or below a path.
    pub fn overlaps(&self, path: &Path) -> bool {
        self.path.starts_with(path) || path.starts_with(&self.path)
    }
}

impl From<&Artifact> for Layer {
    fn from(artifact: &Artifact) -> Layer {
        let content = match artifact {
            Artifact::File(file) => LayerContent::File(file.content()),
            Artifact::Tree(artifact) => LayerContent::Tree(artifact.tree),
        };
        Layer {
            path: artifact.path().into(),
            content,
        }
    }
}

impl From<&DataRef> for LayerContent {
    fn from(reference: &DataRef) -> LayerContent {
        match reference {
            DataRef::File { content, .. } => LayerContent::File(content.clone()),
            DataRef::Dir { tree, .. } => LayerContent::Tree(*tree),
            DataRef::Object { blob, size, .. } => LayerContent::File(FileContent {
                hash: *blob,
                size: *size,
                is_executable: false,
                location: FileLocation::Blob,
            }),
        }
    }
}

/// The visible entries at, above or below a path, in order.
///
/// The last layer that has a path wins. A file replaces a directory at the same path with all its
/// content, and vice versa.
pub struct Overlay {
    path: PathBuf,
    /// The next entry of each layer, by its path and then by the index of the layer.
    heads: BTreeMap<(Box<Path>, usize), (EntryKind, Rest)>,
    /// The results of `next_candidate` that are at or above the current path, outermost first.
    ancestors: Vec<Ancestor>,
    /// The last candidate, which is held back until the next one shows whether it is visible.
    pending: Option<Entry>,
    /// The number of entries that all open trees together have in memory.
    loaded_entries: usize,
}

struct Ancestor {
    path: Box<Path>,
    /// At and below `path`, lower layers than this one are hidden by a file or a link.
    lowest_visible_layer: usize,
}

/// What a layer has after its next entry.
enum Rest {
    None,
    /// A tree is opened only when the overlay reaches its path.
    Closed(TreeRef),
    Open(Box<OpenTree>),
}

struct OpenTree {
    /// The path of the layer, to which the entries are relative.
    base: Box<Path>,
    reader: EntryReader,
}

impl Overlay {
    pub fn new(
        source: &dyn BlobSource,
        layers: impl Iterator<Item = Layer>,
        path: &Path,
    ) -> Result<Overlay, Error> {
        let mut heads = BTreeMap::new();
        let mut roots = Vec::new();
        let overlapping = layers.filter(|layer| layer.overlaps(path));
        for (layer, Layer { path, content }) in overlapping.enumerate() {
            let (kind, rest) = match content {
                LayerContent::File(content) => (EntryKind::File(content), Rest::None),
                LayerContent::Tree(tree) => {
                    roots.push(tree.root);
                    // A placeholder for the tree's directory, which its first entry will hide.
                    (EntryKind::EmptyDir, Rest::Closed(tree))
                }
            };
            heads.insert((path.into(), layer), (kind, rest));
        }

        source.prefetch(&roots)?;
        Ok(Overlay {
            path: path.to_owned(),
            heads,
            ancestors: Vec::new(),
            pending: None,
            loaded_entries: 0,
        })
    }

    pub fn next(&mut self, source: &dyn BlobSource) -> Result<Option<Entry>, Error> {
        while let Some(candidate) = self.next_candidate(source)? {
            // A candidate replaces the previous one if it has the same path in a higher layer, or
            // if it needs that path as its directory.
            let visible = self
                .pending
                .take()
                .filter(|previous| !candidate.path.starts_with(&previous.path));
            self.pending = Some(candidate);
            if visible.is_some() {
                return Ok(visible);
            }
        }
        Ok(self.pending.take())
    }

    /// The next entry that is not below a file or a link of a higher layer.
    fn next_candidate(&mut self, source: &dyn BlobSource) -> Result<Option<Entry>, Error> {
        while let Some(((path, layer), (kind, rest))) = self.heads.pop_first() {
            let entry = Entry { path, kind };
            self.advance(source, &entry.path, layer, rest)?;
            while let Some(ancestor) = self.ancestors.last()
                && !entry.path.starts_with(&ancestor.path)
            {
                self.ancestors.pop();
            }

            let lowest_visible_layer = self
                .ancestors
                .last()
                .map_or(0, |ancestor| ancestor.lowest_visible_layer);
            let is_root_placeholder = entry.path.as_os_str().is_empty();
            if layer < lowest_visible_layer || is_root_placeholder {
                continue;
            }

            self.ancestors.push(Ancestor {
                path: entry.path.clone(),
                // Directories merge with lower layers, whereas files and links hide them.
                lowest_visible_layer: match entry.kind {
                    EntryKind::EmptyDir => lowest_visible_layer,
                    EntryKind::File(_) | EntryKind::Link(_) => layer,
                },
            });
            return Ok(Some(entry));
        }
        Ok(None)
    }

    /// Queues the entry of a layer that follows the one at `current`.
    fn advance(
        &mut self,
        source: &dyn BlobSource,
        current: &Path,
        layer: usize,
        rest: Rest,
    ) -> Result<(), Error> {
        let mut open = match rest {
            Rest::None => return Ok(()),
            Rest::Closed(tree) => {
                // `current` is the placeholder, so it is the path of the layer. A layer that lies
                // below `self.path` is read as a whole.
                let path_in_tree = self.path.strip_prefix(current).unwrap_or(Path::new(""));
                Box::new(OpenTree {
                    base: current.into(),
                    reader: EntryReader::open(source, tree.root, path_in_tree)?,
                })
            }
            Rest::Open(open) => {
                // The reader may move on to another leaf, so its entries are counted anew below.
                self.loaded_entries -= open.reader.loaded_entries;
                open
            }
        };

        let OpenTree { base, reader } = &mut *open;
        let Some(Entry { path, kind }) = reader.next(source)? else {
            return Ok(());
        };
        self.loaded_entries += reader.loaded_entries;
        if self.loaded_entries > LOADED_ENTRIES_MAX {
            return Err(too_large_together());
        }

        let position = (base.join(path).into(), layer);
        self.heads.insert(position, (kind, Rest::Open(open)));
        Ok(())
    }
}
