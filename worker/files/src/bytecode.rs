//! Keeps the compiled modules of a project from one Python function to the next.
//!
//! Each trial gets a clean copy of its project, so Python would compile the same modules in every
//! step. A tenant therefore keeps in memory the `.pyc` files that a function has written, and puts
//! them into the copies of later functions from the same module and the same code snapshot. Other
//! steps, which would not write these files themselves, never see them.
//!
//! All files of a copy have the same mtime, so Python's usual comparison of mtime and size says
//! little there. Every file that is kept makes Python compare the hash of the source instead
//! (PEP 552). This is only an optimization: after any error, Python compiles the source.

use std::collections::HashMap;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use dagmar_environment::host::limits::KEPT_BYTECODE_BYTES_MAX;
use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_environment::task::location::runs_directly;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_storage::tree::{Entry, Tree};
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{Function, TaskCommand};
use dagmar_types::ids::Digest;
use dagmar_types::lease::StartTrial;
use dagmar_types::limits::PROJECT_FILES_MAX;
use tracing::debug;

use super::Workspace;
use super::workspaces::{PreparedWorkspace, Workspaces};

/// The positions of two fields in the header of a `.pyc` file.
const FLAGS: Range<usize> = 4..8;
const SOURCE_HASH: Range<usize> = 8..16;
/// With these flags, Python compares the hash of the source at every import.
const CHECKED_BY_HASH: [u8; 4] = [3, 0, 0, 0];
/// Python finds a file with this hash out of date. It then compiles the source, and replaces the
/// file with one that has the same flags and the right hash.
const OUTDATED_HASH: [u8; 8] = [0; 8];
/// The memory that a file takes besides its path and its content.
const FILE_OVERHEAD_BYTES: usize = 512;

/// Trials with equal keys share their bytecode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BytecodeKey {
    code: Digest,
    /// The hash of the function's module, and of the settings that decide how it is imported.
    import: Digest,
}

/// The contents of `.pyc` files, by their paths in the project.
type Files = SortedMap<String, Arc<[u8]>>;

/// The bytecode that one tenant keeps.
#[derive(Default)]
pub(super) struct KeptBytecode(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_key: HashMap<BytecodeKey, Arc<Files>>,
    bytes: usize,
}

impl BytecodeKey {
    /// None if the trial shares no bytecode.
    fn of(start: &StartTrial) -> Option<BytecodeKey> {
        let task = &*start.task;
        let Function::Process(TaskCommand::Python(function)) = &task.function else {
            return None;
        };
        // `warm: false` asks to share nothing, and a container must not affect other steps.
        if function.cold_start || !runs_directly(task) {
            return None;
        }

        let (module, _name) = function
            .path
            .split_once(':')
            .or_else(|| function.path.rsplit_once('.'))?;
        let mut settings = vec![
            module,
            function.interpreter.as_deref().unwrap_or_default(),
            task.environment.working_dir.as_deref().unwrap_or_default(),
        ];
        for (name, value) in &task.environment.env {
            settings.push(name);
            settings.push(value);
        }
        Some(BytecodeKey {
            code: start.code_snapshot?,
            import: Digest::of(settings.join("\0").as_bytes()),
        })
    }
}

impl KeptBytecode {
    pub fn clear(&self) {
        *lock(&self.0) = Table::default();
    }

    fn get(&self, key: BytecodeKey) -> Arc<Files> {
        lock(&self.0).by_key.get(&key).cloned().unwrap_or_default()
    }

    fn forget(&self, key: BytecodeKey) {
        lock(&self.0).remove(key);
    }

    fn replace(&self, key: BytecodeKey, files: Files) {
        let bytes = total_bytes(&files);
        let mut table = lock(&self.0);
        table.remove(key);
        // Most of a full table belongs to old snapshots, and the rest is soon compiled again.
        if table.bytes + bytes > KEPT_BYTECODE_BYTES_MAX {
            *table = Table::default();
        }
        table.bytes += bytes;
        table.by_key.insert(key, Arc::new(files));
    }
}

impl Table {
    fn remove(&mut self, key: BytecodeKey) {
        if let Some(files) = self.by_key.remove(&key) {
            self.bytes -= total_bytes(&files);
        }
    }
}

impl Workspaces {
    /// Writes the kept bytecode into the workspace of a trial that is about to start a process.
    pub(super) fn provide_bytecode(&self, start: &StartTrial, workspace: &mut PreparedWorkspace) {
        // A resident process stays in the workspace of its first trial.
        let resident = self.resident_with_directory(start.fence);
        if resident.is_some_and(|files| files.snapshot().is_some()) {
            return;
        }
        let Some(key) = BytecodeKey::of(start) else {
            return;
        };

        // Damaged bytecode may be what has failed the earlier attempt.
        if start.name.attempt > 1 {
            self.bytecode.forget(key);
        }
        workspace.bytecode = Some(key);
        for (path, content) in self.bytecode.get(key).iter() {
            if let Err(error) = run_as::impersonate(|| write_new(&workspace.path, path, content)) {
                debug!("cannot write the bytecode {path}: {error}");
            }
        }
    }

    /// Keeps the bytecode that the process of an ended trial has written.
    pub(super) fn keep_bytecode(&self, workspace: &Workspace, has_succeeded: bool) {
        let Some(key) = workspace.bytecode else {
            return;
        };
        // Python checks only the header, so a file that was cut short would fail every later step.
        if !has_succeeded {
            self.bytecode.forget(key);
            return;
        }
        let Some(snapshot) = workspace.snapshot() else {
            return;
        };

        let known = self.bytecode.get(key);
        let files = run_as::impersonate(|| with_new_files(&known, workspace.path(), &snapshot));
        // After a purge, the files may hold code that was meant to be removed.
        if files != *known && self.is_verified(key.code) {
            self.bytecode.replace(key, files);
        }
    }
}

fn write_new(root: &Path, path: &str, content: &[u8]) -> io::Result<()> {
    let location = root.join(path);
    // The project or an artifact has a file of this name, which the step must get unchanged.
    if location.symlink_metadata().is_ok() {
        return Ok(());
    }
    let written = untrusted_files::create(root, path)?.write_all(content);
    if written.is_err() {
        fs::remove_file(location)?;
    }
    written
}

/// The `known` files, and as many of the others below `root` as the limit allows.
fn with_new_files(known: &Files, root: &Path, snapshot: &Tree) -> Files {
    let mut files = known.clone();
    let mut room = KEPT_BYTECODE_BYTES_MAX.saturating_sub(total_bytes(known));
    // A step can leave many files for one source, which is read only once.
    let mut compared_sources = HashMap::new();
    for path in cached_files(root, snapshot) {
        if known
            .get(&path)
            .is_some_and(|known| known[SOURCE_HASH] != OUTDATED_HASH)
        {
            continue;
        }
        let Some(source) = source_of(Path::new(&path)) else {
            continue;
        };
        // What a step has written into a module, such as a password, must not reach other runs.
        let is_original = *compared_sources
            .entry(source)
            .or_insert_with_key(|source| matches_snapshot(root, source, snapshot));
        if !is_original {
            continue;
        }

        let Ok(content) = untrusted_files::read(&root.join(&path), room as u64) else {
            continue;
        };
        let Some(rest) = room.checked_sub(bytes_of(&path, &content)) else {
            break;
        };
        room = rest;
        if let Some(content) = checked_by_hash(content) {
            files.insert(path, content.into());
        }
    }
    files
}

/// Whether the file at `path` below `root` has the same content as in the snapshot.
fn matches_snapshot(root: &Path, path: &Path, snapshot: &Tree) -> bool {
    let Some(original) = snapshot.get(path).and_then(Entry::content) else {
        return false;
    };
    untrusted_files::read(&root.join(path), KEPT_BYTECODE_BYTES_MAX as u64)
        .is_ok_and(|content| Digest::of(&content) == original.hash)
}

/// The paths in each `__pycache__` below `root` that is next to a module of the snapshot.
fn cached_files(root: &Path, snapshot: &Tree) -> impl Iterator<Item = String> {
    let directories: SortedSet<&Path> = snapshot
        .files()
        .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "py"))
        .filter_map(|(path, _)| path.parent())
        .collect();
    directories
        .into_iter()
        .flat_map(move |directory| entries(root, directory.join(BYTECODE_DIR)))
        // A step can leave any number of files.
        .take(PROJECT_FILES_MAX)
        .filter_map(|path| path.into_os_string().into_string().ok())
}

/// The entries of a directory. Both are relative to `root`.
fn entries(root: &Path, directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    let listing = fs::read_dir(root.join(&directory)).into_iter().flatten();
    listing
        .flatten()
        .map(move |entry| directory.join(entry.file_name()))
}

/// Maps `DIRECTORY/__pycache__/a.cpython-312.pyc` to `DIRECTORY/a.py`. None if the name has further
/// parts, which tools such as pytest add because their code depends on more than the source.
fn source_of(bytecode: &Path) -> Option<PathBuf> {
    let parts: Vec<&str> = bytecode.file_name()?.to_str()?.split('.').collect();
    let [module, _interpreter, "pyc"] = parts[..] else {
        return None;
    };
    Some(bytecode.parent()?.with_file_name(format!("{module}.py")))
}

/// Changes the header so that Python compares the hash of the source. None if there is no header.
fn checked_by_hash(mut content: Vec<u8>) -> Option<Vec<u8>> {
    let header = content.get_mut(..SOURCE_HASH.end)?;
    // The step may have edited and restored the source, so only Python knows what it has compiled.
    if header[FLAGS] != CHECKED_BY_HASH {
        header[FLAGS].copy_from_slice(&CHECKED_BY_HASH);
        header[SOURCE_HASH].copy_from_slice(&OUTDATED_HASH);
    }
    Some(content)
}

fn total_bytes(files: &Files) -> usize {
    files
        .iter()
        .map(|(path, content)| bytes_of(path, content))
        .sum()
}

fn bytes_of(path: &str, content: &[u8]) -> usize {
    FILE_OVERHEAD_BYTES + path.len() + content.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_hash_that_python_checks_is_kept() {
        let outdated = b"MAGI\x03\0\0\0\0\0\0\0\0\0\0\0code";
        let checked = b"MAGI\x03\0\0\0abcdefghcode";
        for (written, kept) in [
            (b"MAGI\x00\0\0\0timesizecode", outdated),
            (b"MAGI\x01\0\0\0abcdefghcode", outdated),
            (checked, checked),
        ] {
            assert_eq!(checked_by_hash(written.to_vec()).unwrap(), kept);
        }
        assert_eq!(checked_by_hash(b"MAGI\x03\0\0\0".to_vec()), None);
    }

    #[test]
    fn a_tenant_keeps_no_more_than_its_limit() {
        let kept = KeptBytecode::default();
        let content: Arc<[u8]> = vec![0; KEPT_BYTECODE_BYTES_MAX / 3].into();
        for (snapshot, expected_count) in [(1, 1), (2, 2), (2, 2), (3, 1)] {
            let key = BytecodeKey {
                code: Digest::of(&[snapshot]),
                import: Digest::of(b""),
            };
            kept.replace(key, Files::from([("a".to_owned(), content.clone())]));
            assert_eq!(lock(&kept.0).by_key.len(), expected_count);
        }
    }
}
