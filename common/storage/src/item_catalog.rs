//! Reads the stored data from which the items of a map step are computed.
//!
//! A map can iterate over a list that is too large to keep inline, or over the files of a
//! directory. `dagmar_types` computes the items but cannot read blobs, so it gets both through the
//! [`ItemCatalog`] that is implemented here.

use std::path::Path;

use dagmar_types::artifact::PathPattern;
use dagmar_types::data::TreeRef;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::map_items::{FileVisitor, ItemCatalog, ItemsError};

use crate::BlobSource;
use crate::tree::{self, EntryKind, Tree};

/// The [`ItemCatalog`] of a source of blobs.
pub struct StoredItems<'a>(pub &'a dyn BlobSource);

impl ItemCatalog for StoredItems<'_> {
    fn large_value(&self, text: Digest) -> Result<String, Error> {
        String::from_utf8(self.0.read_blob(text)?).map_err(|_| {
            Error::new(
                Code::Damaged,
                format!("the value {text} is not valid UTF-8"),
            )
        })
    }

    /// Reads the listing piece by piece to save memory. The whole tree is loaded only if a symbolic
    /// link matches, because its target can be anywhere in the tree.
    fn for_each_file(
        &self,
        reference: &TreeRef,
        pattern: &PathPattern,
        visit: &mut FileVisitor<'_>,
    ) -> Result<(), ItemsError> {
        let mut whole: Option<Tree> = None;
        let mut visitor_error = None;
        let base = Path::new(pattern.base());
        let listed = tree::for_each_entry(self.0, reference.root, base, &mut |entry| {
            if !pattern.matches(&entry.path) {
                return Ok(());
            }
            let content = match &entry.kind {
                EntryKind::File(content) => Some(content),
                EntryKind::Link(_) => {
                    if whole.is_none() {
                        whole = Some(Tree::load(self.0, reference)?);
                    }
                    whole
                        .as_ref()
                        .and_then(|tree| tree.resolve_file(&entry.path))
                }
                EntryKind::EmptyDir => None,
            };
            if let Some(content) = content
                && let Err(error) = visit(&entry.path, content)
            {
                // `for_each_entry` cannot pass on an `ItemsError`. Keep it for the caller, and stop
                // the listing with a stand-in.
                let stop = Error::new(Code::BadProject, error.to_string());
                visitor_error = Some(error);
                return Err(stop);
            }
            Ok(())
        });
        listed.map_err(|error| visitor_error.unwrap_or(ItemsError::Catalog(error)))
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::data::{FileContent, FileLocation};

    use super::*;
    use crate::BlobStore;
    use crate::tree::Entry;

    #[test]
    fn files_and_links_to_files_are_listed_in_order() {
        let entry = |path: &str, kind| Entry {
            path: Path::new(path).into(),
            kind,
        };
        let link = |path, target: &str| entry(path, EntryKind::Link(Path::new(target).into()));
        let file = |path: &str, size| {
            let hash = Digest::of(path.as_bytes());
            let location = FileLocation::Blob;
            Entry::file(
                path,
                FileContent {
                    hash,
                    size,
                    is_executable: false,
                    location,
                },
            )
        };

        let entries = vec![
            file("z.txt", 1),
            file("b/c.jpg", 2),
            link("a.jpg", "z.txt"),
            link("dangling.jpg", "nothing"),
            link("directory.jpg", "b"),
            entry("empty.jpg", EntryKind::EmptyDir),
        ];
        let dir = tempfile::TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let mut sink = store.writer().unwrap();
        let tree = Tree::new(entries)
            .unwrap()
            .store_listing(&mut sink)
            .unwrap()
            .reference;
        sink.commit().unwrap();

        let list = |pattern: &str| {
            let pattern = PathPattern::new(pattern).unwrap();
            let mut files = Vec::new();
            let listed =
                StoredItems(&store).for_each_file(&tree, &pattern, &mut |path, content| {
                    files.push(format!("{}:{}", path.display(), content.size));
                    Ok(())
                });
            listed.map(|()| files.join(" ")).unwrap()
        };

        assert_eq!(list("**"), "a.jpg:1 b/c.jpg:2 z.txt:1");
        assert_eq!(list("**/*.jpg"), "a.jpg:1 b/c.jpg:2");
        assert_eq!(list("b"), "b/c.jpg:2");

        let all = PathPattern::new("**").unwrap();
        let refuse = Err(ItemsError::TooLong);
        let listed = StoredItems(&store).for_each_file(&tree, &all, &mut |_, _| refuse.clone());
        assert_eq!(listed, refuse);
    }

    #[test]
    fn a_forged_reference_cannot_load_a_huge_blob() {
        struct Huge;
        impl BlobSource for Huge {
            fn open_blob(&self, _: Digest) -> Result<std::fs::File, Error> {
                let file = tempfile::tempfile().unwrap();
                file.set_len(dagmar_types::limits::VALUES_BYTES_MAX as u64 + 1)
                    .unwrap();
                Ok(file)
            }
        }
        let read = StoredItems(&Huge).large_value(Digest::default());
        assert_eq!(
            read.map(|text| text.len()).unwrap_err().code,
            Code::BadProject
        );
    }
}
