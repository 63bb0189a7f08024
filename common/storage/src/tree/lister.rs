//! Lists the files of artifacts, for readers of run logs.
//!
//! A run log has only a reference for each directory artifact, and `dagmar-run-log` cannot read blobs. This
//! implementation of [`ArtifactLister`] expands the references into files.

use std::cell::RefCell;
use std::path::Path;

use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::artifact_listing::{ArtifactLister, FileVisitor, PathDifference};
use dagmar_types::data::display_path;
use dagmar_types::error::Error;

use super::{Entry, EntryKind, Layer, Overlay, overlay, select};
use crate::BlobSource;

/// Reads the listings of trees from a store.
pub struct StoreLister<'a> {
    source: &'a dyn BlobSource,
    /// The last selection is kept, because the items of a map usually get the same files.
    last: RefCell<Option<Selection>>,
}

struct Selection {
    artifacts: Vec<Artifact>,
    patterns: Vec<String>,
    entries: Vec<Entry>,
}

impl<'a> StoreLister<'a> {
    pub fn new(source: &'a dyn BlobSource) -> Self {
        StoreLister {
            source,
            last: RefCell::default(),
        }
    }

    /// Visits the visible entries in the order of their paths.
    fn for_each_visible(
        &self,
        artifacts: &[Artifact],
        visit: &mut dyn FnMut(Entry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let layers = artifacts.iter().map(Layer::from);
        let mut overlay = Overlay::new(self.source, layers, Path::new(""))?;
        while let Some(entry) = overlay.next(self.source)? {
            visit(entry)?;
        }
        Ok(())
    }
}

/// The entries that any of the patterns selects, in the order of their paths.
pub fn select_all(
    source: &dyn BlobSource,
    artifacts: &[Artifact],
    patterns: &[String],
) -> Result<Vec<Entry>, Error> {
    let mut entries = Vec::new();
    for text in patterns {
        let Ok(pattern) = PathPattern::new(text) else {
            continue;
        };
        let selected = select(source, artifacts, &pattern)?.into_entries();
        if entries.is_empty() {
            entries = selected;
        } else {
            entries.extend(selected);
            entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
            entries.dedup_by(|a, b| a.path == b.path);
        }
    }
    Ok(entries)
}

impl ArtifactLister for StoreLister<'_> {
    fn all_files(&self, artifacts: &[Artifact], visit: FileVisitor<'_>) -> Result<(), Error> {
        self.for_each_visible(artifacts, &mut |entry| visit_file(&entry, visit))
    }

    fn selected_files(
        &self,
        artifacts: &[Artifact],
        patterns: &[String],
        visit: FileVisitor<'_>,
    ) -> Result<(), Error> {
        let reusable = self
            .last
            .take()
            .filter(|selection| selection.artifacts == artifacts && selection.patterns == patterns);
        let selection = match reusable {
            Some(selection) => selection,
            None => Selection {
                entries: select_all(self.source, artifacts, patterns)?,
                artifacts: artifacts.to_vec(),
                patterns: patterns.to_vec(),
            },
        };

        for entry in &selection.entries {
            visit_file(entry, visit)?;
        }
        self.last.replace(Some(selection));
        Ok(())
    }

    fn differences(
        &self,
        [left, right]: [&[Artifact]; 2],
        visit: &mut dyn FnMut(PathDifference<'_>),
    ) -> Result<(), Error> {
        // Merge the two sorted listings. Only the left one is loaded; the right one is streamed.
        let left_tree = overlay(self.source, left, Path::new(""))?;
        let mut left_entries = left_tree.entries().iter().peekable();
        let mut report = |path: &Path, kinds: [Option<&EntryKind>; 2]| {
            visit(PathDifference {
                path,
                values: kinds.map(|kind| kind.map(describe)),
            });
        };

        self.for_each_visible(right, &mut |entry| {
            while let Some(removed) = left_entries.next_if(|left| left.path < entry.path) {
                report(&removed.path, [Some(&removed.kind), None]);
            }
            let left_kind = left_entries
                .next_if(|left| left.path == entry.path)
                .map(|left| &left.kind);
            if !left_kind.is_some_and(|kind| has_same_content(kind, &entry.kind)) {
                report(&entry.path, [left_kind, Some(&entry.kind)]);
            }
            Ok(())
        })?;
        for removed in left_entries {
            report(&removed.path, [Some(&removed.kind), None]);
        }
        Ok(())
    }
}

fn visit_file(entry: &Entry, visit: FileVisitor<'_>) -> Result<(), Error> {
    entry
        .content()
        .map_or(Ok(()), |content| visit(&entry.path, content))
}

fn has_same_content(left: &EntryKind, right: &EntryKind) -> bool {
    match (left, right) {
        (EntryKind::File(left), EntryKind::File(right)) => {
            (left.hash, left.is_executable) == (right.hash, right.is_executable)
        }
        _ => left == right,
    }
}

fn describe(kind: &EntryKind) -> String {
    match kind {
        EntryKind::File(file) if file.is_executable => format!("{:.12}, executable", file.hash),
        EntryKind::File(file) => format!("{:.12}", file.hash),
        EntryKind::Link(target) => format!("link to {}", display_path(target)),
        EntryKind::EmptyDir => "empty directory".to_owned(),
    }
}
