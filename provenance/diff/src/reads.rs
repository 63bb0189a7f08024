//! Compares what two traces have read.
//!
//! Only a path that both have observed can be a cause. Two executions read the same paths until one
//! of those differs, so a path that only one has read is a consequence.

use std::path::PathBuf;

use dagmar_storage::trace::{FileState, Input, Listing, Observation, TracedPath};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Digest;

use crate::recorded_run::path_owner::{PathOwner, installed_version};

/// The inputs of one trace, including the shared ones.
#[derive(Default)]
pub(super) struct Reads {
    states: SortedMap<TracedPath, Observation>,
    listings: SortedMap<TracedPath, Listing>,
    /// For each Python package, the hashes of its files by their paths below `site-packages`. A
    /// hash is None if the step looked for the file and did not find it.
    modules: SortedMap<String, SortedMap<PathBuf, Option<Digest>>>,
    /// Package versions, from names such as `six-1.0.dist-info` in directories that the step
    /// listed.
    pub(crate) versions: SortedMap<String, String>,
    pub(crate) uses_python: bool,
}

/// A path that differs. A state is None if only a listing shows that the path exists.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileChange {
    pub(crate) path: TracedPath,
    pub(crate) states: [Option<FileState>; 2],
}

impl Reads {
    pub fn new(inputs: impl IntoIterator<Item = Input>) -> Reads {
        let mut reads = Reads::default();
        for Input { path, observed } in inputs {
            match (PathOwner::of(path.as_path()), observed) {
                (PathOwner::PackageIndex, Observation::Listing(listing)) => {
                    let names = listing
                        .names
                        .iter()
                        .filter_map(|name| name.as_os_str().to_str());
                    reads.versions.extend(names.filter_map(installed_version));
                }
                (PathOwner::PackageIndex, _)
                | (PathOwner::Package { .. }, Observation::Listing(_)) => {}
                (PathOwner::Package { name, inner }, observed) => {
                    reads.add_package_file(name, inner, &observed.state());
                }
                (_, Observation::Listing(listing)) => {
                    reads.listings.insert(path, listing.without_file_types());
                }
                (owner, observed) => {
                    reads.uses_python |= owner == PathOwner::Python;
                    reads.states.insert(path, observed);
                }
            }
        }
        reads
    }

    fn add_package_file(&mut self, package: String, path: PathBuf, state: &FileState) {
        if *state != FileState::Absent && state.hash().is_none() {
            return;
        }
        self.uses_python = true;
        // Python may search several directories for the file. One that has it outweighs the misses.
        let files = self.modules.entry(package).or_default();
        let hash = files.entry(path).or_default();
        *hash = hash.or(state.hash());
    }

    pub fn contains(&self, path: &TracedPath) -> bool {
        self.states.contains_key(path)
    }

    /// Whether the step has read a file of a package.
    pub fn uses_package(&self, name: &str) -> bool {
        self.modules
            .get(name)
            .is_some_and(|files| files.values().any(Option::is_some))
    }

    /// What the step found at a path, if it has looked there or found a parent to be missing.
    fn observation(&self, path: &TracedPath) -> Option<&Observation> {
        if let Some(observed) = self.states.get(path) {
            return Some(observed);
        }
        if let Some(listing) = self.listings.get(path) {
            return (!listing.may_be_absent).then_some(&Observation::State(FileState::Directory));
        }

        let is_absent = |parent| {
            self.states.get(&TracedPath::new(parent))
                == Some(&Observation::State(FileState::Absent))
        };
        path.as_path()
            .ancestors()
            .skip(1)
            .any(is_absent)
            .then_some(&Observation::State(FileState::Absent))
    }
}

/// The paths outside Python packages that differ, sorted.
pub(super) fn changed_files(sides: [&Reads; 2]) -> Vec<FileChange> {
    let mut changes = SortedMap::new();
    // Directories that both have listed: find the names that only one side saw.
    for (path, left) in &sides[0].listings {
        let Some(right) = sides[1].listings.get(path) else {
            continue;
        };
        for (side, listing, other) in [(0, left, right), (1, right, left)] {
            for name in listing.missing_from(other) {
                let path = path.join(name);
                let found = sides[side].observation(&path).map(Observation::state);
                let absent = || [Some(FileState::Absent), Some(FileState::Absent)];
                changes.entry(path).or_insert_with(absent)[side] =
                    found.or(name.is_directory().then_some(FileState::Directory));
            }
        }
    }

    // Paths whose state both sides know.
    for path in sides.iter().flat_map(|side| side.states.keys()) {
        if let [Some(left), Some(right)] = sides.map(|side| side.observation(path))
            && !left.agrees_with(right)
        {
            changes.insert(path.clone(), [Some(left.state()), Some(right.state())]);
        }
    }

    changes
        .into_iter()
        .map(|(path, states)| FileChange { path, states })
        .collect()
}

/// The packages of which a file differs, or which one step imported and the other did not find.
pub(super) fn changed_packages([left, right]: [&Reads; 2]) -> SortedSet<&str> {
    let changed = left.modules.iter().filter(|(name, files)| {
        right.modules.get(*name).is_some_and(|others| {
            left.uses_package(name) != right.uses_package(name)
                || files
                    .iter()
                    .any(|(path, hash)| others.get(path).is_some_and(|other| other != hash))
        })
    });
    changed.map(|(name, _)| name.as_str()).collect()
}

/// None if the path is absent. The hash of a credential file would help to guess its content.
pub(super) fn describe_state(state: &FileState) -> Option<String> {
    Some(match state {
        FileState::Absent => return None,
        FileState::Credential(_) => "hidden".to_owned(),
        FileState::File {
            hash,
            is_executable: true,
            ..
        } => format!("{hash:.12}, executable"),
        FileState::File { hash, .. } => format!("{hash:.12}"),
        FileState::Directory => "directory".to_owned(),
        FileState::Link(target) => format!("link to {}", String::from_utf8_lossy(target)),
        FileState::Special => "special file".to_owned(),
        FileState::Unreadable => "unreadable".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::{EntryName, EntryType};

    use super::*;

    fn file(text: &str) -> Observation {
        let hash = Digest::of(text.as_bytes());
        let size = text.len() as u64;
        Observation::State(FileState::File {
            hash,
            size,
            is_executable: false,
        })
    }

    fn listing(names: &[&str], ignored: &[&str]) -> Observation {
        let entries = |all: &[&str]| {
            all.iter()
                .map(|name| EntryName::new(name.as_ref(), EntryType::File))
                .collect()
        };
        let names = entries(names);
        let ignored = entries(ignored);
        Observation::Listing(Listing {
            names,
            ignored,
            ..Listing::default()
        })
    }

    fn reads<const N: usize>(inputs: [(&str, Observation); N]) -> Reads {
        Reads::new(inputs.map(|(path, observed)| Input {
            path: TracedPath::new(path),
            observed,
        }))
    }

    #[test]
    fn only_paths_that_both_traces_observed_are_changes() {
        let left = reads([
            ("conf", Observation::State(FileState::Absent)),
            ("db", Observation::AbsentOrEmpty),
            ("lib.py", Observation::Module(Digest::of(b"same"))),
            ("old.csv", file("1")),
            ("query", file("old.csv")),
            ("sql", listing(&["a", "gone"], &["out"])),
        ]);
        let right = reads([
            ("conf/local", file("x")),
            ("db", file("")),
            ("lib.py", file("same")),
            ("new.csv", file("2")),
            ("query", file("new.csv")),
            ("sql", listing(&["a", "b", "out"], &[])),
        ]);
        let changes = changed_files([&left, &right]);
        let paths = Vec::from_iter(changes.iter().map(|change| change.path.to_string()));
        assert_eq!(paths, ["conf/local", "query", "sql/b", "sql/gone"]);
        assert_eq!(changes[2].states, [Some(FileState::Absent), None]);
    }

    #[test]
    fn a_listed_directory_differs_from_none_unless_it_may_be_absent() {
        let absent = reads([("out", Observation::State(FileState::Absent))]);
        for may_be_absent in [false, true] {
            let observed = Observation::Listing(Listing {
                may_be_absent,
                ..Listing::default()
            });
            let changes = changed_files([&absent, &reads([("out", observed)])]);
            assert_eq!(changes.is_empty(), may_be_absent);
        }
    }

    #[test]
    fn packages_are_compared_across_environments() {
        let left = reads([
            (
                "/a/site-packages",
                listing(&["pandas-2.2.1.dist-info"], &[]),
            ),
            (
                "/a/site-packages/numba",
                Observation::State(FileState::Absent),
            ),
            ("/a/site-packages/pandas/core.py", file("old")),
            ("/a/site-packages/six.py", file("same")),
        ]);
        let right = reads([
            ("/b/site-packages/numba/__init__.py", file("new")),
            ("/b/site-packages/pandas/core.py", file("new")),
            ("/b/site-packages/six.py", file("same")),
        ]);
        assert_eq!(
            changed_packages([&left, &right]),
            SortedSet::from(["numba", "pandas"])
        );
        assert_eq!(changed_files([&left, &right]), []);
        assert_eq!(left.versions["pandas"], "2.2.1");
    }
}
