//! Which changes to the inferred inputs of a step without a trace make it run again.

use std::path::Path;

use dagmar_diff::recorded_run::{RecordedRun, Snapshots, WriteIndex};
use dagmar_inputs::inferred::{InferredInputs, UntracedAttempt};
use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::TracedPath;
use dagmar_storage::tree::Tree;
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{ChangeKind, InputChange, StepInput};

use super::changes::is_older_than_end;

/// A step names this many changes as reasons.
const REASONS_MAX: usize = 3;

pub(super) struct UntracedCheck<'a> {
    run: &'a RecordedRun<'a>,
    written: &'a WriteIndex,
    /// None on a cluster.
    project_dir: Option<&'a Path>,
    /// The snapshot of the submission.
    new: Option<Digest>,
    snapshots: Snapshots<'a>,
    inputs: InferredInputs<'a>,
}

impl<'a> UntracedCheck<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        run: &'a RecordedRun<'a>,
        written: &'a WriteIndex,
        project_dir: Option<&'a Path>,
        new: Option<Digest>,
    ) -> Self {
        UntracedCheck {
            run,
            written,
            project_dir,
            new,
            snapshots: run.snapshots(),
            inputs: InferredInputs::new(blobs),
        }
    }

    pub fn compare(
        &mut self,
        step: &NodeRecord,
        task: &'a Task,
    ) -> Result<Vec<InputChange>, Error> {
        let root = self.run.snapshot_of(step);
        let (Some(old), Some(new)) = (
            root.zip(self.snapshots.get(root)?),
            self.new.zip(self.snapshots.get(self.new)?),
        ) else {
            return Ok(Vec::new());
        };
        let recorded = UntracedAttempt::recorded(&self.run.record, step, task, old.clone());
        let repeated = recorded.repeated_with(new.clone());
        let mut changes = self.inputs.changes([&recorded, &repeated]);
        changes.retain(|change| match &change.input {
            // A file that did not exist yet is more likely an output of the command than its input.
            StepInput::File(_) if change.kind == ChangeKind::Added => false,
            StepInput::File(path) => !self.has_changed_during_run(path, [&old.1, &new.1]),
            _ => true,
        });
        changes.truncate(REASONS_MAX);
        Ok(changes)
    }

    /// Such a file may be an output of the command that names it, as in `sort raw.csv -o clean.csv`.
    /// False if it has changed again since.
    fn has_changed_during_run(&self, name: &Path, trees: [&Tree; 2]) -> bool {
        let [before, now] = trees.map(|tree| tree.resolve_hash(name));
        let target = trees[0].follow_links(name);
        let path = target.as_deref().unwrap_or(name);
        let record = &self.run.record;
        let is_older = || is_older_than_end(record, self.project_dir, path);
        // A step can `put` a file that it has not changed, such as its own script.
        let traced = TracedPath::new(path);
        let mut left = self
            .written
            .states_at(&traced)
            .map(|(_, state)| state.hash());
        if left.any(|hash| hash != before || hash == now || is_older()) {
            return true;
        }

        // Without the time of a later edit, a data file is still taken for an output.
        let is_unknown = now.is_none() || record.ended_at.is_none() || self.project_dir.is_none();
        let edits = record.context.project_edits.iter();
        edits.filter(|edit| edit.covers(path)).any(|edit| {
            let is_data = !edit.is_code && !edit.path.is_empty();
            is_older() || (is_data && is_unknown)
        })
    }
}
