//! Combines artifacts into the one tree that a step sees.
//!
//! These functions collect the stream of an [`Overlay`] into a [`Tree`], for a path or for a
//! pattern such as `models/*.pt`.

use std::path::Path;

use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::error::Error;

use super::{Entry, EntryKind, Layer, Overlay, Tree};
use crate::BlobSource;

/// The entries at or below `path`, relative to the directory of the step.
///
/// `artifacts` are in order of precedence, and the last one that has a path wins. A file replaces a
/// directory at the same path with all its content, and vice versa.
pub fn overlay(
    source: &dyn BlobSource,
    artifacts: &[Artifact],
    path: &Path,
) -> Result<Tree, Error> {
    combine(source, artifacts, path, &|entry| {
        entry.path.starts_with(path)
    })
}

/// The entries that a pattern matches. A link whose target is not among them becomes a copy of that
/// file.
pub fn select(
    source: &dyn BlobSource,
    artifacts: &[Artifact],
    pattern: &PathPattern,
) -> Result<Tree, Error> {
    let base = Path::new(pattern.base());
    let mut tree = combine(source, artifacts, base, &|entry| {
        pattern.matches(&entry.path)
    })?;

    let is_dangling = |entry: &Entry| {
        matches!(entry.kind, EntryKind::Link(_))
            && tree
                .follow_links(&entry.path)
                .is_some_and(|target| tree.below(&target).is_empty())
    };

    let dangling: Vec<usize> = (0..tree.entries.len())
        .filter(|index| is_dangling(&tree.entries[*index]))
        .collect();
    // A pattern may select the link `latest.pt` but not its target `v3.pt`. Only then is the whole
    // listing loaded, to find the target.
    if !dangling.is_empty() {
        let all = overlay(source, artifacts, Path::new(""))?;
        for index in dangling {
            let entry = &mut tree.entries[index];
            if let Some(content) = all.resolve_file(&entry.path) {
                entry.kind = EntryKind::File(content.clone());
            }
        }
    }
    Ok(tree)
}

/// Of the visible entries at, above or below `path`, those that are wanted.
fn combine(
    source: &dyn BlobSource,
    artifacts: &[Artifact],
    path: &Path,
    is_wanted: &dyn Fn(&Entry) -> bool,
) -> Result<Tree, Error> {
    flatten(source, artifacts.iter().map(Layer::from), path, is_wanted)
}

/// The wanted entries of an [`Overlay`], as one tree.
pub fn flatten(
    source: &dyn BlobSource,
    layers: impl IntoIterator<Item = Layer>,
    path: &Path,
    is_wanted: &dyn Fn(&Entry) -> bool,
) -> Result<Tree, Error> {
    let mut overlay = Overlay::new(source, layers.into_iter(), path)?;
    Tree::collect(source, || {
        while let Some(entry) = overlay.next(source)? {
            if is_wanted(&entry) {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    })
}
