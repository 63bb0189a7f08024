//! Pages of a listing. All pages together read each tree once, and hold only a part of it in memory.
//!
//! Entries arrive sorted by path. Unless the listing is recursive, those below one subdirectory are
//! summed up in one row: listing `out` turns `out/a/1` and `out/a/2` into the row `out/a` with two
//! files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use dagmar_api::artifacts::{describe_directory, describe_entry, path_from_wire};
use dagmar_common::artifact::{self, PathPattern};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_proto::v1;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{Entry, Overlay};

use super::namespace::Namespace;

const PAGE_ARTIFACTS_MAX: usize = 1_000;
/// A page ends after this many entries even if it is empty, so that the client sees progress.
const PAGE_ENTRIES_MAX: usize = 50_000;

pub(super) enum PathFilter {
    /// A file, or the content of a directory.
    Literal(PathBuf),
    Glob(PathPattern),
}

impl PathFilter {
    /// None unless the path is a valid pattern with wildcards.
    pub fn glob(path: &Path) -> Option<PathFilter> {
        let text = path.to_str().filter(|text| !artifact::is_literal(text))?;
        PathPattern::new(text).ok().map(PathFilter::Glob)
    }

    /// Every match is at or below this path.
    pub fn base(&self) -> &Path {
        match self {
            PathFilter::Literal(path) => path,
            PathFilter::Glob(pattern) => Path::new(pattern.base()),
        }
    }

    /// The path of the row that counts an entry: the outermost path below the base that matches and
    /// is, or contains, the entry. None if the filter excludes the entry.
    fn row_of<'a>(&self, entry: &'a Path) -> Option<&'a Path> {
        if !entry.starts_with(self.base()) {
            return None;
        }
        let innermost_first = entry
            .ancestors()
            .take_while(|ancestor| *ancestor != self.base());
        match self {
            PathFilter::Literal(_) => Some(innermost_first.last().unwrap_or(entry)),
            PathFilter::Glob(pattern) => {
                innermost_first.filter(|path| pattern.matches(path)).last()
            }
        }
    }
}

pub(super) struct Listing {
    overlay: Overlay,
    filter: PathFilter,
    is_recursive: bool,
    /// The hashes of the files that are Python objects.
    objects: HashSet<Digest>,
    /// An entry that was read ahead.
    peeked: Option<Entry>,
    /// The last row. If it is a directory, more of its entries may follow.
    open_row: Option<v1::Artifact>,
}

impl Listing {
    pub fn new(
        source: &dyn BlobSource,
        namespace: &Namespace,
        filter: PathFilter,
        is_recursive: bool,
    ) -> Result<Listing, Error> {
        let overlay = Overlay::new(source, namespace.layers.iter().cloned(), filter.base())?;
        let objects = namespace.objects.clone();
        Ok(Listing {
            overlay,
            filter,
            is_recursive,
            objects,
            peeked: None,
            open_row: None,
        })
    }

    /// Reads up to the first match.
    pub fn has_match(&mut self, source: &dyn BlobSource) -> Result<bool, Error> {
        while let Some(entry) = self.next_entry(source)? {
            if self.filter.row_of(&entry.path).is_some() {
                self.peeked = Some(entry);
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn next_page(
        &mut self,
        source: &dyn BlobSource,
    ) -> Result<Option<v1::ListArtifactsResponse>, Error> {
        let mut artifacts = Vec::new();
        for _ in 0..PAGE_ENTRIES_MAX {
            let Some(entry) = self.next_entry(source)? else {
                artifacts.extend(self.open_row.take());
                if artifacts.is_empty() {
                    return Ok(None);
                }
                break;
            };
            artifacts.extend(self.add(&entry));
            if artifacts.len() == PAGE_ARTIFACTS_MAX {
                break;
            }
        }
        Ok(Some(v1::ListArtifactsResponse { artifacts }))
    }

    fn next_entry(&mut self, source: &dyn BlobSource) -> Result<Option<Entry>, Error> {
        match self.peeked.take() {
            Some(entry) => Ok(Some(entry)),
            None => self.overlay.next(source),
        }
    }

    /// Returns the previous row if the entry starts a new one.
    fn add(&mut self, entry: &Entry) -> Option<v1::Artifact> {
        let row = self.filter.row_of(&entry.path)?;
        if self.is_recursive || *row == *entry.path {
            let mut artifact = describe_entry(entry);
            if entry
                .content()
                .is_some_and(|content| self.objects.contains(&content.hash))
            {
                artifact.set_kind(v1::ArtifactKind::Object);
            }
            return self.open_row.replace(artifact);
        }

        let complete = self
            .open_row
            .take_if(|open| path_from_wire(&open.path, &open.raw_path) != row);
        let directory = self.open_row.get_or_insert_with(|| describe_directory(row));
        if let Some(content) = entry.content() {
            directory.file_count += 1;
            directory.size = directory.size.saturating_add(content.size);
        }
        complete
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::data::{FileContent, FileLocation};
    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::{Layer, LayerContent, Tree};

    use super::*;

    #[test]
    fn rows_continue_across_leaves_and_pages() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let hash = Digest::of(b"xy");
        let location = FileLocation::Blob;
        let content = FileContent {
            hash,
            size: 2,
            is_executable: false,
            location,
        };
        let entries =
            (0..6_000).map(|n| Entry::file(format!("{}/{n}.csv", n % 2), content.clone()));
        let mut writer = store.writer().unwrap();
        let tree = Tree::new(entries.collect())
            .unwrap()
            .store_listing(&mut writer)
            .unwrap();
        writer.commit().unwrap();
        let layers = vec![
            Layer {
                path: "out".into(),
                content: LayerContent::Tree(tree.reference),
            },
            Layer {
                path: "out/1/extra.txt".into(),
                content: LayerContent::File(content),
            },
        ];
        let namespace = Namespace {
            layers,
            ..Namespace::default()
        };
        let list = |filter, is_recursive| {
            let mut listing = Listing::new(&store, &namespace, filter, is_recursive).unwrap();
            let pages = std::iter::from_fn(|| listing.next_page(&store).unwrap());
            let rows = pages.flat_map(|page| page.artifacts);
            rows.map(|row| format!("{} {} {}", row.path, row.file_count, row.size))
                .collect::<Vec<_>>()
        };
        let literal = |path: &str| PathFilter::Literal(path.into());
        let glob = |text: &str| PathFilter::glob(Path::new(text)).unwrap();

        assert_eq!(list(literal(""), false), ["out 6001 12002"]);
        assert_eq!(
            list(literal("out"), false),
            ["out/0 3000 6000", "out/1 3001 6002"]
        );
        assert_eq!(list(literal("out/0/8.csv"), false), ["out/0/8.csv 0 2"]);
        assert_eq!(list(literal("out"), true).len(), 6_001);
        assert_eq!(list(glob("**/*.txt"), false), ["out/1/extra.txt 0 2"]);
        assert_eq!(list(glob("o*/0"), false), ["out/0 3000 6000"]);
        assert_eq!(list(glob("o*/0"), true).len(), 3_000);
    }
}
