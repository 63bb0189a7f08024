//! The files that match a step's `put` without having been written by it.
//!
//! They are part of its result, but the worker reads them, so the tracer does not see them.
//!
//! With `put: [out/]`, an `out/old.csv` that was there before the step is stored too. It is
//! recorded as an input, so that changing or adding such a file causes a cache miss.

use std::path::{Path, PathBuf};

use dagmar_common::artifact::PathPattern;
use dagmar_storage::trace::{Change, FileState, FileView, Input, Observation, TracedPath, Write};
use dagmar_storage::tree::Found;

use super::canonical;
use super::key::Trial;
use super::view::StepView;
use crate::run_as;
use crate::stages::matches::{Match, Matches};
use crate::task::location::task_directory;

impl Trial<'_> {
    /// The matches of `patterns` that are neither written nor read yet, as inputs.
    pub fn put_inputs<'p>(
        &self,
        patterns: impl Iterator<Item = &'p str>,
        inputs: &[Input],
        writes: &[Write],
    ) -> Vec<Input> {
        let view = StepView::of(self, None);
        let mut put = Vec::new();
        for path in self.unknown_matches(patterns, &view, &[inputs], writes) {
            if let Some(state) = view.state(&path) {
                put.push(Input {
                    path,
                    observed: Observation::State(state),
                });
            }
        }
        put
    }

    /// The files that the step would put now, and that a trace does not have.
    pub fn added_matches(
        &self,
        view: &StepView<'_>,
        inputs: &[&[Input]],
        writes: &[Write],
    ) -> impl Iterator<Item = Change> + use<> {
        let patterns = self.start.task.catalog.put.iter().map(String::as_str);
        self.unknown_matches(patterns, view, inputs, writes)
            .into_iter()
            .map(Change::Added)
    }

    /// The directory of the step, as traces name it.
    pub fn traced_directory(&self) -> TracedPath {
        if self.start.task.environment.working_dir.is_none() {
            return TracedPath::default();
        }
        let directory = task_directory(&self.start.task, self.project);
        run_as::impersonate(|| TracedPath::within(&canonical(self.project), &canonical(&directory)))
    }

    fn unknown_matches<'p>(
        &self,
        patterns: impl Iterator<Item = &'p str>,
        view: &StepView<'_>,
        inputs: &[&[Input]],
        writes: &[Write],
    ) -> Vec<TracedPath> {
        let is_known = |path: &TracedPath| {
            written_state(writes, path).is_some()
                || inputs.iter().any(|input| is_input(input, path))
        };

        let mut unknown = Vec::new();
        for pattern in patterns.filter_map(|text| PathPattern::new(text).ok()) {
            let directory = self.traced_directory();
            let base = join_normalized(&directory, Path::new(pattern.base()));
            if matches!(written_state(writes, &base), Some(FileState::File { .. })) {
                continue;
            }
            if let Some(predicted) = view.predicted {
                for (path, state) in predicted.below(&base) {
                    if state.hash().is_some()
                        && let Ok(relative) = path.as_path().strip_prefix(directory.as_path())
                        && pattern.matches(relative)
                    {
                        unknown.push(path.clone());
                    }
                }
            }

            // Errors are ignored here, because `put` fails with the same error.
            let on_disk = self.project.join(directory.as_path());
            let matches = Matches::new(&pattern, &on_disk, false)
                .into_iter()
                .flatten();
            for found in matches.map_while(Result::ok) {
                let path = join_normalized(&directory, &found.path);
                let is_hidden = view
                    .predicted
                    .is_some_and(|predicted| predicted.state(&path).is_some());
                if is_hidden {
                    continue;
                }
                let is_known_file = is_known(&path)
                    && view
                        .state(&path)
                        .is_some_and(|state| state.hash().is_some());
                if !is_known_file {
                    unknown.extend(self.resolve(&on_disk, &found));
                }
            }
        }

        unknown.retain(|path| !is_known(path));
        unknown.sort_unstable();
        unknown.dedup();
        unknown
    }

    /// The path whose state `put` would store, without links above it.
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

fn written_state<'w>(writes: &'w [Write], path: &TracedPath) -> Option<&'w FileState> {
    let index = writes.binary_search_by(|write| write.path.cmp(path)).ok()?;
    Some(&writes[index].state)
}

/// Whether the sorted `inputs` record what the disk has at a path.
fn is_input(inputs: &[Input], path: &TracedPath) -> bool {
    let rest = &inputs[inputs.partition_point(|input| input.path < *path)..];
    let mut same = rest.iter().take_while(|input| input.path == *path);
    // A module counts by its fingerprint, not by the bytes that `put` stores.
    same.any(|input| !matches!(input.observed, Observation::Module(_)))
}

fn join_normalized(directory: &TracedPath, path: &Path) -> TracedPath {
    let joined: PathBuf = directory.as_path().join(path).components().collect();
    TracedPath::new(joined)
}
