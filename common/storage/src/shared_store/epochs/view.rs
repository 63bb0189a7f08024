//! Decides which objects the owner of an epoch sees, and under which keys they are stored.
//!
//! A restored cluster starts a new epoch of ownership, and must not see what the previous owner
//! writes afterwards.
//!
//! In the directories that are subject to fencing, epoch 2 stores the object `history/a` as
//! `history/a.e2`. Epoch 0 adds no suffix. An epoch sees its own objects, and those that it has
//! inherited at its takeover.

use dagmar_types::collections::SortedMap;
use dagmar_types::namespace::NAMESPACES_DIR;
use object_store::path::{Error as KeyError, Path as Key};

use super::BACKUPS_DIR;

/// The directories whose listings say what has happened in a cluster. Only coordinators may use
/// them, and the content of a name must never change.
///
/// Blobs and cache entries are not here, because their readers verify them whoever wrote them.
pub(super) const FENCED_DIRS: &[&str] = &[
    "audit",
    "backup-files",
    BACKUPS_DIR,
    "checkpoints",
    "history",
    "kept",
    "lineage",
    "registry",
];
const EPOCH_SEPARATOR: &str = ".e";

pub(super) struct EpochView {
    /// The prefix in the URL of the store.
    pub(crate) root: Key,
    pub(crate) epoch: u64,
    /// The epoch that wrote each inherited object. The names are relative to `root`, so that a
    /// store can be copied to another location.
    pub(crate) inherited: SortedMap<String, u64>,
}

pub(super) struct FencedObject {
    /// Relative to the root, and without the suffix.
    pub(crate) name: String,
    pub(crate) epoch: u64,
}

impl EpochView {
    /// The key under which the store has, or will get, an object of a fenced directory.
    pub fn stored_key(&self, key: &Key) -> Result<Key, KeyError> {
        match self.writer_of(relative_name(&self.root, key)) {
            0 => Ok(key.clone()),
            epoch => Key::parse(format!("{key}{EPOCH_SEPARATOR}{epoch}")),
        }
    }

    /// The key by which callers know a stored object. None if they must not see it.
    pub fn visible_key(&self, stored: Key) -> Option<Key> {
        if !is_fenced(&self.root, &stored) {
            return Some(stored);
        }
        let object = self.identify(&stored)?;
        Key::parse(format!("{}/{}", self.root, object.name)).ok()
    }

    /// Splits the stored key of a fenced object into its name and its epoch. Returns None if this
    /// epoch has neither written nor inherited the object.
    pub fn identify(&self, stored: &Key) -> Option<FencedObject> {
        let stored = relative_name(&self.root, stored);
        let (name, epoch) = stored
            .rsplit_once(EPOCH_SEPARATOR)
            .and_then(|(name, epoch)| Some((name, epoch.parse().ok()?)))
            .unwrap_or((stored, 0));
        (epoch == self.writer_of(name)).then(|| FencedObject {
            name: name.to_owned(),
            epoch,
        })
    }

    fn writer_of(&self, name: &str) -> u64 {
        self.inherited.get(name).copied().unwrap_or(self.epoch)
    }
}

pub(super) fn is_fenced(root: &Key, key: &Key) -> bool {
    directory_of(root, key).is_some_and(|directory| FENCED_DIRS.contains(&directory))
}

/// The first part of a key within its namespace: `history` for `namespaces/ml/history/a`. None for
/// the prefix of a whole namespace or store.
pub(super) fn directory_of<'a>(root: &Key, key: &'a Key) -> Option<&'a str> {
    let mut parts = relative_name(root, key).split_terminator('/');
    match parts.next()? {
        NAMESPACES_DIR => parts.nth(1),
        directory => Some(directory),
    }
}

fn relative_name<'a>(root: &Key, key: &'a Key) -> &'a str {
    let key: &str = key.as_ref();
    let root: &str = root.as_ref();
    key.strip_prefix(root)
        .unwrap_or(key)
        .trim_start_matches('/')
}
