//! Compares the project files of two runs by their snapshots, which were taken when they started.
//!
//! This finds the edits of a project where no trace says which files a step has read.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. Arrays of two hold the
//! values of the left and the right run.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_run_log::NodeRecord;
use dagmar_storage::trace::{FileState, TracedPath};
use dagmar_storage::tree::{Entry, Tree};
use dagmar_types::artifact::PathPattern;
use dagmar_types::context::ProjectEdit;
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::IgnoredPaths;

use super::Search;
use super::list::Blame;
use crate::compare::Difference;
use crate::reads::{FileChange, Reads};
use crate::recorded_run::recorded_inputs::{self, if_available};
use crate::results::ignored_patterns;
use crate::{ITEMS_MAX, text};

/// A file or a link that differs between two snapshots.
pub(super) struct SnapshotChange {
    path: TracedPath,
    entries: [Option<Entry>; 2],
}

impl Search<'_> {
    pub(super) fn snapshots_of(&self, steps: [Option<&NodeRecord>; 2]) -> [Option<Digest>; 2] {
        [0, 1].map(|side| recorded_inputs::snapshot(&self.sides[side].record, steps[side]))
    }

    /// Compares the project files of two steps, or of the whole runs if `steps` are None. If a
    /// snapshot is unavailable, compares the commits instead.
    pub(super) fn compare_snapshots(
        &mut self,
        blame: Blame<'_>,
        steps: [Option<&NodeRecord>; 2],
        reads: Option<&Reads>,
    ) -> Result<(), Error> {
        let [Some(left), Some(right)] = self.snapshots_of(steps) else {
            self.compare_commits(blame, steps);
            return Ok(());
        };
        if left == right || !self.compared_snapshots.insert([left, right]) {
            return Ok(());
        }
        let Some(changes) = self.changes_between([left, right])? else {
            self.compare_commits(blame, steps);
            return Ok(());
        };

        let mut changes = Vec::from_iter(changes.iter());
        // A file that one step ignores remains a candidate for an untraced step, which may read it.
        if blame.relevance == Relevance::Unrelated {
            let ignored = IgnoredPaths::new(&ignored_patterns(self.sides));
            changes.retain(|change| !ignored.matches(change.path.as_path()));
        }
        // Likely causes first: files that the step has read, and edits before additions and
        // removals.
        changes.sort_by_key(|change| {
            let is_read = reads.is_some_and(|reads| reads.contains(&change.path))
                || self.changed_code_in(&change.path).next().is_some();
            (!is_read, change.entries.contains(&None))
        });

        self.causes.omitted += changes.len().saturating_sub(ITEMS_MAX);
        for change in changes.into_iter().take(ITEMS_MAX) {
            let path = change.path.as_path();
            let entries = change.entries.each_ref().map(Option::as_ref);
            self.add_stored_file(
                blame,
                CauseKind::ProjectFile,
                &display_path(path),
                path,
                entries,
            )?;
        }
        Ok(())
    }

    /// The inputs that differ between two snapshots. None if one of them is unavailable.
    fn changes_between(
        &mut self,
        roots: [Digest; 2],
    ) -> Result<Option<Rc<[SnapshotChange]>>, Error> {
        if let Some(known) = self.snapshot_changes.get(&roots) {
            return Ok(Some(known.clone()));
        }
        let load = |root| if_available(Tree::load_root(self.blobs, root));
        let [Some(left), Some(right)] = [load(roots[0])?, load(roots[1])?] else {
            return Ok(None);
        };

        let outputs = self.declared_outputs();
        let mut changes = Vec::new();
        for (path, entries) in changed_entries([&left, &right]) {
            // The snapshot of a run in place contains what the previous run wrote.
            let is_output = self.results.written.contains(&TracedPath::new(path))
                || outputs.iter().any(|(dir, pattern)| {
                    path.strip_prefix(dir).is_ok_and(|own| pattern.matches(own))
                });
            if !is_output && !self.is_pipeline_file(path) {
                changes.push(SnapshotChange {
                    path: TracedPath::new(path),
                    entries: entries.map(Option::<&Entry>::cloned),
                });
            }
        }
        let changes = Rc::<[_]>::from(changes);
        self.snapshot_changes.insert(roots, changes.clone());
        Ok(Some(changes))
    }

    /// Notes the files that were edited during a run, so that a step may have read another version
    /// than the snapshot has. If `steps` are None, all edits of the runs count.
    pub(super) fn note_edits(
        &mut self,
        blame: Blame<'_>,
        steps: [Option<&NodeRecord>; 2],
        is_selected: fn(&ProjectEdit) -> bool,
    ) {
        for (side, step) in self.sides.into_iter().zip(steps) {
            let context = &side.record.context;
            let mut edits = match step {
                Some(step) => step.project_edits(context),
                None => context.project_edits.iter().collect(),
            };
            edits.retain(|edit| is_selected(edit));
            for path in ProjectEdit::names(edits).into_iter().map(Path::new) {
                if self.results.written.contains(&TracedPath::new(path)) {
                    continue;
                }
                let name = display_path(path);
                let sentence = format!("{name} changed during {}", side.record.run_id);
                self.causes
                    .note(blame, CauseKind::NotComparable, &name, sentence);
            }
        }
    }

    /// The patterns of `put`, each with the directory of its step.
    fn declared_outputs(&self) -> Vec<(PathBuf, PathPattern)> {
        let graph = &self.sides[0].graph;
        let mut outputs = Vec::new();
        for (path, task) in graph.steps() {
            if task.catalog.put.is_empty() {
                continue;
            }
            // All items of a map have the same directory, so ask for that of the first.
            let dir = self.sides[0].directory_of(&path.replace(".*.", ".0."));
            for text in &task.catalog.put {
                // Leave out a pattern such as `*`, which also matches the project's own files.
                if let Ok(pattern) = PathPattern::new(text)
                    && !pattern.base().is_empty()
                {
                    outputs.push((dir.clone(), pattern));
                }
            }
        }
        outputs
    }

    /// Whether a file defines the pipeline. Its changes are reported as changes of definitions.
    fn is_pipeline_file(&self, path: &Path) -> bool {
        self.sides
            .iter()
            .map(|side| &side.record.context)
            .any(|context| {
                let mut files = context.definition_files();
                files.any(|file| Path::new(file.trim_start_matches("./")) == path)
            })
    }

    /// Whether the step has read the file as it was when the runs were submitted.
    pub(super) fn is_in_snapshots(
        &self,
        change: &FileChange,
        snapshots: [Option<Digest>; 2],
    ) -> Result<bool, Error> {
        for (state, snapshot) in change.states.iter().zip(snapshots) {
            let Some(hash) = state.as_ref().and_then(FileState::hash) else {
                continue;
            };
            if !change.path.is_in_project() {
                return Ok(false);
            }
            let Some(root) = snapshot else {
                return Ok(false);
            };
            let content = text::content_at(self.blobs, root, change.path.as_path())?;
            if content.is_none_or(|content| content.hash != hash) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn compare_commits(&mut self, blame: Blame<'_>, steps: [Option<&NodeRecord>; 2]) {
        let values = [0, 1].map(|side| {
            let commit = recorded_inputs::commit(&self.sides[side].record, steps[side])?;
            Some(format!("{:.12}", commit.identifier))
        });
        if values[0] != values[1] {
            let name = "commit".to_owned();
            self.causes.add(
                blame,
                CauseKind::Commit,
                "commit",
                Difference { name, values },
            );
        }
    }
}

/// The files and links that differ between two trees, sorted by path.
pub(crate) fn changed_entries([left, right]: [&Tree; 2]) -> Vec<(&Path, [Option<&Entry>; 2])> {
    let added = right
        .entries()
        .iter()
        .filter(|entry| left.get(&entry.path).is_none());
    let paths = left.entries().iter().chain(added).map(|entry| &*entry.path);
    let pairs = paths.map(|path| (path, [left.get(path), right.get(path)]));
    let state = |entry: Option<&Entry>| {
        entry
            .map(FileState::of)
            .filter(|state| *state != FileState::Directory)
    };

    let mut changes = Vec::from_iter(pairs.filter(|(_, [old, new])| state(*old) != state(*new)));
    changes.sort_by_key(|(path, _)| *path);
    changes
}
