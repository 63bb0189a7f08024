//! The Python modules in a trace, which count by their fingerprints.
//!
//! A fingerprint covers only the parts of a module that can affect one step. If `flow.py` defines
//! the unrelated tasks `load` and `train`, an edit of `train` leaves the cached result of `load`
//! valid. Any edit of a module without a fingerprint invalidates the result.

use std::ffi::OsStr;

use dagmar_storage::BlobSource;
use dagmar_storage::trace::{Input, Observation, TracedCode, TracedPath};
use dagmar_storage::tree::{ContentReader, Tree};
use dagmar_types::code_fingerprint::{EntryPoints, Fingerprint};
use dagmar_types::inputs::{ChangeKind, InputChange, StepInput};

use crate::FileView;
use crate::fingerprint::{Fingerprints, ImportedModule, SOURCE_BYTES_MAX, fingerprints};

/// A step with more Python files probably treats them as data, so they are compared byte for byte.
const MODULES_MAX: usize = 2_000;

/// Fingerprints the modules among the inputs of a step.
///
/// `inputs` must be sorted. `is_installed` says whether a file belongs to a package that is
/// installed inside the project, as in `.venv`.
pub fn traced_code(
    entry: EntryPoints,
    inputs: &[Input],
    view: &dyn FileView,
    mut is_installed: impl FnMut(&TracedPath) -> bool,
) -> TracedCode {
    // A path has several inputs if the step both imported it and read it as a file.
    let used: Vec<UsedModule<'_>> = inputs
        .chunk_by(|a, b| a.path == b.path)
        .filter_map(|inputs_of_path| UsedModule::of(inputs_of_path, &mut is_installed))
        .collect();
    if used.iter().all(|module| module.is_read_as_file) || used.len() > MODULES_MAX {
        return TracedCode::default();
    }

    let sources: Vec<_> = used.iter().map(|module| module.source).collect();
    let fingerprints = fingerprints_in(view, &sources, &entry);
    let mut modules = Vec::with_capacity(used.len());
    for (module, fingerprint) in used.iter().zip(fingerprints.iter()) {
        let fingerprint = if module.is_read_as_file {
            None
        } else {
            fingerprint.clone()
        };
        modules.push((TracedPath::new(module.source.path), fingerprint));
    }
    TracedCode { entry, modules }
}

/// The fingerprints that the same step would have with the modules of a view, in the order of
/// `code.modules`.
pub(crate) fn current_fingerprints(code: &TracedCode, view: &dyn FileView) -> Fingerprints {
    let modules = code.modules.iter().map(|(path, _)| {
        // A missing module gets the default hash, for which no source will be found. The
        // analysis then has to assume that the step can reach every definition.
        let hash = view.module(path).and_then(|state| state.hash());
        ImportedModule {
            path: path.as_path(),
            hash: hash.unwrap_or_default(),
        }
    });
    fingerprints_in(view, &Vec::from_iter(modules), &code.entry)
}

/// The changes in an edited module that can affect the step. None if the module has no
/// fingerprint, so that every edit counts. `current` returns the result of [`current_fingerprints`],
/// which is costly and therefore computed on demand.
pub(crate) fn relevant_changes<'f>(
    code: &TracedCode,
    path: &TracedPath,
    current: impl FnOnce() -> &'f Fingerprints,
) -> Option<Vec<InputChange>> {
    let old = code.fingerprint(path)?;
    let new = current()[code.index_of(path)?].as_ref()?;
    Some(module_changes(path, [old, new]))
}

/// The changes between two fingerprints of one module.
pub fn module_changes(path: &TracedPath, [old, new]: [&Fingerprint; 2]) -> Vec<InputChange> {
    let pairs = old.definitions.iter().zip(&new.definitions);
    let mut changes = Vec::new();
    for ((old_name, old_hash), (new_name, new_hash)) in pairs {
        if old_name == new_name && old_hash != new_hash {
            let source = StepInput::source(path.as_path(), Some(old_name));
            changes.push(InputChange::modified(source));
        }
    }
    // The loop misses definitions that were added, removed or moved. An empty list would mean
    // "unchanged", so report the whole module then.
    let has_unexplained_change = changes.is_empty() && old != new;
    if old.rest != new.rest || has_unexplained_change {
        changes.push(path.change(ChangeKind::Modified));
    }
    changes
}

/// A Python file of the project that a step has imported or read.
struct UsedModule<'a> {
    source: ImportedModule<'a>,
    /// The step may depend on any byte of a file that it has read, so this rules out a fingerprint.
    is_read_as_file: bool,
}

impl<'a> UsedModule<'a> {
    /// Takes the sorted inputs of one path. Returns None if the path is not such a Python file.
    fn of(
        inputs: &'a [Input],
        is_installed: &mut impl FnMut(&TracedPath) -> bool,
    ) -> Option<UsedModule<'a>> {
        // `Observation::Module` sorts after `Observation::State`, so an import takes precedence.
        let Input { path, observed } = inputs.last()?;
        let is_source = || path.as_path().extension() == Some(OsStr::new("py"));
        let hash = match observed {
            Observation::Module(hash) => *hash,
            // An import through a custom loader looks like a plain read. Such a file must be
            // analysed too, because it can refer to the tasks of other modules.
            Observation::State(state) if path.is_in_project() && is_source() => {
                let hash = state.hash()?;
                if is_installed(path) {
                    return None;
                }
                hash
            }
            _ => return None,
        };
        Some(UsedModule {
            source: ImportedModule {
                path: path.as_path(),
                hash,
            },
            is_read_as_file: inputs.len() > 1 || matches!(observed, Observation::State(_)),
        })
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
