//! Fingerprints of Python modules: what remains of a module without the parts that cannot affect
//! one step.
//!
//! [`syntax`] parses a source, and an [`outline`] divides it into parts, each with its
//! [`references`]. The [`selection`] follows these through all modules that the step has imported.
//! Sources are untrusted.
//!
//! For example, if `flow.py` defines the unrelated tasks `load` and `train`, the fingerprint for
//! `load` leaves out `train`, so editing `train` keeps the cached result of `load`. Whatever the
//! analysis is unsure about is included.
//!
//! A step without a trace has no list of modules. A retry compares its [`ReachableCode`] instead.

mod effects;
mod outline;
mod project;
mod reachable;
#[cfg(test)]
mod reachable_tests;
mod references;
mod selection;
mod syntax;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use dagmar_types::code_fingerprint::{EntryPoints, Fingerprint};
use dagmar_types::ids::Digest;
use outline::Outline;
pub use project::PythonProject;
pub use reachable::ReachableCode;
use ruff_python_ast::Stmt;

/// A larger module has no fingerprint.
pub const SOURCE_BYTES_MAX: u64 = 512 << 10;
/// The memo is cleared when it has outlines for this many bytes of source, or this many
/// fingerprints.
const MEMO_BYTES_MAX: usize = 16 << 20;
const MEMO_FINGERPRINTS_MAX: usize = 50_000;

/// Caches outlines and fingerprints, because all items of a map have the same modules.
static MEMO: LazyLock<Mutex<Memo>> = LazyLock::new(Mutex::default);

/// A module of the project that a step has imported.
#[derive(Clone, Copy, Debug, Hash)]
pub struct ImportedModule<'a> {
    /// Relative to the project.
    pub(crate) path: &'a Path,
    /// The hash of its bytes.
    pub(crate) hash: Digest,
}

/// One for each module. A module with None must be compared by the hash of its bytes instead.
pub type Fingerprints = Arc<[Option<Fingerprint>]>;

#[derive(Default)]
struct Memo {
    /// By the hash of the source; None if that cannot be parsed.
    outlines: HashMap<Digest, Option<Arc<Outline>>>,
    source_bytes: usize,
    /// By the hash of the modules and the entry points of a step.
    steps: HashMap<Digest, Fingerprints>,
    fingerprint_count: usize,
}

/// The fingerprints of a step's modules. `read` is called only for a source that is not known yet.
pub fn fingerprints(
    modules: &[ImportedModule<'_>],
    entry: &EntryPoints,
    read: &dyn Fn(ImportedModule<'_>) -> Option<Vec<u8>>,
) -> Fingerprints {
    let key = syntax::digest(&(modules, entry));
    if let Some(known) = memo().steps.get(&key) {
        return known.clone();
    }
    let outlines: Vec<_> = modules
        .iter()
        .map(|module| outline_of(module.hash, || read(*module)))
        .collect();
    let parsed = outlines
        .iter()
        .map(|outline| outline.as_ref().ok()?.as_deref());
    let program: Vec<_> = modules
        .iter()
        .map(|module| module.path)
        .zip(parsed)
        .collect();
    let fingerprints: Fingerprints = selection::fingerprints(&program, entry).into();

    // A result with an unavailable source is not cached: another caller may be able to read it.
    if outlines.iter().all(Result::is_ok) {
        let mut memo = memo();
        memo.fingerprint_count += modules.len();
        memo.steps.insert(key, fingerprints.clone());
    }
    fingerprints
}

/// The line of the last top-level `def` or `class` with this name, counting from 1.
pub fn definition_line(source: &[u8], name: &str) -> Option<usize> {
    let offset_of = |statement: &Stmt| {
        let defined = match statement {
            Stmt::FunctionDef(function) => &function.name,
            Stmt::ClassDef(class) => &class.name,
            _ => return None,
        };
        (defined.as_str() == name).then(|| defined.range.start().to_usize())
    };
    let offset = syntax::with_statements(source, |all| all.iter().rev().find_map(offset_of))??;
    Some(source.get(..offset)?.split(|byte| *byte == b'\n').count())
}

/// The source of a module cannot be read, or no longer has the expected hash.
struct SourceUnavailable;

/// The outline of the source with this hash; None if the source cannot be parsed.
fn outline_of(
    hash: Digest,
    read: impl FnOnce() -> Option<Vec<u8>>,
) -> Result<Option<Arc<Outline>>, SourceUnavailable> {
    if let Some(known) = memo().outlines.get(&hash) {
        return Ok(known.clone());
    }
    // The file may have been edited since it was hashed. Its outline would then be cached under the
    // hash of other code.
    let source = read()
        .filter(|source| Digest::of(source) == hash)
        .ok_or(SourceUnavailable)?;
    let outline = Outline::of(&source).map(Arc::new);
    let mut memo = memo();
    memo.source_bytes += source.len();
    memo.outlines.insert(hash, outline.clone());
    Ok(outline)
}

/// Locks the memo, and clears it if it has outgrown its limits.
fn memo() -> MutexGuard<'static, Memo> {
    let mut memo = MEMO.lock().unwrap_or_else(PoisonError::into_inner);
    if memo.source_bytes > MEMO_BYTES_MAX || memo.fingerprint_count > MEMO_FINGERPRINTS_MAX {
        *memo = Memo::default();
    }
    memo
}
