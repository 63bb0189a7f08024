//! The files that match a step's `put` without having been written by it.
//!
//! They are part of its result, but the worker reads them, so the tracer does not see them.
//!
//! With `put: [out/]`, an `out/old.csv` that was there before the step is stored too. It is
//! recorded as an input, so that changing or adding such a file causes a cache miss.

use std::path::{Path, PathBuf};

use dagmar_environment::host::run_as;
use dagmar_environment::task::location::task_directory;
use dagmar_inputs::FileView;
use dagmar_storage::trace::{
    FileState, Input, Observation, TracedPath, Write, inputs_at, written_state,
};
use dagmar_storage::tree::Found;
use dagmar_tracer::Observed;
use dagmar_types::artifact::PathPattern;
use dagmar_types::inputs::{ChangeKind, InputChange};

use super::canonical;
use super::key::Trial;
use super::view::StepView;
use crate::matches::{Match, Matches};

impl Trial<'_> {
    /// Adds the matches of `patterns` that are neither written nor read yet, as inputs.
    pub fn add_put_inputs<'p>(
        &self,
        patterns: impl Iterator<Item = &'p str> + Clone,
        observed: &mut Observed,
    ) {
        let view = StepView::of(self, None);
        if !observed.tested_files.is_empty() {
            for path in self.unknown_matches(patterns.clone(), &view, &[], &observed.writes) {
                observed.tested_files.remove(&path);
            }
        }
        for path in self.unknown_matches(patterns, &view, &[&observed.inputs], &observed.writes) {
            if let Some(state) = view.state(&path) {
                observed.inputs.push(Input {
                    path,
                    observed: Observation::State(state),
                });
            }
        }
    }

    /// The files that the step would put now, and that a trace does not have.
    pub fn added_matches(
        &self,
        view: &StepView<'_>,
        inputs: &[&[Input]],
        writes: &[Write],
    ) -> impl Iterator<Item = InputChange> + use<> {
        let patterns = self.start.task.catalog.put.iter().map(String::as_str);
        self.unknown_matches(patterns, view, inputs, writes)
            .into_iter()
            .map(|path| path.change(ChangeKind::Added))
    }

    /// The directory of the step, as traces name it.
    pub fn traced_directory(&self) -> TracedPath {
        if self.start.task.environment.working_dir.is_none() {
            return TracedPath::default();
        }
        let directory = task_directory(&self.start.task, self.project);
        run_as::impersonate(|| TracedPath::within(&canonical(self.project), &canonical(&directory)))
    }

    /// The paths that match `patterns` and are neither in `writes` nor in one of the `input_lists`.
    /// All of these lists must be sorted by path.
    fn unknown_matches<'p>(
        &self,
        patterns: impl Iterator<Item = &'p str>,
        view: &StepView<'_>,
        input_lists: &[&[Input]],
        writes: &[Write],
    ) -> Vec<TracedPath> {
        let is_known = |path: &TracedPath| {
            written_state(writes, path).is_some()
                || input_lists.iter().any(|inputs| is_input(inputs, path))
        };

        let mut paths = Vec::new();
        for pattern in patterns.filter_map(|text| PathPattern::new(text).ok()) {
            let directory = self.traced_directory();
            let base = join_normalized(&directory, Path::new(pattern.base()));
            // A pattern that names a written file can match nothing else.
            if matches!(written_state(writes, &base), Some(FileState::File { .. })) {
                continue;
            }
            if let Some(predicted) = view.predicted {
                for (path, state) in predicted.below(&base) {
                    let is_file = state.hash().is_some();
                    if is_file
                        && let Ok(relative) = path.as_path().strip_prefix(directory.as_path())
                        && pattern.matches(relative)
                    {
                        paths.push(path.clone());
                    }
                }
            }
            paths.extend(self.matches_on_disk(&pattern, &directory, view, &is_known));
        }

        paths.retain(|path| !is_known(path));
        paths.sort_unstable();
        paths.dedup();
        paths
    }

    /// The resolved paths of a pattern's matches in the step's `directory`. Known regular files are
    /// skipped. A known link is not, since it may lead to an unknown file.
    fn matches_on_disk(
        &self,
        pattern: &PathPattern,
        directory: &TracedPath,
        view: &StepView<'_>,
        is_known: &dyn Fn(&TracedPath) -> bool,
    ) -> Vec<TracedPath> {
        let on_disk = self.project.join(directory.as_path());
        // Errors are ignored here, because `put` fails with the same error.
        let Ok(matches) = Matches::new(pattern, &on_disk) else {
            return Vec::new();
        };

        let mut paths = Vec::new();
        for found in matches.map_while(Result::ok) {
            let path = join_normalized(directory, &found.path);
            let is_hidden_by_prediction = view
                .predicted
                .is_some_and(|predicted| predicted.state(&path).is_some());
            if is_hidden_by_prediction {
                continue;
            }
            let is_known_file = is_known(&path)
                && view
                    .state(&path)
                    .is_some_and(|state| state.hash().is_some());
            if !is_known_file {
                paths.extend(self.resolve(&on_disk, &found));
            }
        }
        paths
    }

    /// The canonical path of a match. A link that `put` stores as a link is not followed.
    fn resolve(&self, directory: &Path, Match { path, found }: &Match) -> Option<TracedPath> {
        let path = directory.join(path);
        run_as::impersonate(|| {
            let resolved = match found {
                Found::Link(_) => path.parent()?.canonicalize().ok()?.join(path.file_name()?),
                _ => path.canonicalize().ok()?,
            };
            Some(TracedPath::within(&canonical(self.project), &resolved))
        })
    }
}

/// Whether the sorted `inputs` record what the disk has at a path.
fn is_input(inputs: &[Input], path: &TracedPath) -> bool {
    // A module counts by its fingerprint, not by the bytes that `put` stores.
    inputs_at(inputs, path).any(|input| !matches!(input.observed, Observation::Module(_)))
}

fn join_normalized(directory: &TracedPath, path: &Path) -> TracedPath {
    let joined: PathBuf = directory.as_path().join(path).components().collect();
    TracedPath::new(joined)
}
