//! Lists the artifacts of a run, one page at a time.
//!
//! The input is a stream of entries (files, links and directories), sorted by path. The output is
//! the rows that the client sees. Unless the listing is recursive, all entries below one
//! subdirectory are summed up in one row: listing `out` turns `out/a/1` and `out/a/2` into the row
//! `out/a` with two files.
//!
//! Each page continues the stream where the last one stopped, so we read a stored directory only
//! once, and never need all of it in memory.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use dagmar_api::artifacts::{describe_directory, describe_entry, path_from_wire};
use dagmar_proto::v1;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{Entry, Overlay};
use dagmar_types::artifact::{self, PathPattern};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::namespace::Namespace;

const PAGE_ROWS_MAX: usize = 1_000;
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

    /// The path of the row to which an entry belongs, or None if the filter excludes the entry.
    ///
    /// This is the outermost match below the base. For example, the entry `out/a/b/1` belongs to
    /// `out/a` under the filter `out`, and to `out/a/b` under the filter `out/*/b`.
    fn row_of<'a>(&self, entry: &'a Path) -> Option<&'a Path> {
        if !entry.starts_with(self.base()) {
            return None;
        }
        let innermost_first = entry
            .ancestors()
            .take_while(|ancestor| *ancestor != self.base());
        match self {
            // If the filter names the entry itself, there is no path below the base.
            PathFilter::Literal(_) => Some(innermost_first.last().unwrap_or(entry)),
            PathFilter::Glob(pattern) => {
                innermost_first.filter(|path| pattern.matches(path)).last()
            }
        }
    }
}

pub(super) struct Listing {
    /// The stream of entries. It merges layers of files and directories, in which a later layer
    /// hides what an earlier one has at the same path.
    overlay: Overlay,
    filter: PathFilter,
    is_recursive: bool,
    /// The hashes of the files that are Python objects.
    objects: HashSet<Digest>,
    /// The entry that `has_match` found, which still has to be listed.
    peeked: Option<Entry>,
    /// The latest row. We hold it back until the next one begins, because further entries may add
    /// to the totals of a directory.
    pending_row: Option<v1::Artifact>,
}

impl Listing {
    /// Starts a listing. Here, a `Namespace` is the set of artifact paths to list from, and has
    /// nothing to do with the namespace of a team.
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
            pending_row: None,
        })
    }

    /// Whether any remaining entry matches the filter. The next page still includes that entry.
    pub fn has_match(&mut self, source: &dyn BlobSource) -> Result<bool, Error> {
        while let Some(entry) = self.next_entry(source)? {
            if self.filter.row_of(&entry.path).is_some() {
                self.peeked = Some(entry);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns None once all rows have been returned.
    pub fn next_page(
        &mut self,
        source: &dyn BlobSource,
    ) -> Result<Option<v1::ListArtifactsResponse>, Error> {
        let mut artifacts = Vec::new();
        for _ in 0..PAGE_ENTRIES_MAX {
            let Some(entry) = self.next_entry(source)? else {
                artifacts.extend(self.pending_row.take());
                if artifacts.is_empty() {
                    return Ok(None);
                }
                break;
            };
            if let Some(finished_row) = self.add(&entry) {
                artifacts.push(finished_row);
            }
            if artifacts.len() == PAGE_ROWS_MAX {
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

    /// Adds an entry to the listing, unless the filter excludes it. If the entry starts a new row,
    /// the previous row is finished, and we return it.
    fn add(&mut self, entry: &Entry) -> Option<v1::Artifact> {
        let row_path = self.filter.row_of(&entry.path)?;
        let has_own_row = self.is_recursive || *row_path == *entry.path;
        if !has_own_row {
            return self.add_to_directory(row_path, entry);
        }

        let mut row = describe_entry(entry);
        if let Some(content) = entry.content()
            && self.objects.contains(&content.hash)
        {
            row.set_kind(v1::ArtifactKind::Object);
        }
        self.pending_row.replace(row)
    }

    /// Counts an entry in the row of the directory at `path`. If another row was pending, that one
    /// is finished, and we return it.
    fn add_to_directory(&mut self, path: &Path, entry: &Entry) -> Option<v1::Artifact> {
        let finished_row = self
            .pending_row
            .take_if(|row| path_from_wire(&row.path, &row.raw_path) != path);
        let directory = self
            .pending_row
            .get_or_insert_with(|| describe_directory(path));
        if let Some(content) = entry.content() {
            directory.file_count += 1;
            directory.size = directory.size.saturating_add(content.size);
        }
        finished_row
    }
}

#[cfg(test)]
mod tests {
    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::{Layer, LayerContent, Tree};
    use dagmar_types::data::{FileContent, FileLocation};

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
