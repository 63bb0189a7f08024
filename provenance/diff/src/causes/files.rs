//! Reports the files that a step found in different states in two runs.
//!
//! A text file gets a unified diff if both versions are stored. A credential file is only named.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. Arrays of two hold the
//! values of the left and the right run.

use std::path::Path;

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_storage::trace::{FileState, Trace, TracedPath};
use dagmar_storage::tree::Entry;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{Evidence, InputChange, StepInput};

use super::list::Blame;
use super::trace_pair::TracePair;
use super::{Search, TEXT_DIFFS_MAX, Texts};
use crate::compare::Difference;
use crate::reads::{FileChange, describe_state};
use crate::text;

/// For each side, the roots of the trees that may hold its version of a file.
type Locations = [Vec<Digest>; 2];

impl Search<'_> {
    /// Adds the causes of the steps that wrote these files, and then the files.
    pub(super) fn add_traced_files(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        mut changes: Vec<FileChange>,
    ) -> Result<(), Error> {
        drop_incomparable_credentials(&mut changes, step.traces);

        // What the step wrote in the other run is more likely a consequence than a cause.
        changes.sort_by_key(|change| {
            let is_directory = change.states.contains(&Some(FileState::Directory));
            (self.results.written.contains(&change.path), is_directory)
        });
        self.examine_writers(step.index, &changes)?;
        self.changed_code = step.changed_code(&changes);

        let updated = SortedSet::from_iter(step.traces.into_iter().flat_map(Trace::updated_paths));
        let snapshots = self.snapshots_of(step.steps.map(Some));
        let mut has_unknown_origin = false;
        for (number, change) in changes.iter().enumerate() {
            let path = change.path.as_path();
            let writer = self.results.writer_before(step.index, &change.path);
            let mut locations: Locations = [0, 1].map(|side| {
                snapshots[side]
                    .into_iter()
                    .chain(step.traces[side].input_files)
                    .collect()
            });
            // Finding the origin of a file reads traces and trees, so do it only for the first
            // files.
            if number < TEXT_DIFFS_MAX {
                match writer {
                    Some(writer) => {
                        for (side, trees) in locations.iter_mut().enumerate() {
                            trees.extend(self.tree_written_by(writer, side)?);
                        }
                    }
                    None => has_unknown_origin |= !self.is_in_snapshots(change, snapshots)?,
                }
            }

            // A log or a database that the step itself updates differs in every run, whether or
            // not it affects the results.
            let is_own_update = writer.is_none() && updated.contains(&change.path);
            let blame = if is_own_update {
                blame.with_relevance(Relevance::Candidate)
            } else {
                blame
            };
            let blobs = self.blobs;
            let kind = file_kind(change);
            let read = |side: usize, hash| text::find(blobs, &locations[side], path, hash);
            let position = self.causes.all.len();
            self.add_file(blame, kind, &change.path.to_string(), change, &read)?;
            // Nothing was added if the file was known already.
            if let Some(writer) = writer
                && self.results.differs(writer)
                && position < self.causes.all.len()
            {
                self.causes.all[position].produced_by = self.step_name(writer);
            }
        }

        // A file came from neither a snapshot nor a traced step, so an untraced step may have
        // written it.
        if has_unknown_origin {
            self.examine_untraced_predecessors(step.index)?;
        }
        Ok(())
    }

    /// Adds the causes of the earlier steps that wrote these files for the step at index `reader`.
    fn examine_writers(&mut self, reader: usize, changes: &[FileChange]) -> Result<(), Error> {
        let writers: SortedSet<usize> = changes
            .iter()
            .filter_map(|change| self.results.writer_before(reader, &change.path))
            .collect();
        for writer in writers {
            // A step whose results differ has an explanation of its own.
            if !self.results.differs(writer) {
                self.examine_step(writer)?;
            }
        }
        Ok(())
    }

    pub(super) fn changed_code_in(&self, path: &TracedPath) -> impl Iterator<Item = &InputChange> {
        let changes = self.changed_code.iter();
        changes.filter(|change| change.input.path() == Some(path.as_path()))
    }

    /// The root of the tree with the files that the step at `index` of `pairs` wrote on one side.
    fn tree_written_by(&self, index: usize, side: usize) -> Result<Option<Digest>, Error> {
        let (_, steps) = self.pairs[index];
        let Some(step) = steps[side] else {
            return Ok(None);
        };
        let trace = self.sides[side].complete_trace(step)?;
        Ok(trace.and_then(|trace| trace.written_files))
    }

    pub(super) fn add_stored_file(
        &mut self,
        blame: Blame<'_>,
        kind: CauseKind,
        name: &str,
        path: &Path,
        entries: [Option<&Entry>; 2],
    ) -> Result<(), Error> {
        let states = entries.map(|entry| Some(entry.map_or(FileState::Absent, FileState::of)));
        let blobs = self.blobs;
        let read = |side: usize, _| match entries[side].and_then(Entry::content) {
            Some(content) => text::read(blobs, content),
            None => Ok(None),
        };
        self.add_file(
            blame,
            kind,
            name,
            &FileChange {
                path: TracedPath::new(path),
                states,
            },
            &read,
        )
    }

    /// Adds a file that differs, with a diff if possible. `read` takes a side and the hash of the
    /// file on that side, and returns its text.
    fn add_file(
        &mut self,
        blame: Blame<'_>,
        kind: CauseKind,
        name: &str,
        FileChange { path, states }: &FileChange,
        read: &dyn Fn(usize, Digest) -> Result<Option<String>, Error>,
    ) -> Result<(), Error> {
        let input = match kind {
            CauseKind::ParameterFile => StepInput::Parameter(name.to_owned()),
            _ => StepInput::File(path.as_path().to_owned()),
        };
        let subject = input.to_string();
        let mut is_credential = self.credentials.contains(path.as_path())
            || self.files_with_keys.contains(path)
            || states
                .iter()
                .any(|state| matches!(state, Some(FileState::Credential(_))));
        let wants_diff = blame.relevance != Relevance::Unrelated || self.causes.is_all_unrelated;
        let mut texts: Texts = [None, None];
        if wants_diff && !is_credential && self.wants_text_diff(&subject) {
            for (side, state) in states.iter().enumerate() {
                texts[side] = match state {
                    Some(FileState::Absent) => Some(String::new()),
                    Some(FileState::File { hash, .. }) => read(side, *hash)?,
                    _ => None,
                };
            }
            // A file with a harmless name can still contain a key, which a diff would reveal.
            is_credential = texts
                .iter()
                .flatten()
                .any(|text| text::has_credential(path.as_path(), text));
        }

        if is_credential {
            self.files_with_keys.insert(path.clone());
            let subject = format!("credential file {name}");
            self.causes
                .note(blame, CauseKind::CredentialFile, name, subject);
            return Ok(());
        }
        let values = states.each_ref().map(|state| match state {
            Some(state) => describe_state(state),
            None => Some("present".to_owned()),
        });

        // In a module, name the functions that differ. The first one gets the diff.
        let position = self.causes.all.len();
        let mut is_explained = false;
        if kind == CauseKind::ProjectFile {
            let changes = Vec::from_iter(self.changed_code_in(path).cloned());
            let (functions, rest): (Vec<_>, Vec<_>) = changes.iter().partition(|change| {
                matches!(&change.input, StepInput::Source(location) if location.name.is_some())
            });
            // Without a trace, other edits of the file can matter too.
            is_explained = rest.is_empty()
                && functions
                    .iter()
                    .any(|change| change.evidence == Evidence::Observed);
            for change in functions {
                self.causes.add_change(blame, change);
            }
        }
        if !is_explained {
            let difference = Difference {
                name: subject.clone(),
                values,
            };
            self.causes.add(blame, kind, name, difference);
        }
        if let (Some(cause), [Some(left), Some(right)]) =
            (self.causes.all.get_mut(position), &texts)
        {
            self.text_diffs.insert(subject);
            cause.text_diff = text::unified_diff(left, right);
        }
        Ok(())
    }
}

/// Credential files have salted hashes. With different salts, even equal files would differ.
fn drop_incomparable_credentials(changes: &mut Vec<FileChange>, [left, right]: [&Trace; 2]) {
    if left.key.salt != right.key.salt {
        let is_credential =
            |state: &Option<FileState>| matches!(state, Some(FileState::Credential(_)));
        changes.retain(|change| !change.states.iter().all(is_credential));
    }
}

pub(super) fn file_kind(FileChange { path, states }: &FileChange) -> CauseKind {
    let is_executable = states.iter().any(|state| {
        matches!(
            state,
            Some(FileState::File {
                is_executable: true,
                ..
            })
        )
    });
    let is_library = path
        .as_path()
        .iter()
        .any(|name| name == "lib" || name == "lib64");
    if path.is_in_project() {
        CauseKind::ProjectFile
    } else if is_executable && !is_library {
        CauseKind::Program
    } else {
        CauseKind::ExternalFile
    }
}
