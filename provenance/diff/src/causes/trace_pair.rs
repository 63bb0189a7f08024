//! The two traces of one step, from the two runs that `dagmar diff` compares.
//!
//! A trace lists the files that the step has read, and its cache key has hashes of its other
//! inputs. Arrays of two hold the values of the left and the right run.

use dagmar_inputs::module_changes;
use dagmar_run_log::NodeRecord;
use dagmar_storage::trace::Trace;
use dagmar_types::inputs::{InputChange, StepInput};

use crate::reads::{self, FileChange, Reads};

/// A step of which both runs have a complete trace.
pub(super) struct TracePair<'a> {
    pub(crate) index: usize,
    pub(crate) steps: [&'a NodeRecord; 2],
    pub(crate) traces: [&'a Trace; 2],
    pub(crate) reads: [&'a Reads; 2],
}

impl TracePair<'_> {
    /// The files that differ, apart from modules whose code has the same fingerprint.
    pub(super) fn changed_files(&self) -> Vec<FileChange> {
        let mut changes = reads::changed_files(self.reads);
        changes.retain(|change| {
            let [left, right] = self
                .traces
                .map(|trace| trace.code.fingerprint(&change.path));
            left.is_none() || left != right
        });

        // If only one run ignores a path, the other run has its name in listings.
        let ignored = self.traces.map(|trace| trace.ignored.matcher());
        changes.retain(|change| {
            let is_read_by_both = self.reads.iter().all(|reads| reads.contains(&change.path));
            is_read_by_both
                || !ignored
                    .iter()
                    .any(|paths| paths.matches(change.path.as_path()))
        });
        changes
    }

    /// What differs in those of these files that both steps have imported as modules.
    pub(super) fn changed_code(&self, files: &[FileChange]) -> Vec<InputChange> {
        let mut changes = Vec::new();
        for FileChange { path, .. } in files {
            if let [Some(left), Some(right)] = self.traces.map(|trace| trace.code.fingerprint(path))
            {
                changes.extend(module_changes(path, [left, right]));
            }
        }
        changes
    }

    /// Whether both keys have a part, with different values. The key of an old trace lacks some.
    pub(super) fn has_changed(&self, part: &StepInput) -> bool {
        let values = self.traces.map(|trace| trace.key.parts.get(part));
        matches!(values, [Some(left), Some(right)] if left != right)
    }
}
