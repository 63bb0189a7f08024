//! Keeps a step from reading the older content of a project file that an earlier step has changed.
//!
//! Each step gets a fresh copy of the project, which may have the results of an earlier local run.
//! So a step reports the project files that it has changed, and they are removed from the copies of
//! the steps after it. Those then fare as in a clean checkout: they can write the file again or get
//! it as an artifact, and fail if they read it.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use dagmar_storage::trace::{BYTECODE_DIR, FileState, TracedPath, Write, written_state};
use dagmar_storage::tree::Tree;
use dagmar_storage::{hash, is_unmodified_input, package_files, regular_file};
use dagmar_types::artifact::is_artifact_path;
use dagmar_types::changed_files::ChangedFiles;
use dagmar_types::data::{FileContent, display_path};
use dagmar_types::error::sanitize;
use dagmar_types::graph::Task;
use dagmar_types::lease::{Outcome, StartTrial};
use dagmar_types::step_path::format_step_path;

use super::workspaces::can_be_recorded;

/// How many ranges cover the changed files of a step. The first number that fits is used.
const RANGE_COUNTS: [usize; 3] = [64, 8, 1];

/// A file of the project that a step does not get.
pub struct OutdatedFile<'s> {
    path: &'s Path,
    changed_by: Arc<str>,
}

/// The files of the project that a step has changed.
pub struct Changes {
    step: Arc<str>,
    snapshot: Arc<Tree>,
    /// The sorted positions of the files in the snapshot.
    positions: Vec<usize>,
}

impl Changes {
    /// The files that have another content in the copy at `root`.
    pub fn in_copy(start: &StartTrial, snapshot: Arc<Tree>, root: &Path) -> Changes {
        Changes::find(start, snapshot, &|path, original| {
            has_changed(&root.join(path), original)
        })
    }

    /// For the sorted writes of a cached result, whose run may have had another snapshot.
    pub fn in_writes(start: &StartTrial, snapshot: Arc<Tree>, writes: &[Write]) -> Changes {
        Changes::find(start, snapshot, &|path, original| match written_state(
            writes,
            &TracedPath::new(path),
        ) {
            None | Some(FileState::Absent) => false,
            Some(FileState::File { hash, .. }) => *hash != original.hash,
            Some(_) => true,
        })
    }

    fn find(
        start: &StartTrial,
        snapshot: Arc<Tree>,
        is_changed: &dyn Fn(&Path, &FileContent) -> bool,
    ) -> Changes {
        let mut positions = Vec::new();
        for (position, entry) in snapshot.entries().iter().enumerate() {
            if let Some(original) = entry.content()
                && is_changed(&entry.path, original)
                && is_reported(&entry.path)
            {
                positions.push(position);
            }
        }
        Changes {
            step: format_step_path(&start.name.path).into(),
            snapshot,
            positions,
        }
    }

    /// Adds the files to the outcome of the step, in place of those that a cached result names.
    pub fn report(&self, outcome: &mut Outcome, task: &Task) {
        let entries = self.snapshot.entries();
        let path = |position: usize| entries[position].path.to_string_lossy().into();
        for count in RANGE_COUNTS {
            let ranges = ranges(&self.positions, count).into_iter();
            let files = ranges.map(|(first, last)| ChangedFiles {
                first: path(first),
                last: path(last),
                step: self.step.clone(),
            });
            outcome.metadata.changed_files = files.collect();
            if can_be_recorded(outcome, task) {
                return;
            }
        }
        outcome.metadata.changed_files.clear();
    }
}

fn has_changed(path: &Path, original: &FileContent) -> bool {
    let Ok(metadata) = path.symlink_metadata() else {
        return false;
    };
    if is_unmodified_input(&metadata) {
        return false;
    }
    if !metadata.is_file() || metadata.len() != original.size {
        return true;
    }
    let found = regular_file::open(path).and_then(hash);
    !found.is_ok_and(|found| found == original.hash)
}

/// Python checks its own bytecode, and a reported path is printable text.
fn is_reported(path: &Path) -> bool {
    path.to_str().is_some_and(is_artifact_path) && !path.iter().any(|name| name == BYTECODE_DIR)
}

/// Covers sorted positions with at most `count` ranges, which include as few others as possible.
fn ranges(positions: &[usize], count: usize) -> Vec<(usize, usize)> {
    if positions.is_empty() {
        return Vec::new();
    }
    // A range ends at each of the widest gaps.
    let mut ends: Vec<usize> = (1..positions.len()).collect();
    ends.sort_by_key(|&end| Reverse(positions[end] - positions[end - 1]));
    ends.truncate(count - 1);
    ends.sort_unstable();
    ends.push(positions.len());

    let mut ranges = Vec::new();
    let mut start = 0;
    for end in ends {
        ranges.push((positions[start], positions[end - 1]));
        start = end;
    }
    ranges
}

/// The files of a snapshot that the steps before a trial have changed, in the order of their paths.
pub fn outdated<'s>(snapshot: &'s Tree, start: &StartTrial) -> Vec<OutdatedFile<'s>> {
    let entries = snapshot.entries();
    let mut ranges = Vec::new();
    for ChangedFiles { first, last, step } in start.scope.changed_files() {
        let from = entries.partition_point(|entry| *entry.path < *Path::new(&*first));
        let to = entries.partition_point(|entry| *entry.path <= *Path::new(&*last));
        ranges.push((from..to, step));
    }
    ranges.sort_by_key(|(range, _)| range.start);

    // The environment of a step is that of the submitted project, wherever it runs.
    let packages = package_files::named_by(&start.task);
    let mut files = Vec::new();
    let mut next = 0;
    for (range, step) in ranges {
        for entry in entries.iter().take(range.end).skip(range.start.max(next)) {
            let path: &Path = &entry.path;
            if entry.content().is_some() && packages.as_deref() != Some(path) {
                let changed_by = step.clone();
                files.push(OutdatedFile { path, changed_by });
            }
        }
        next = next.max(range.end);
    }
    files
}

/// Removes files from the copy at `root`, except those that a resident process has written there.
pub fn remove(files: &[OutdatedFile<'_>], root: &Path) -> io::Result<()> {
    for file in files {
        let path = root.join(file.path);
        let metadata = path.symlink_metadata();
        if metadata.is_ok_and(|metadata| is_unmodified_input(&metadata)) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Tells the user of a failed step why it has not found a file of the project in the copy at `root`.
pub fn explain_failure(outcome: &mut Outcome, files: &[OutdatedFile<'_>], root: &Path) {
    let error = outcome.last_lines.trim_end();
    let is_in_error = |file: &&OutdatedFile<'_>| {
        let name = file.path.file_name().unwrap_or_default();
        error.contains(&*name.to_string_lossy())
    };
    let missing = Vec::from_iter(files.iter().filter(|file| !root.join(file.path).exists()));
    let named = missing.iter().copied().find(is_in_error);
    let Some(file) = named.or(missing.first().copied()) else {
        return;
    };

    let note = format!(
        "this step did not get {}, because `{}` has changed its own copy of that file; to pass it \
         on, return it as a file, or list it under `catalog.put` there and `catalog.get` here",
        display_path(file.path),
        sanitize(&file.changed_by)
    );
    // The last line is shown as the cause of the failure.
    let text = match named {
        Some(_) => format!("{error}\n{note}"),
        None => format!("{note}\n{error}"),
    };
    outcome.last_lines = text.trim().into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_files_are_joined_across_the_smallest_gaps() {
        let positions = [1, 2, 3, 10, 12, 30];
        assert_eq!(ranges(&positions, 64), positions.map(|only| (only, only)));
        assert_eq!(ranges(&positions, 3), [(1, 3), (10, 12), (30, 30)]);
        assert_eq!(ranges(&positions, 1), [(1, 30)]);
        assert_eq!(ranges(&[], 1), []);
    }
}
