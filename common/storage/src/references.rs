//! The blobs that a value or an artifact keeps alive.
//!
//! Garbage collection, export and transfers all follow references with this module, so that they
//! agree on what a run needs.

use std::collections::HashSet;

use dagmar_common::artifact::Artifact;
use dagmar_common::data::{self, DataRef, FileContent, FileLocation, Pack};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::large_value;
use dagmar_common::value::Value;

use crate::{BlobSource, tree};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobUse {
    Whole(Digest),
    /// A file in a pack. Either the pack or a blob with the file's hash satisfies this use.
    Member {
        pack: Pack,
        offset: u32,
        hash: Digest,
        size: u64,
    },
}

impl BlobUse {
    pub fn of(content: &FileContent) -> Option<BlobUse> {
        let FileContent { hash, size, .. } = *content;
        match &content.location {
            FileLocation::Blob => Some(BlobUse::Whole(hash)),
            FileLocation::Packed { pack, offset } => {
                Some(BlobUse::Member { pack: **pack, offset: *offset, hash, size })
            }
            FileLocation::Bucket(_) | FileLocation::Unstored => None,
        }
    }

    /// The blob in which the bytes were stored.
    pub fn blob(self) -> Digest {
        match self {
            BlobUse::Whole(blob) => blob,
            BlobUse::Member { pack, .. } => pack.blob,
        }
    }

    /// All blobs that can satisfy this use.
    pub fn candidates(self) -> impl Iterator<Item = Digest> {
        let own = match self {
            BlobUse::Whole(_) => None,
            BlobUse::Member { hash, .. } => Some(hash),
        };
        std::iter::once(self.blob()).chain(own)
    }
}

/// Follows references. Each tree and each large value is read once, however often it occurs.
pub struct References<'a> {
    source: &'a dyn BlobSource,
    visit: &'a mut dyn FnMut(BlobUse),
    followed: HashSet<Digest>,
}

impl<'a> References<'a> {
    pub fn new(source: &'a dyn BlobSource, visit: &'a mut dyn FnMut(BlobUse)) -> Self {
        References { source, visit, followed: HashSet::new() }
    }

    /// Visits what a parameter or an output refers to.
    pub fn value(&mut self, key: &str, value: &Value) -> Result<(), Error> {
        match Artifact::from_output(key, value) {
            Some(Artifact::File(file)) => self.file(&file.content()),
            Some(Artifact::Tree(artifact)) => self.tree(artifact.tree.root)?,
            None => self.nested(value)?,
        }
        Ok(())
    }

    pub fn tree(&mut self, root: Digest) -> Result<(), Error> {
        if !self.followed.insert(root) {
            return Ok(());
        }
        ignore_unreachable(tree::visit_blobs(self.source, root, self.visit))
    }

    fn file(&mut self, content: &FileContent) {
        BlobUse::of(content).into_iter().for_each(&mut *self.visit);
    }

    /// A large value can hold further references, also to large values.
    fn nested(&mut self, value: &Value) -> Result<(), Error> {
        let mut pending = self.direct(value)?;
        while let Some(blob) = pending.pop() {
            if self.followed.insert(blob) {
                (self.visit)(BlobUse::Whole(blob));
                let followed = self.source.read_blob(blob).and_then(|text| {
                    self.direct(&Value::from_raw_json(String::from_utf8_lossy(&text)))
                });
                ignore_unreachable(followed.map(|inner| pending.extend(inner)))?;
            }
        }
        Ok(())
    }

    /// Visits the data in a value, and returns its large values.
    fn direct(&mut self, value: &Value) -> Result<Vec<Digest>, Error> {
        for reference in data::references_in(value) {
            match reference {
                DataRef::File { content, .. } => self.file(&content),
                DataRef::Dir { tree, .. } => self.tree(tree.root)?,
                DataRef::Object { blob, .. } => (self.visit)(BlobUse::Whole(blob)),
            }
        }
        Ok(large_value::references_in(value))
    }
}

/// Nothing can be reached through a blob that is missing, or that a submitter has merely claimed to
/// be a listing. The blob itself has been visited, so callers that need it notice.
fn ignore_unreachable(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if matches!(error.code, Code::NotFound | Code::BadProject) => Ok(()),
        result => result,
    }
}
