//! Lists the artifacts of a run for a destination that has no symbolic links, such as a bucket.
//!
//! A link becomes a copy of its target. With the file `v2/model.pt` and the link `latest -> v2`,
//! the list has both `v2/model.pt` and `latest/model.pt`.

use std::path::{Path, PathBuf};

use dagmar_storage::tree::{EntryKind, Tree, too_large};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::FileContent;
use dagmar_types::error::Error;
use dagmar_types::limits::{TREE_ENTRIES_MAX, TREE_NAMES_BYTES_MAX};

/// How many links one path may lead through, as on Linux.
const LINKS_MAX: usize = 40;

/// A file or a directory of the tree that appears at another path.
struct Alias<'a> {
    target: PathBuf,
    path: PathBuf,
    /// The links that have led here.
    links: Vec<&'a Path>,
}

/// Every path at which a file can be read, without those that lead through a cycle.
pub fn list(tree: &Tree) -> Result<SortedMap<PathBuf, &FileContent>, Error> {
    let mut files = SortedMap::new();
    let mut pending = vec![Alias {
        target: PathBuf::new(),
        path: PathBuf::new(),
        links: Vec::new(),
    }];
    let mut entry_count = 0;
    let mut name_bytes = 0;
    while let Some(alias) = pending.pop() {
        for entry in tree.below(&alias.target) {
            let below_target = entry.path.iter().skip(alias.target.iter().count());
            let path: PathBuf = alias.path.iter().chain(below_target).collect();
            // A few links to directories can multiply the paths without bounds.
            entry_count += 1;
            name_bytes += path.as_os_str().len();
            if entry_count > TREE_ENTRIES_MAX || name_bytes > TREE_NAMES_BYTES_MAX {
                return Err(too_large());
            }

            match &entry.kind {
                EntryKind::File(content) => {
                    files.insert(path, content);
                }
                EntryKind::Link(_) => pending.extend(alias.follow(tree, &entry.path, path)),
                EntryKind::EmptyDir => {}
            }
        }
    }
    Ok(files)
}

impl<'a> Alias<'a> {
    /// Follows a link that appears at `path` inside this alias. Returns None if it cannot be
    /// resolved, forms a cycle, or is nested too deeply.
    fn follow(&self, tree: &Tree, link: &'a Path, path: PathBuf) -> Option<Alias<'a>> {
        let target = tree.follow_links(link)?;
        let mut links = self.links.clone();
        links.push(link);
        let is_cycle = links.iter().any(|link| link.starts_with(&target));
        (!is_cycle && links.len() <= LINKS_MAX).then_some(Alias {
            target,
            path,
            links,
        })
    }
}
