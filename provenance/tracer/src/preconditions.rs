//! Finds out what a step knew about each path before it changed it.
//!
//! `echo 1 > out` gives the same result whatever was in `out`. But a step that first looks the path
//! up, lists its directory, or makes a call that can fail, may act on the answer. Its result then
//! has a precondition. Files whose content the step has used are handled in `observe`.

use dagmar_storage::trace::{EntryName, EntryType, FileState, ListingFilter, Prior, TracedPath};
use dagmar_types::collections::SortedMap;

use crate::observe::file_before;
use crate::report::{Access, Found, Seen};

/// A path that the step has written or removed.
pub struct ChangedPath<'a> {
    /// All accesses of the step, by absolute path.
    pub(crate) accesses: &'a SortedMap<TracedPath, Access>,
    pub(crate) path: &'a TracedPath,
    pub(crate) access: &'a Access,
    /// What the step has left there.
    pub(crate) left: &'a FileState,
}

impl ChangedPath<'_> {
    /// Returns the state that the path must have for the step's result to be reusable. Returns None
    /// if the step would have done the same whatever was at the path.
    pub fn prior(&self) -> Option<Prior> {
        if self.access.before == Found::Absent {
            return self
                .has_found_absent()
                .then_some(Prior::State(FileState::Absent));
        }
        if self.access.seen == Seen::Type && matches!(self.access.before, Found::File { .. }) {
            return Some(Prior::File);
        }
        if self.access.seen > Seen::Nothing {
            return Some(self.state_before().map_or(Prior::Unknown, Prior::State));
        }
        self.has_found_present().then_some(Prior::Present)
    }

    /// For a path that did not exist: whether the step could have noticed that.
    fn has_found_absent(&self) -> bool {
        match self.left {
            // This is a lock, a temporary file or a failed removal. In a temporary tree, only the
            // root needs a precondition.
            FileState::Absent => !self.parent().is_some_and(is_temporary),
            // `mkdir` would have failed otherwise.
            FileState::Directory if !self.access.is_ensured => true,
            // The step could have read the file between opening and truncating it.
            _ if self.access.is_updated && self.access.is_owned() => true,
            _ => self.access.seen > Seen::Nothing || self.was_in_listing() == Some(false),
        }
    }

    /// For a path that existed: whether the step could have noticed that without looking it up.
    fn has_found_present(&self) -> bool {
        // The removal would have failed otherwise.
        let is_deleted = *self.left == FileState::Absent;
        let has_failed_to_create =
            self.access.before == Found::Directory && !self.access.is_ensured;
        is_deleted || has_failed_to_create || self.was_in_listing() == Some(true)
    }

    /// Whether the step saw the path when it listed its directory. None if there was no full
    /// listing.
    fn was_in_listing(&self) -> Option<bool> {
        let (filter, names) = self.parent()?.listing.as_ref()?;
        let name = self.path.as_path().file_name()?;
        let entry_type = match self.access.before {
            Found::Directory => EntryType::Directory,
            Found::Link(_) => EntryType::Link,
            Found::Special => EntryType::Special,
            _ => EntryType::File,
        };
        let entry = EntryName::new(name, entry_type);
        (*filter == ListingFilter::All).then(|| names.binary_search(&entry).is_ok())
    }

    fn parent(&self) -> Option<&Access> {
        let parent = self.path.as_path().parent()?;
        self.accesses.get(&TracedPath::new(parent))
    }

    fn state_before(&self) -> Option<FileState> {
        match &self.access.before {
            Found::Directory => Some(FileState::Directory),
            Found::Link(target) => Some(FileState::Link(target.clone())),
            _ => file_before(self.access),
        }
    }
}

fn is_temporary(access: &Access) -> bool {
    access.before == Found::Absent && access.after == Some(Found::Absent)
}
