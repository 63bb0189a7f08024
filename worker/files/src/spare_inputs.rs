//! Keeps the large unpacked inputs of the last local run, so that the next run can reuse them.
//!
//! Each local run has a worker of its own, which would otherwise unpack a data set again after a
//! change to one file. Instead, `shared_inputs` takes such a spare copy, and writes only the files
//! that differ. This only saves work, so errors are ignored.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_environment::host::remove_dir::remove_all;
use dagmar_storage::tree::{Entry, EntryKind, Tree};
use dagmar_types::data::DataRef;

use super::shared_inputs::{CheckRecord, VERIFIED_EXTENSION};

/// The directory of the spares that belong to a blob store.
pub fn spare_inputs_dir(store: &Path) -> PathBuf {
    store.with_file_name("spare-inputs")
}

/// Replaces the spares by the large inputs of a run, if it has any. Call it before the run's
/// directory is removed. Returns whether the directory of the spares is new.
pub fn keep_spare_inputs(run_dir: &Path, store: &Path) -> bool {
    let records = records_in(&run_dir.join("inputs"));
    let spares = spare_inputs_dir(store);
    if records.is_empty() {
        return false;
    }

    // The old spares are then deleted together with the run's directory.
    let _ = fs::rename(&spares, run_dir.join("replaced-spares"));
    let is_new = fs::create_dir(&spares).is_ok();
    for record in records {
        let input = record.with_extension("");
        for path in [input, record] {
            let _ = fs::rename(&path, spares.join(path.file_name().unwrap_or_default()));
        }
    }
    is_new
}

/// Moves a spare with the kind and the name of `wanted` to `staging`, and returns what it held when
/// it was last checked. If concurrent runs want the same spare, only one rename succeeds.
pub(super) fn take(store: &Path, wanted: &DataRef, staging: &Path) -> Option<CheckRecord> {
    let is_dir = |reference: &DataRef| matches!(reference, DataRef::Dir { .. });
    let staging_parent = staging.parent()?;
    for record_path in records_in(&spare_inputs_dir(store)) {
        let directory = record_path.with_extension("");
        let Some(record) = CheckRecord::read(&directory) else {
            continue;
        };
        let spare = &record.reference;
        if spare.name() != wanted.name() || is_dir(spare) != is_dir(wanted) {
            continue;
        }

        let moved =
            fs::create_dir_all(staging_parent).and_then(|()| fs::rename(directory, staging));
        if moved.is_ok() {
            let _ = fs::remove_file(record_path);
            return Some(record);
        }
    }
    None
}

/// Removes from a directory that holds `old` whatever `new` does not have. Returns the entries that
/// remain to be written.
pub(super) fn remove_differences(
    directory: &Path,
    old: &Tree,
    new: Tree,
) -> std::io::Result<Vec<Entry>> {
    for Entry { path, .. } in old.entries().iter().filter(|entry| !contains(&new, entry)) {
        remove_all(&directory.join(path))?;
        let parents = path
            .ancestors()
            .skip(1)
            .filter(|parent| *parent != Path::new(""));
        // This stops at the first directory that is not empty.
        for parent in parents {
            if fs::remove_dir(directory.join(parent)).is_err() {
                break;
            }
        }
    }

    let mut entries = new.into_entries();
    entries.retain(|entry| !contains(old, entry));
    Ok(entries)
}

/// Whether a tree has an equal entry, wherever its content is stored.
fn contains(tree: &Tree, entry: &Entry) -> bool {
    let Some(found) = tree.get(&entry.path) else {
        return false;
    };
    match (&found.kind, &entry.kind) {
        (EntryKind::File(found), EntryKind::File(file)) => {
            found.hash == file.hash
                && found.size == file.size
                && found.is_executable == file.is_executable
        }
        (found, kind) => found == kind,
    }
}

/// The [`CheckRecord`] files in a directory. Each large input has one, whose path is that of the
/// input plus an extension.
fn records_in(inputs: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(inputs)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    paths
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == VERIFIED_EXTENSION)
        })
        .collect()
}
