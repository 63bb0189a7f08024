//! Compares the traces of an ended run with the files that its steps would see now.
//!
//! A run changes the files that its own steps have read, and such differences must not rerun a
//! step. If `train` read `clean.csv` from an earlier step, that step provides the file again. If a
//! later step overwrote the file, the difference is not the user's edit either.

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry::{Occupied, Vacant};
use std::path::Path;

use dagmar_diff::recorded_run::WriteIndex;
use dagmar_inputs::{Comparison, FileView, LiveFiles, passes_test, stored_source, without_ignored};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{
    EntryName, EntryType, FileState, Input, Listing, Observation, Precondition, Salt, Trace,
    TracedCode, TracedPath,
};
use dagmar_storage::tree::Tree;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{ChangeKind, InputChange};
use dagmar_types::time::WallTime;

/// The files that the steps of the next run would see.
pub(super) struct CurrentFiles<'a> {
    blobs: &'a dyn BlobSource,
    /// The project, if steps run in copies of it.
    snapshot: Option<&'a Tree>,
    /// None on a cluster, where only workers see the files outside the project.
    live: Option<LiveFiles<'a>>,
    /// Caches the answers of `live`.
    states: RefCell<HashMap<TracedPath, Option<FileState>>>,
}

impl<'a> CurrentFiles<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        snapshot: Option<&'a Tree>,
        live: Option<LiveFiles<'a>>,
    ) -> Self {
        CurrentFiles {
            blobs,
            snapshot,
            live,
            states: RefCell::default(),
        }
    }

    /// The snapshot from which a step would get this path. None if it would read the file on disk.
    fn snapshot_for(&self, path: &TracedPath) -> Option<&'a Tree> {
        if path.is_in_project() {
            self.snapshot
        } else {
            None
        }
    }
}

impl FileView for CurrentFiles<'_> {
    fn state(&self, path: &TracedPath) -> Option<FileState> {
        if let Some(snapshot) = self.snapshot_for(path) {
            return Some(state_in(snapshot, path.as_path()));
        }
        let live = self.live?;
        let mut states = self.states.borrow_mut();
        states
            .entry(path.clone())
            .or_insert_with(|| live.state(path))
            .clone()
    }

    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>> {
        match self.snapshot_for(path) {
            Some(snapshot) => Some(list_in(snapshot, path.as_path())),
            None => self.live?.list(path),
        }
    }

    fn source(&self, path: &TracedPath, hash: Digest) -> Option<Vec<u8>> {
        match self.snapshot_for(path) {
            Some(snapshot) => stored_source(self.blobs, snapshot, path),
            None => self.live?.source(path, hash),
        }
    }
}

fn state_in(snapshot: &Tree, path: &Path) -> FileState {
    // A snapshot has no entry for the project itself, nor for a directory that has content.
    match snapshot.below(path).first() {
        Some(entry) if *entry.path == *path => FileState::of(entry),
        Some(_) => FileState::Directory,
        None if path == Path::new("") => FileState::Directory,
        None => FileState::Absent,
    }
}

fn list_in(snapshot: &Tree, directory: &Path) -> Vec<EntryName> {
    let names = snapshot.below(directory).iter().filter_map(|entry| {
        let mut components = entry.path.strip_prefix(directory).ok()?.iter();
        let name = components.next()?;
        let entry_type = if components.next().is_some() {
            EntryType::Directory
        } else {
            EntryType::of(&FileState::of(entry))
        };
        Some(EntryName::new(name, entry_type))
    });
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names.dedup();
    names
}

/// A view that reports the same state for every path, to compare one input with that state.
struct FixedState<'a>(&'a FileState);

impl FileView for FixedState<'_> {
    fn state(&self, _: &TracedPath) -> Option<FileState> {
        Some(self.0.clone())
    }

    fn list(&self, _: &TracedPath) -> Option<Vec<EntryName>> {
        None
    }
}

/// The attempt that made a trace.
#[derive(Clone, Copy)]
pub(super) struct TracedAttempt<'a> {
    pub(crate) step: &'a str,
    pub(crate) started_at: WallTime,
    /// The project as it was then, if that is known.
    pub(crate) snapshot: Option<&'a Tree>,
}

pub(super) struct TraceCheck<'a> {
    blobs: &'a dyn BlobSource,
    files: &'a CurrentFiles<'a>,
    written: &'a WriteIndex,
    salt: Option<Salt>,
    /// The result for each blob of shared inputs, which many traces have in common.
    shared: HashMap<Digest, Comparison>,
}

impl<'a> TraceCheck<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        files: &'a CurrentFiles<'a>,
        written: &'a WriteIndex,
        salt: Option<Salt>,
    ) -> Self {
        TraceCheck {
            blobs,
            files,
            written,
            salt,
            shared: HashMap::new(),
        }
    }

    /// The files that a step has updated, and that are no longer as its run left them. An update is
    /// never repeated from a record, so only running the step brings it back.
    pub fn lost_updates(&self, trace: &Trace) -> Vec<InputChange> {
        let mut lost = Vec::new();
        for path in trace.updated_paths() {
            let is_valid = if self.files.snapshot_for(path).is_some() {
                // The step has changed only its own copy. `compare` checks the original, provided
                // that the trace knows it.
                let index = trace.inputs.binary_search_by(|input| input.path.cmp(path));
                index.is_ok()
            } else {
                self.is_as_left(path)
            };
            if !is_valid {
                lost.push(path.change(ChangeKind::Modified));
            }
        }
        lost
    }

    /// Whether a file is known to have the content of the last write of the run.
    fn is_as_left(&self, path: &TracedPath) -> bool {
        match (self.written.states_at(path).last(), self.files.state(path)) {
            (Some((_, left)), Some(now)) => left.matches(&now, self.salt.as_ref()) == Some(true),
            _ => false,
        }
    }

    pub fn compare(
        &mut self,
        trace: &Trace,
        attempt: TracedAttempt<'_>,
    ) -> Result<Comparison, Error> {
        let visible = without_ignored(&trace.ignored, self.files);
        let check = InputCheck {
            visible: &visible,
            code: &trace.code,
            files: self.files,
            written: self.written,
            salt: self
                .salt
                .as_ref()
                .filter(|salt| salt.id() == trace.key.salt),
            attempt,
        };

        // Skip a file on disk that the step both read and wrote: the version that it read is gone.
        let is_overwritten = |input: &&Input| {
            self.files.snapshot_for(&input.path).is_none()
                && !matches!(input.observed, Observation::Listing(_))
                && trace
                    .writes
                    .binary_search_by(|write| write.path.cmp(&input.path))
                    .is_ok()
        };

        let counts =
            |input: &&Input| !is_overwritten(input) && !passes_test(trace, input, check.visible);
        let mut comparison = check.compare_all(trace.inputs.iter().filter(counts));
        comparison.merge(Comparison {
            changes: check.changed_own_paths(trace),
            unknown: None,
        });
        if let Some(blob) = trace.shared_inputs {
            let shared = match self.shared.entry(blob) {
                Occupied(known) => known.into_mut(),
                Vacant(new) => {
                    new.insert(check.compare_all(&trace.load_shared_inputs(self.blobs)?.inputs))
                }
            };
            comparison.merge(shared.clone());
        }
        Ok(comparison)
    }
}

struct InputCheck<'a> {
    /// Like `files`, but its listings lack the entries that the step ignores.
    visible: &'a dyn FileView,
    code: &'a TracedCode,
    files: &'a CurrentFiles<'a>,
    written: &'a WriteIndex,
    /// The salt for hashing credential files. None unless the trace was made with the same one.
    salt: Option<&'a Salt>,
    attempt: TracedAttempt<'a>,
}

impl InputCheck<'_> {
    fn compare_all<'i>(&self, inputs: impl IntoIterator<Item = &'i Input>) -> Comparison {
        let mut all = Comparison::default();
        for input in inputs {
            let comparison = Comparison::with_code([input], self.code, self.visible, self.salt);
            if comparison.is_unchanged() || self.is_in_neither_snapshot(&input.path) {
                continue;
            }
            match &input.observed {
                Observation::Listing(listing) => {
                    all.merge(self.compare_listing(&input.path, listing))
                }
                _ if self.was_written_earlier(input) || self.was_written_later(&input.path) => {}
                _ => all.merge(comparison),
            }
        }
        all
    }

    /// The changes that concern the paths which the step itself has written or removed.
    fn changed_own_paths(&self, trace: &Trace) -> Vec<InputChange> {
        let mut changes = Vec::new();
        for path in trace.updated_paths() {
            // An updated file is never restored, so only running the step brings it back.
            let is_lost = self.files.snapshot_for(path).is_none()
                && self.files.state(path) == Some(FileState::Absent)
                && !self.was_written_later(path);
            if is_lost {
                changes.push(path.change(ChangeKind::Removed));
            }
        }

        for Precondition { path, found } in &trace.preconditions {
            // In a copy of the project, the step would now find something else there.
            if let Some(new) = self.files.snapshot_for(path)
                && let Some(old) = self.attempt.snapshot
                && !found.is_update()
            {
                let now = state_in(new, path.as_path());
                let is_own = now != FileState::Absent && trace.written_state(path) == Some(&now);
                if now != state_in(old, path.as_path()) && !is_own {
                    changes.push(path.change(ChangeKind::Modified));
                }
            }
        }
        changes
    }

    /// Compares only the entries that no step has written.
    fn compare_listing(&self, path: &TracedPath, listing: &Listing) -> Comparison {
        let is_from_run = |path: &TracedPath| {
            self.written.states_at(path).next().is_some() || self.is_in_neither_snapshot(path)
        };
        let mut listing = listing.clone();
        let current = self.files.list(path).unwrap_or_default();
        let names = current.into_iter().chain(listing.names.iter().cloned());
        listing
            .ignored
            .extend(names.filter(|name| is_from_run(&path.join(name))));
        listing.ignored.sort_unstable();
        listing
            .names
            .retain(|name| listing.ignored.binary_search(name).is_err());
        listing.may_be_absent |= is_from_run(path);
        let input = Input {
            path: path.clone(),
            observed: Observation::Listing(listing),
        };
        Comparison::of([&input], self.visible, self.salt)
    }

    /// Whether a path is in no version of the project, so that the step got it in another way, for
    /// example as an artifact.
    fn is_in_neither_snapshot(&self, path: &TracedPath) -> bool {
        let lacks = |snapshot: &Tree| state_in(snapshot, path.as_path()) == FileState::Absent;
        self.files.snapshot_for(path).is_some_and(lacks) && self.attempt.snapshot.is_some_and(lacks)
    }

    /// Whether an earlier step wrote what this one saw in the project.
    fn was_written_earlier(&self, input: &Input) -> bool {
        let TracedAttempt {
            step, started_at, ..
        } = self.attempt;
        let mut states = self.written.states_at(&input.path);
        input.path.is_in_project()
            && states.any(|(write, state)| {
                *write.step != *step
                    && *write.period.start() <= started_at
                    && Comparison::of([input], &FixedState(state), self.salt).is_unchanged()
            })
    }

    /// Whether the current state of a path on disk was written by a step that ended after this
    /// attempt started.
    fn was_written_later(&self, path: &TracedPath) -> bool {
        if self.files.snapshot_for(path).is_some() {
            return false;
        }
        let Some(current) = self.files.state(path) else {
            return false;
        };
        self.written.states_at(path).any(|(write, state)| {
            *write.period.end() >= self.attempt.started_at
                && state.matches(&current, self.salt) == Some(true)
        })
    }
}

#[cfg(test)]
mod tests {
    use dagmar_storage::NoBlobs;
    use dagmar_storage::trace::{Prior, Write};
    use dagmar_storage::tree::Entry;
    use dagmar_types::data::{FileContent, FileLocation};

    use super::*;

    fn snapshot(files: &[(&str, &str)]) -> Tree {
        let entries = files.iter().map(|(path, text)| {
            let hash = Digest::of(text.as_bytes());
            let location = FileLocation::Blob;
            Entry::file(
                *path,
                FileContent {
                    hash,
                    size: 1,
                    is_executable: false,
                    location,
                },
            )
        });
        Tree::new(entries.collect()).unwrap()
    }

    #[test]
    fn on_a_cluster_only_the_files_of_the_project_are_compared() {
        let old = snapshot(&[("data/a", "1"), ("data/sub/b", "2"), ("run.sh", "3")]);
        let seen = snapshot(&[("data/a", "1"), ("data/artifact", "4"), ("data/sub/b", "2")]);
        let read = |path: &str| Observation::State(state_in(&seen, Path::new(path)));
        let listing = Listing {
            names: list_in(&seen, Path::new("data")),
            ..Listing::default()
        };
        let inputs = [
            ("/", Observation::State(FileState::Absent)),
            ("data", Observation::Listing(listing)),
            ("data/a", read("data/a")),
            ("data/artifact", read("data/artifact")),
            ("local.cfg", read("local.cfg")),
        ];
        let inputs = inputs.map(|(path, observed)| Input {
            path: TracedPath::new(path),
            observed,
        });
        let trace = Trace {
            inputs: inputs.into(),
            ..Trace::default()
        };
        let compare = |new: &Tree| {
            let files = CurrentFiles::new(&NoBlobs, Some(new), None);
            let written = WriteIndex::default();
            let attempt = TracedAttempt {
                step: "a",
                started_at: WallTime(1),
                snapshot: Some(&old),
            };
            let comparison = TraceCheck::new(&NoBlobs, &files, &written, None)
                .compare(&trace, attempt)
                .unwrap();
            assert_eq!(comparison.unknown, Some(TracedPath::new("/")));

            comparison
                .changes
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };

        assert_eq!(
            compare(&snapshot(&[("data/a", "1"), ("data/sub/c", "5")])),
            [""; 0]
        );
        assert_eq!(
            compare(&snapshot(&[
                ("data/a", "9"),
                ("data/new", "5"),
                ("local.cfg", "6")
            ])),
            [
                "file data/new was added",
                "file data/sub was removed",
                "file data/a changed",
                "file local.cfg was added"
            ]
        );
    }

    #[test]
    fn an_empty_project_is_a_directory() {
        assert_eq!(
            state_in(&snapshot(&[]), Path::new("")),
            FileState::Directory
        );
    }

    #[test]
    fn in_a_copy_a_tested_path_must_be_as_the_step_found_or_wrote_it() {
        let absent = snapshot(&[]);
        let [old, own, edited] = ["old", "own", "edited"].map(|text| snapshot(&[("out", text)]));
        let path = TracedPath::new("out");
        let written = WriteIndex::default();
        for (case, found, left, now, is_unchanged) in [
            ("still absent", &absent, &own, &absent, true),
            ("as found", &old, &own, &old, true),
            ("as written", &absent, &own, &own, true),
            ("added", &absent, &own, &edited, false),
            ("edited", &old, &own, &edited, false),
            ("removed", &old, &own, &absent, false),
            ("nothing left to delete", &old, &absent, &absent, false),
        ] {
            let trace = Trace {
                preconditions: vec![Precondition {
                    path: path.clone(),
                    found: Prior::State(state_in(found, path.as_path())),
                }],
                writes: vec![Write {
                    path: path.clone(),
                    state: state_in(left, path.as_path()),
                    mode: 0o644,
                }],
                ..Trace::default()
            };
            let attempt = TracedAttempt {
                step: "a",
                started_at: WallTime(1),
                snapshot: Some(found),
            };
            let files = CurrentFiles::new(&NoBlobs, Some(now), None);
            let mut check = TraceCheck::new(&NoBlobs, &files, &written, None);
            let comparison = check.compare(&trace, attempt).unwrap();
            assert_eq!(comparison.is_unchanged(), is_unchanged, "{case}");
        }
    }
}
