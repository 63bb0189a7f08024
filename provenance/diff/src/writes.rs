//! Compares the files that a step has written in two runs.
//!
//! The comparison uses the step's traces, which know only the paths that it has read and written.
//! So besides equal and different files, there are those that cannot be compared, and which must
//! never be reported as equal.
//!
//! Arrays of two hold the values of the left and the right run.

use std::path::Path;

use dagmar_storage::trace::{Doubt, FileState, Input, Observation, Trace, TracedPath, inputs_at};
use dagmar_types::collections::SortedSet;

/// A file that the two executions have left in different states, or may have.
pub(super) struct ChangedFile<'a> {
    pub(crate) path: &'a TracedPath,
    /// None where an execution has left no file.
    pub(crate) states: [Option<&'a FileState>; 2],
    /// Why the states prove neither a difference nor equality.
    pub(crate) uncertainty: Option<&'static str>,
}

impl ChangedFile<'_> {
    /// The path as a step with this working directory names it.
    pub fn path_from(&self, step_dir: &Path) -> &Path {
        let path = self.path.as_path();
        path.strip_prefix(step_dir).unwrap_or(path)
    }
}

/// Returns the files that differ or cannot be compared, sorted by path.
pub(super) fn changed_files(traces: [&Trace; 2]) -> Vec<ChangedFile<'_>> {
    let unsettled: SortedSet<_> = traces.into_iter().flat_map(unsettled_files).collect();
    let writes = traces.into_iter().flat_map(|trace| &trace.writes);
    let mut paths: SortedSet<_> = writes.map(|write| &write.path).collect();
    paths.extend(&unsettled);

    let mut changed = Vec::new();
    for path in paths {
        let states = traces.map(|trace| final_file(trace, path));
        let uncertainty = if unsettled.contains(path) {
            Some("another process changed it")
        } else {
            uncertainty(traces, path, states)
        };
        if uncertainty.is_some() || states[0] != states[1] {
            changed.push(ChangedFile {
                path,
                states,
                uncertainty,
            });
        }
    }
    changed
}

/// Why two states of a file prove neither a difference nor equality, if that is so.
pub fn uncertainty(
    traces: [&Trace; 2],
    path: &TracedPath,
    states: [Option<&FileState>; 2],
) -> Option<&'static str> {
    let has_same_salt = traces[0].key.salt == traces[1].key.salt;
    match states {
        [Some(FileState::Credential(_)), Some(_)] if !has_same_salt => {
            Some("the runs hashed it with different salts")
        }
        // It may be a result, or the cache of a tool, which only the first run has to fill.
        [Some(_), None] | [None, Some(_)] if !path.is_in_project() => Some("only one run wrote it"),
        [None, None] if path.is_in_project() && is_deleted_by_one(traces, path) => {
            Some("only one run deleted it")
        }
        _ => None,
    }
}

/// Whether one execution has deleted a file that the other may have left in place.
fn is_deleted_by_one(traces: [&Trace; 2], path: &TracedPath) -> bool {
    let has_deleted = |trace: &Trace| trace.written_state(path) == Some(&FileState::Absent);
    let is_unaware = |trace: &Trace| {
        trace.written_state(path).is_none() && observations(&trace.inputs, path).next().is_none()
    };
    traces.into_iter().any(has_deleted) && traces.into_iter().any(is_unaware)
}

/// The project files that the step may have written, but of which the trace has no final state.
pub fn unsettled_files(trace: &Trace) -> Vec<&TracedPath> {
    let mut files = Vec::new();
    for doubt in &trace.doubts {
        let (Doubt::ChangedWhileRunning(path) | Doubt::ModifiedInput(path)) = doubt else {
            continue;
        };
        let is_directory = observations(&trace.inputs, path)
            .any(|observed| matches!(observed, Observation::Listing(_)));
        if path.is_in_project() && !is_directory && trace.written_state(path).is_none() {
            files.push(path);
        }
    }
    files
}

/// The file or link that a step left at a path. If the step did not write the path, the state that
/// it read counts, because it may have found its output up to date.
fn final_file<'t>(trace: &'t Trace, path: &'t TracedPath) -> Option<&'t FileState> {
    let read = observations(&trace.inputs, path).find_map(|observed| match observed {
        Observation::State(state) => Some(state),
        _ => None,
    });
    match trace.written_state(path).or(read)? {
        // Directories do not count, because a step does not create one that exists.
        FileState::Absent | FileState::Directory => None,
        state if is_empty_outside_file(path, state) => None,
        state => Some(state),
    }
}

/// An empty file outside the project, such as a lock, holds nothing to compare, reuse or lose.
pub fn is_empty_outside_file(path: &TracedPath, state: &FileState) -> bool {
    !path.is_in_project() && matches!(state, FileState::File { size: 0, .. })
}

/// The observations of one path among sorted inputs.
pub fn observations<'i>(
    inputs: &'i [Input],
    path: &TracedPath,
) -> impl Iterator<Item = &'i Observation> {
    inputs_at(inputs, path).map(|input| &input.observed)
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::{Listing, Write};
    use dagmar_types::ids::Digest;

    use super::*;

    fn writing(path: &str, state: FileState) -> Trace {
        Trace {
            writes: vec![Write {
                path: TracedPath::new(path),
                state,
                mode: 0o644,
            }],
            ..Trace::default()
        }
    }

    fn reading(path: &str, observed: Observation) -> Trace {
        let path = TracedPath::new(path);
        Trace {
            inputs: vec![Input { path, observed }],
            ..Trace::default()
        }
    }

    fn verdict(left: &Trace, right: &Trace) -> &'static str {
        match changed_files([left, right]).first() {
            Some(file) => file.uncertainty.unwrap_or("different"),
            None => "same",
        }
    }

    #[test]
    fn credential_files_are_compared_only_under_one_salt() {
        let credential = |text: &[u8]| writing(".env", FileState::Credential(Digest::of(text)));
        let left = credential(b"1");
        let mut right = credential(b"2");
        assert_eq!(verdict(&left, &left), "same");
        assert_eq!(verdict(&left, &right), "different");

        right.key.salt = Digest::of(b"another salt");
        assert_eq!(
            verdict(&left, &right),
            "the runs hashed it with different salts"
        );
    }

    #[test]
    fn a_deletion_counts_only_for_a_project_file_that_the_other_run_may_have_left() {
        let unaware = Trace::default();
        let aware = reading("a", Observation::State(FileState::Absent));
        for (path, state, other, expected) in [
            ("a", FileState::Absent, &unaware, "only one run deleted it"),
            ("a", FileState::Absent, &aware, "same"),
            ("a", FileState::Directory, &unaware, "same"),
            ("/a", FileState::Absent, &unaware, "same"),
        ] {
            let trace = writing(path, state);
            assert_eq!(verdict(&trace, other), expected, "{trace:?}");
        }
    }

    #[test]
    fn a_project_file_without_a_final_state_is_never_the_same() {
        let listing = Observation::Listing(Listing::default());
        for (path, mut trace, expected) in [
            ("a", Trace::default(), "another process changed it"),
            ("a", reading("a", listing), "same"),
            ("a", writing("a", FileState::Absent), "same"),
            ("/a", Trace::default(), "same"),
        ] {
            for doubt in [Doubt::ChangedWhileRunning, Doubt::ModifiedInput] {
                trace.doubts = vec![doubt(TracedPath::new(path))];
                assert_eq!(verdict(&trace, &trace), expected, "{trace:?}");
            }
        }
    }
}
