//! What makes a tree valid: sorted, plain paths, links that stay inside it, and limits on its size.
//!
//! Listings are untrusted, so they are checked both when a tree is built and when it is read. This
//! rules out the usual attacks on archives, such as `../x`, or a link `a` followed by a file `a/x`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use dagmar_types::data::{display_path, is_plain_path};
use dagmar_types::error::Error;
use dagmar_types::limits::{TREE_ENTRIES_MAX, TREE_NAMES_BYTES_MAX, TREE_PATH_BYTES_MAX};

use super::{Entry, EntryKind, invalid, too_large};

/// Checks the entries of a tree one by one, in their order.
#[derive(Default)]
pub(super) struct Validator {
    previous: Option<PathBuf>,
    entry_count: usize,
    name_bytes: usize,
}

impl Validator {
    pub(super) fn check(&mut self, entry: &Entry) -> Result<(), Error> {
        let Entry { path, kind } = entry;
        let reject = |reason: &str| Err(invalid(format!("`{}` {reason}", display_path(path))));
        if !is_plain_path(path) {
            return reject("is not a plain relative path");
        }

        // A path sorts directly before its descendants. Without this check, a file could be written
        // through a link.
        if self
            .previous
            .as_ref()
            .is_some_and(|previous| **path < **previous || path.starts_with(previous))
        {
            return reject("is out of order, repeated, or below a file or link");
        }

        if matches!(kind, EntryKind::Link(target) if !stays_inside(path, target)) {
            return reject("is a link that points outside the directory");
        }

        self.name_bytes += entry.name_bytes();
        self.entry_count += 1;
        if self.entry_count > TREE_ENTRIES_MAX || self.name_bytes > TREE_NAMES_BYTES_MAX {
            return Err(too_large());
        }

        // This reuses the allocation of the previous path.
        path.as_ref()
            .clone_into(self.previous.get_or_insert_default());
        Ok(())
    }
}

/// Whether a link points inside its directory tree. `..` is allowed only at the start, because
/// after a name its meaning depends on whether that name is a link.
pub fn stays_inside(link: &Path, target: &Path) -> bool {
    let depth = link.components().count().saturating_sub(1);
    let mut components = target
        .components()
        .filter(|component| *component != Component::CurDir)
        .peekable();
    let mut up = 0;
    while components.next_if_eq(&Component::ParentDir).is_some() {
        up += 1;
    }

    let bytes = target.as_os_str().as_bytes();
    up <= depth
        && components.all(|component| matches!(component, Component::Normal(_)))
        && bytes.len() <= TREE_PATH_BYTES_MAX
        && !bytes.contains(&0)
}
