//! Combines artifacts into the one tree that a step sees.

use std::path::Path;

use dagmar_common::artifact::{Artifact, PathPattern};
use dagmar_common::error::Error;

use super::{Entry, EntryKind, Tree, for_each_entry};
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
    let mut tree = combine(source, artifacts, path)?;
    tree.entries.retain(|entry| entry.path.starts_with(path));
    Ok(tree)
}

/// The entries that a pattern matches. A link whose target is not among them becomes a copy of that
/// file.
pub fn select(
    source: &dyn BlobSource,
    artifacts: &[Artifact],
    pattern: &PathPattern,
) -> Result<Tree, Error> {
    let mut tree = combine(source, artifacts, Path::new(pattern.base()))?;
    tree.entries.retain(|entry| pattern.matches(&entry.path));
    let is_dangling = |entry: &Entry| {
        matches!(entry.kind, EntryKind::Link(_))
            && tree.follow_links(&entry.path).is_some_and(|it| tree.below(&it).is_empty())
    };
    let dangling: Vec<usize> =
        (0..tree.entries.len()).filter(|index| is_dangling(&tree.entries[*index])).collect();
    if !dangling.is_empty() {
        let all = combine(source, artifacts, Path::new(""))?;
        for index in dangling {
            let entry = &mut tree.entries[index];
            if let Some(content) = all.resolve_file(&entry.path) {
                entry.kind = EntryKind::File(content.clone());
            }
        }
    }
    Ok(tree)
}

/// The visible entries at, above or below `path`.
fn combine(source: &dyn BlobSource, artifacts: &[Artifact], path: &Path) -> Result<Tree, Error> {
    let related = || artifacts.iter().filter(|artifact| artifact.overlaps(path));
    let roots = related().filter_map(|artifact| match artifact {
        Artifact::Tree(artifact) => Some(artifact.tree.root),
        Artifact::File(_) => None,
    });
    source.prefetch(&roots.collect::<Vec<_>>())?;
    let mut layered: Vec<(Entry, u32)> = Vec::new();
    for (artifact, layer) in related().zip(0..) {
        let artifact = match artifact {
            Artifact::File(file) => {
                layered.push((Entry::file(&*file.path, file.content()), layer));
                continue;
            }
            Artifact::Tree(artifact) => artifact,
        };
        let base = Path::new(&*artifact.base);
        if base != Path::new("") {
            layered.push((Entry { path: base.into(), kind: EntryKind::EmptyDir }, layer));
        }
        let inner = path.strip_prefix(base).unwrap_or(Path::new(""));
        for_each_entry(source, artifact.tree.root, inner, &mut |Entry { path, kind }| {
            layered.push((Entry { path: base.join(path).into(), kind }, layer));
            Ok(())
        })?;
    }
    layered.sort_unstable_by(|a, b| (&a.0.path, a.1).cmp(&(&b.0.path, b.1)));
    let is_visible = visibility(&layered);
    let mut is_visible = is_visible.into_iter();
    layered.retain(|_| is_visible.next() == Some(true));
    Ok(Tree { entries: layered.into_iter().map(|(entry, _)| entry).collect() })
}

/// Which entries remain. They are sorted by path, then by layer.
fn visibility(layered: &[(Entry, u32)]) -> Vec<bool> {
    let mut is_visible = vec![false; layered.len()];
    // The entries at or above the current path, each with the lowest layer that it leaves visible.
    let mut above: Vec<(usize, u32)> = Vec::new();
    for (index, (entry, layer)) in layered.iter().enumerate() {
        while above.pop_if(|(upper, _)| !entry.path.starts_with(&layered[*upper].0.path)).is_some()
        {
        }
        let floor = above.last().map_or(0, |(_, floor)| *floor);
        if *layer < floor {
            continue;
        }
        if let Some((upper, _)) = above.last() {
            is_visible[*upper] = false;
        }
        is_visible[index] = true;
        above.push((index, if entry.kind == EntryKind::EmptyDir { floor } else { *layer }));
    }
    is_visible
}
