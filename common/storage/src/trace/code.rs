//! The Python modules in a trace, which count by their fingerprints (decision 0071).
//!
//! A fingerprint covers only the parts of a module that can affect one step. If `flow.py` defines
//! the unrelated tasks `load` and `train`, an edit of `train` leaves the cached result of `load`
//! valid. A module without a fingerprint *counts by its bytes*: any edit invalidates the result.

use std::ffi::OsStr;

use bincode::{Decode, Encode};

use dagmar_fingerprint::{
    EntryPoints, Fingerprint, Fingerprints, ImportedModule, SOURCE_BYTES_MAX, fingerprints,
};

use super::{Change, FileView, Input, Observation, TracedPath};
use crate::BlobSource;
use crate::tree::{ContentReader, Tree};

/// A step with more Python files probably treats them as data, and counts by their bytes.
const MODULES_MAX: usize = 2_000;

/// The Python code of the project that a step has imported or read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TracedCode {
    entry: EntryPoints,
    /// Sorted by path. Without a fingerprint, a module counts by its bytes.
    modules: Vec<(TracedPath, Option<Fingerprint>)>,
}

impl TracedCode {
    /// `inputs` are sorted. `is_installed` recognizes the files of packages inside the project.
    pub fn of(
        entry: EntryPoints,
        inputs: &[Input],
        view: &dyn FileView,
        mut is_installed: impl FnMut(&TracedPath) -> bool,
    ) -> TracedCode {
        let mut modules = Vec::new();
        let mut are_only_imported = Vec::new();
        // A path has several inputs if the step both imported it and read it as a file.
        for same in inputs.chunk_by(|a, b| a.path == b.path) {
            let Some(Input { path, observed }) = same.last() else {
                continue;
            };
            let is_source = || path.as_path().extension() == Some(OsStr::new("py"));
            let hash = match observed {
                Observation::Module(hash) => *hash,
                // Another loader may have imported it, and then it can name tasks.
                Observation::State(state) if path.is_in_project() && is_source() => {
                    match state.hash() {
                        Some(hash) if !is_installed(path) => hash,
                        _ => continue,
                    }
                }
                _ => continue,
            };

            modules.push(ImportedModule {
                path: path.as_path(),
                hash,
            });
            are_only_imported.push(same.len() == 1 && matches!(observed, Observation::Module(_)));
        }

        if !are_only_imported.contains(&true) || modules.len() > MODULES_MAX {
            return TracedCode::default();
        }
        let found = fingerprints_in(view, &modules, &entry);
        // A module that the step has also read as a file counts by its bytes.
        let counted = found
            .iter()
            .zip(are_only_imported)
            .map(|(fingerprint, counts)| if counts { fingerprint.clone() } else { None });
        let paths = modules.iter().map(|module| TracedPath::new(module.path));
        TracedCode {
            entry,
            modules: paths.zip(counted).collect(),
        }
    }

    pub fn fingerprint(&self, path: &TracedPath) -> Option<&Fingerprint> {
        let (_, fingerprint) = &self.modules[self.index_of(path)?];
        fingerprint.as_ref()
    }

    /// The fingerprints that the same step would have with the modules of a view.
    pub(super) fn current(&self, view: &dyn FileView) -> Fingerprints {
        let modules = self.modules.iter().map(|(path, _)| {
            // No source has the default hash, so a missing module makes all definitions count.
            let hash = view.state(path).and_then(|state| state.hash());
            ImportedModule {
                path: path.as_path(),
                hash: hash.unwrap_or_default(),
            }
        });
        fingerprints_in(view, &Vec::from_iter(modules), &self.entry)
    }

    /// The changes in an edited module that can affect the step. None if the module has no
    /// fingerprint, so that every edit counts.
    pub(super) fn changes<'f>(
        &self,
        path: &TracedPath,
        current: impl FnOnce() -> &'f Fingerprints,
    ) -> Option<Vec<Change>> {
        let old = self.fingerprint(path)?;
        let new = current()[self.index_of(path)?].as_ref()?;
        let pairs = old.definitions.iter().zip(&new.definitions);
        let mut changes = Vec::new();
        for ((old_name, old_hash), (new_name, new_hash)) in pairs {
            if old_name == new_name && old_hash != new_hash {
                changes.push(Change::Redefined(path.clone(), old_name.clone()));
            }
        }
        // The loop misses definitions that were added, removed or moved. An empty list would mean
        // "unchanged", so report the whole module then.
        let has_unexplained_change = changes.is_empty() && old != new;
        if old.rest != new.rest || has_unexplained_change {
            changes.push(Change::Modified(path.clone()));
        }
        Some(changes)
    }

    fn index_of(&self, path: &TracedPath) -> Option<usize> {
        self.modules
            .binary_search_by(|(other, _)| other.cmp(path))
            .ok()
    }
}

fn fingerprints_in(
    view: &dyn FileView,
    modules: &[ImportedModule<'_>],
    entry: &EntryPoints,
) -> Fingerprints {
    fingerprints(modules, entry, &|module| {
        view.source(&TracedPath::new(module.path), module.hash)
    })
}

/// The source of a module in a snapshot, for [`FileView::source`].
pub fn stored_source(
    blobs: &dyn BlobSource,
    snapshot: &Tree,
    path: &TracedPath,
) -> Option<Vec<u8>> {
    let content = snapshot.get(path.as_path())?.content()?;
    if content.size > SOURCE_BYTES_MAX {
        return None;
    }
    ContentReader::new(blobs).read(content).ok()
}
