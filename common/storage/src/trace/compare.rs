//! Whether the observations of a trace still hold.
//!
//! A trace records the files that an attempt read, listed or failed to find. Before its result is
//! reused, each observation is checked against a [`FileView`] of the current files. There are three
//! answers: unchanged, changed, and unknown. Only the first allows reuse.

use std::cell::OnceCell;
use std::fmt;

use dagmar_common::ids::Digest;

use super::{EntryName, FileState, Input, Listing, Observation, Salt, TracedCode, TracedPath};

/// A comparison stops after this many changes.
const CHANGES_MAX: usize = 20;

/// The files that a step would see. Each method returns None if the view cannot tell.
pub trait FileView {
    /// Never [`FileState::Credential`], unless the view has it from a trace.
    fn state(&self, path: &TracedPath) -> Option<FileState>;

    /// The sorted entries of a directory.
    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>>;

    /// The content of a module, preferably the one with this hash. It need not be verified.
    fn source(&self, _path: &TracedPath, _hash: Digest) -> Option<Vec<u8>> {
        None
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Modified(TracedPath),
    /// The step looked for this path in vain, or listed its directory.
    Added(TracedPath),
    Removed(TracedPath),
    /// The task or pipeline with this name differs in a module.
    Redefined(TracedPath, String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The first changes.
    pub changes: Vec<Change>,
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

    /// The same for inputs among which modules count by their fingerprints in `code`.
    pub fn with_code<'a>(
        inputs: impl IntoIterator<Item = &'a Input>,
        code: &TracedCode,
        view: &dyn FileView,
        salt: Option<&Salt>,
    ) -> Comparison {
        let mut comparison = Comparison::default();
        let current = OnceCell::new();
        for input in inputs {
            // Nothing is parsed unless the bytes of a module differ.
            let refine = |changes: Vec<Change>| match (&input.observed, &changes[..]) {
                (Observation::Module(_), [Change::Modified(path)]) => code
                    .changes(path, || current.get_or_init(|| code.current(view)))
                    .unwrap_or(changes),
                _ => changes,
            };

            match input.changes(view, salt).map(refine) {
                Some(changes) => comparison.add(changes),
                None => {
                    comparison.unknown.get_or_insert_with(|| input.path.clone());
                }
            }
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

    fn add(&mut self, changes: Vec<Change>) {
        for change in changes {
            if self.changes.len() < CHANGES_MAX && !self.changes.contains(&change) {
                self.changes.push(change);
            }
        }
    }
}

impl Input {
    /// None if the view cannot tell.
    fn changes(&self, view: &dyn FileView, salt: Option<&Salt>) -> Option<Vec<Change>> {
        let Input { path, observed } = self;
        let absent_or = |hash: Digest| {
            let current = view.state(path)?;
            let is_same = current == FileState::Absent || current.hash() == Some(hash);
            Some((current, is_same))
        };

        let (current, is_same) = match observed {
            Observation::Listing(listing) => return listing.changes(path, view),
            Observation::Module(hash) => {
                let current = view.state(path)?;
                let is_same = current.hash() == Some(*hash);
                (current, is_same)
            }
            Observation::AbsentOrEmpty => absent_or(Digest::of(b""))?,
            Observation::AbsentOrOwn(hash) => absent_or(*hash)?,
            Observation::State(recorded) => {
                let current = view.state(path)?;
                let is_same = recorded.matches(&current, salt)?;
                (current, is_same)
            }
        };

        let change = match (observed, current) {
            _ if is_same => return Some(Vec::new()),
            (Observation::State(FileState::Absent) | Observation::AbsentOrEmpty, _) => {
                Change::Added
            }
            (_, FileState::Absent) => Change::Removed,
            _ => Change::Modified,
        };
        Some(vec![change(path.clone())])
    }
}

impl FileState {
    /// Whether this recorded state is the `current` one. None if that takes the missing salt.
    pub fn matches(&self, current: &FileState, salt: Option<&Salt>) -> Option<bool> {
        match (self, current) {
            (FileState::Credential(salted), FileState::File { hash, .. }) => {
                Some(salt?.hash(&hash.0) == *salted)
            }
            _ => Some(self == current),
        }
    }
}

impl Listing {
    fn changes(&self, path: &TracedPath, view: &dyn FileView) -> Option<Vec<Change>> {
        let current = match view.state(path)? {
            FileState::Directory => view.list(path)?,
            FileState::Absent if self.may_be_absent => Vec::new(),
            FileState::Absent => return Some(vec![Change::Removed(path.clone())]),
            _ => return Some(vec![Change::Modified(path.clone())]),
        };

        let added = self
            .only_in(&current, &self.names)
            .map(|name| Change::Added(path.join(name)));
        let removed = self
            .only_in(&self.names, &current)
            .map(|name| Change::Removed(path.join(name)));
        Some(added.chain(removed).collect())
    }

    /// The first `names` that count and are missing from the sorted `others`.
    fn only_in<'a>(
        &self,
        names: &'a [EntryName],
        others: &[EntryName],
    ) -> impl Iterator<Item = &'a EntryName> {
        names
            .iter()
            .filter(|name| self.counts(name) && others.binary_search(name).is_err())
            .take(CHANGES_MAX)
    }
}

impl Change {
    pub fn path(&self) -> &TracedPath {
        match self {
            Change::Modified(path)
            | Change::Added(path)
            | Change::Removed(path)
            | Change::Redefined(path, _) => path,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Modified(path) => write!(f, "{path} changed"),
            Change::Added(path) => write!(f, "{path} was added"),
            Change::Removed(path) => write!(f, "{path} was removed"),
            Change::Redefined(path, name) => write!(f, "source of {name} in {path} changed"),
        }
    }
}
