//! Removes stale `.pyc` files before a local run, so that Python executes the sources that the
//! run's snapshot records.
//!
//! Python trusts bytecode that names the size of its source and the second of its mtime. It misses
//! an edit within that second, as when a script changes a constant between two short runs.

use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_storage::regular_file;
use dagmar_types::collections::SortedSet;

use crate::project_files::source_of_bytecode;

/// Removes the stale bytecode of the project's `files`, which must be relative to `root` and
/// sorted.
pub(super) fn remove(root: &Path, files: &[(PathBuf, Metadata)]) {
    let directories: SortedSet<&Path> = files
        .iter()
        .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "py"))
        .filter_map(|(path, _)| path.parent())
        .collect();
    for directory in directories {
        let Ok(entries) = fs::read_dir(root.join(directory).join("__pycache__")) else {
            continue;
        };
        for bytecode in entries.flatten().map(|entry| entry.path()) {
            let Some(source) = bytecode
                .strip_prefix(root)
                .ok()
                .and_then(source_of_bytecode)
            else {
                continue;
            };
            if let Ok(index) = files.binary_search_by(|(path, _)| path.cmp(&source))
                && hides_edit(&bytecode, &files[index].1).unwrap_or(false)
            {
                // This fails in a read-only project. The step then behaves as it would without
                // Dagmar.
                let _ = fs::remove_file(bytecode);
            }
        }
    }
}

/// Whether Python trusts the bytecode, although the source was written after it.
fn hides_edit(bytecode: &Path, source: &Metadata) -> io::Result<bool> {
    if fs::symlink_metadata(bytecode)?.modified()? > source.modified()? {
        return Ok(false);
    }

    // After the magic number come the flags, the mtime and the size (PEP 552). The flags are 0 if
    // Python validates the bytecode by these two values, and not by a hash.
    let mut header = [0; 16];
    regular_file::open(bytecode)?.read_exact(&mut header)?;
    let trusted = [0, source.mtime() as u32, source.len() as u32].map(u32::to_le_bytes);
    Ok(header.ends_with(trusted.as_flattened()))
}
