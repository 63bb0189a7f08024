//! Listings of trees: whatever loads can be stored and loaded again, and no path or link escapes.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Component, Path};

use dagmar_storage::BlobSource;
use dagmar_storage::tree::{BlobSink, Entry, EntryKind, Tree, stays_inside};
use dagmar_types::data::{FileContent, FileLocation, Pack};
use dagmar_types::envelope::{EnvelopeKind, HEADER_BYTES, seal};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

#[derive(Default)]
struct MemoryStore(HashMap<Digest, Vec<u8>>);

impl BlobSource for MemoryStore {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let bytes = self
            .0
            .get(&blob)
            .ok_or_else(|| Error::new(Code::NotFound, "no such blob"))?;
        let mut file = tempfile::tempfile().expect("a temporary file");
        file.write_all(bytes)
            .and_then(|()| file.rewind())
            .expect("it is written");
        Ok(file)
    }
}

impl BlobSink for MemoryStore {
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        Ok(blobs
            .iter()
            .copied()
            .filter(|blob| !self.0.contains_key(blob))
            .collect())
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        self.0.insert(blob, bytes);
        Ok(())
    }

    fn put_file(&mut self, _file: File, _path: &Path) -> Result<(Digest, u64), Error> {
        unreachable!("a listing is written from memory")
    }
}

/// An encoded listing without its envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let file = |path: &str, location| {
        let hash = Digest::of(b"text");
        Entry::file(
            path,
            FileContent {
                hash,
                size: 4,
                is_executable: true,
                location,
            },
        )
    };

    let pack = Pack {
        blob: Digest::of(b"a text"),
        size: 6,
    }
    .into();
    let tree = Tree::new(vec![
        file("a/run.sh", FileLocation::Blob),
        file("b/c", FileLocation::Packed { pack, offset: 2 }),
        Entry {
            path: Path::new("a/link").into(),
            kind: EntryKind::Link(Path::new("../b").into()),
        },
        Entry {
            path: Path::new("d").into(),
            kind: EntryKind::EmptyDir,
        },
    ]);
    let mut store = MemoryStore::default();
    tree.and_then(|tree| tree.store_listing(&mut store))
        .expect("the tree is valid");
    store
        .0
        .into_values()
        .map(|node| node[HEADER_BYTES..].to_vec())
        .collect()
}

pub fn check(bytes: &[u8]) {
    let node = seal(EnvelopeKind::TreeNode, 1, bytes);
    let root = Digest::of(&node);
    let mut store = MemoryStore(HashMap::from([(root, node)]));
    let Ok(tree) = Tree::load_root(&store, root) else {
        return;
    };

    for Entry { path, kind } in tree.entries() {
        assert!(
            path.components()
                .all(|component| matches!(component, Component::Normal(_))),
            "{path:?}"
        );
        assert_eq!(tree.below(path).len(), 1, "{path:?} has entries below it");
        if let EntryKind::Link(target) = kind {
            assert!(stays_inside(path, target), "{path:?} points to {target:?}");
        }
    }
    let stored = tree.store_listing(&mut store).expect("it is stored");
    assert_eq!(Tree::load(&store, &stored.reference), Ok(stored.tree));
}
