//! Whether the observations of a trace still hold.
//!
//! A trace records the files that an attempt read, listed or failed to find. Before its result is
//! reused, each observation is checked against a [`FileView`] of the current files. There are three
//! answers: unchanged, changed, and unknown. Only the first allows reuse.

use std::cell::OnceCell;

use dagmar_storage::trace::{
    EntryName, FileState, Input, Listing, Observation, Salt, Trace, TracedCode, TracedPath,
};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::ChangeKind::{Added, Modified, Removed};
use dagmar_types::inputs::InputChange;

use crate::code::{current_fingerprints, relevant_changes};

/// A comparison stops after this many changes.
const CHANGES_MAX: usize = 20;

/// The files that a step would see. Each method returns None if the view cannot tell.
pub trait FileView {
    /// A credential file is reported as an ordinary file. Only a view that takes its states from a
    /// trace can return [`FileState::Credential`].
    fn state(&self, path: &TracedPath) -> Option<FileState>;

    /// The file that a Python step would import from a path.
    fn module(&self, path: &TracedPath) -> Option<FileState> {
        self.state(path)
    }

    /// The sorted entries of a directory.
    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>>;

    /// The content of a small file, such as a module, preferably the one with this hash. It need not be verified.
    fn source(&self, _path: &TracedPath, _hash: Digest) -> Option<Vec<u8>> {
        None
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// At most `CHANGES_MAX` changes.
    pub changes: Vec<InputChange>,
    /// The first path about which the view cannot tell.
    pub unknown: Option<TracedPath>,
}

impl Comparison {
    /// `salt` is the one with which the inputs were recorded, if it is known.
    pub fn of<'a>(
        inputs: impl IntoIterator<Item = &'a Input>,
        view: &dyn FileView,
        salt: Option<&Salt>,
    ) -> Comparison {
        Comparison::with_code(inputs, &TracedCode::default(), view, salt)
    }

    /// Like [`Self::of`], but an edit of a Python module is a change only if it also changes the
    /// fingerprint that the module has in `code`.
    pub fn with_code<'a>(
        inputs: impl IntoIterator<Item = &'a Input>,
        code: &TracedCode,
        view: &dyn FileView,
        salt: Option<&Salt>,
    ) -> Comparison {
        let mut comparison = Comparison::default();
        // Modules are parsed at most once, and only if the bytes of one of them differ.
        let fingerprints = OnceCell::new();
        let current = || fingerprints.get_or_init(|| current_fingerprints(code, view));
        for input in inputs {
            let Some(mut changes) = input_changes(input, view, salt) else {
                comparison.unknown.get_or_insert_with(|| input.path.clone());
                continue;
            };
            let is_edited_module = matches!(input.observed, Observation::Module(_))
                && changes.iter().any(|change| change.kind == Modified);
            if is_edited_module && let Some(relevant) = relevant_changes(code, &input.path, current)
            {
                changes = relevant;
            }

            comparison.add(changes);
            if comparison.changes.len() == CHANGES_MAX {
                break;
            }
        }
        comparison
    }

    pub fn is_unchanged(&self) -> bool {
        self.changes.is_empty() && self.unknown.is_none()
    }

    pub fn merge(&mut self, other: Comparison) {
        self.add(other.changes);
        self.unknown = self.unknown.take().or(other.unknown);
    }

    fn add(&mut self, changes: Vec<InputChange>) {
        for change in changes {
            if self.changes.len() < CHANGES_MAX && !self.changes.contains(&change) {
                self.changes.push(change);
            }
        }
    }
}

/// Whether the step has only tested that an input is a file, and it still is one. Such an input needs
/// no [`Comparison`].
pub fn passes_test(trace: &Trace, input: &Input, view: &dyn FileView) -> bool {
    trace.tested_files.contains(&input.path)
        && matches!(view.state(&input.path), Some(FileState::File { .. }))
}

/// None if the view cannot tell.
fn input_changes(
    input: &Input,
    view: &dyn FileView,
    salt: Option<&Salt>,
) -> Option<Vec<InputChange>> {
    let Input { path, observed } = input;
    if let Observation::Listing(listing) = observed {
        return listing_changes(listing, path, view);
    }

    let current = match observed {
        Observation::Module(_) => view.module(path)?,
        _ => view.state(path)?,
    };
    let is_absent = current == FileState::Absent;
    let is_same = match observed {
        Observation::State(recorded) => recorded.matches(&current, salt)?,
        Observation::Module(hash) => current.hash() == Some(*hash),
        Observation::AbsentOrEmpty => is_absent || current.hash() == Some(Digest::of(b"")),
        Observation::AbsentOrOwn(hash) => is_absent || current.hash() == Some(*hash),
        Observation::Listing(_) => unreachable!("listings are compared above"),
    };
    if is_same {
        return Some(Vec::new());
    }

    let kind = match observed {
        Observation::State(FileState::Absent) | Observation::AbsentOrEmpty => Added,
        _ if is_absent => Removed,
        _ => Modified,
    };
    Some(vec![path.change(kind)])
}

fn listing_changes(
    listing: &Listing,
    path: &TracedPath,
    view: &dyn FileView,
) -> Option<Vec<InputChange>> {
    let current = match view.state(path)? {
        FileState::Directory => view.list(path)?,
        FileState::Absent if listing.may_be_absent => Vec::new(),
        FileState::Absent => return Some(vec![path.change(Removed)]),
        _ => return Some(vec![path.change(Modified)]),
    };

    let added = only_in(&current, &listing.names).filter(|name| {
        listing.counts(name)
            || listing
                .entry_point_groups(name)
                .is_some_and(|groups| may_have_entry_points(&path.join(name), groups, view))
    });
    // A package may have hidden the entry points of another one with its name.
    let removed = only_in(&listing.names, &current)
        .filter(|name| listing.counts(name) || listing.entry_point_groups(name).is_some());

    let mut changes: Vec<InputChange> = added
        .take(CHANGES_MAX)
        .map(|name| path.join(name).change(Added))
        .collect();
    for name in removed.take(CHANGES_MAX) {
        let entry = path.join(name);
        match changes
            .iter()
            .position(|added| *added == entry.change(Added))
        {
            // The name is still there, with another type.
            Some(index) => changes[index].kind = Modified,
            None => changes.push(entry.change(Removed)),
        }
    }
    Some(changes)
}

/// The `names` that are missing from `others`, which must be sorted.
fn only_in<'a>(
    names: &'a [EntryName],
    others: &[EntryName],
) -> impl Iterator<Item = &'a EntryName> {
    names
        .iter()
        .filter(|name| others.binary_search(name).is_err())
}

/// False if the metadata of a package certainly has no entry point in one of these groups.
fn may_have_entry_points(
    metadata: &TracedPath,
    groups: &SortedSet<String>,
    view: &dyn FileView,
) -> bool {
    let path = TracedPath::new(metadata.as_path().join("entry_points.txt"));
    let content = match view.state(&path) {
        Some(FileState::Absent) => return false,
        Some(FileState::File { hash, .. }) => view.source(&path, hash),
        _ => None,
    };
    let Some(text) = content.and_then(|bytes| String::from_utf8(bytes).ok()) else {
        return true;
    };
    groups
        .iter()
        .any(|group| text.contains(&format!("[{group}]")))
}
