//! Pairs the files that get a new name in every run, such as `models/2026-12-31T17.44/model.pkl`.
//!
//! A name can itself be a result, as in `accuracy-0.93/`. So paired files count as one file only
//! in a directory for which the user has passed `--ignore names:DIRECTORY`. Elsewhere, the pairs
//! only serve to suggest that flag.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use dagmar_storage::trace::{FileState, TracedPath};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::display_path;

/// The files that a step has written in one run, with their final states.
pub(super) type WrittenFiles<'t> = SortedMap<&'t TracedPath, &'t FileState>;

/// Marks a value of `--ignore` that leaves out the names in a directory, but not the contents.
const PREFIX: &str = "names:";

/// A project file that only the original wrote, and its counterpart in the reproduction.
pub(super) struct RenamedFile<'t> {
    /// The nearest directory in which both runs wrote. It is empty for the project itself.
    pub(crate) directory: &'t Path,
    pub(crate) old: &'t TracedPath,
    pub(crate) new: &'t TracedPath,
}

/// The value of `--ignore` for the names in a directory.
pub(super) fn names_pattern(directory: &Path) -> String {
    if directory.as_os_str().is_empty() {
        return format!("{PREFIX}.");
    }
    format!("{PREFIX}{}", display_path(directory))
}

/// Whether these values of `--ignore` leave out the names at and below a path of the project.
pub(super) fn are_names_ignored(ignored: &[String], path: &Path) -> bool {
    ignored
        .iter()
        .filter_map(|pattern| pattern.strip_prefix(PREFIX))
        .any(|directory| {
            Path::new(".")
                .join(path)
                .starts_with(Path::new(".").join(directory))
        })
}

/// Pairs the project files that only one run wrote. `sides` holds the files of the original, and
/// then those of the reproduction.
pub(super) fn renamed_files<'t>(sides: [&WrittenFiles<'t>; 2]) -> Vec<RenamedFile<'t>> {
    let mut by_directory = SortedMap::<&Path, [Vec<&TracedPath>; 2]>::new();
    for (side, other) in [(0, 1), (1, 0)] {
        for &file in sides[side].keys() {
            if file.is_in_project() && !sides[other].contains_key(file) {
                let directory = common_path(file, sides).unwrap_or(Path::new(""));
                by_directory.entry(directory).or_default()[side].push(file);
            }
        }
    }
    by_directory
        .into_iter()
        .flat_map(|(directory, files)| pair_in_directory(directory, files, sides))
        .collect()
}

fn pair_in_directory<'t>(
    directory: &'t Path,
    [old_files, new_files]: [Vec<&'t TracedPath>; 2],
    [before, after]: [&WrittenFiles<'t>; 2],
) -> Vec<RenamedFile<'t>> {
    let depth = directory.iter().count();
    let below_name = |file: &TracedPath| PathBuf::from_iter(file.as_path().iter().skip(depth + 1));
    let renamed = |old, new| RenamedFile {
        directory,
        old,
        new,
    };

    // Random names have no order, so equal files are paired first.
    let mut candidates = SortedMap::<_, VecDeque<_>>::new();
    for new in new_files {
        candidates
            .entry((below_name(new), after[new]))
            .or_default()
            .push_back(new);
    }
    let mut pairs = Vec::new();
    let mut other_old = Vec::new();
    for old in old_files {
        let equal = candidates.get_mut(&(below_name(old), before[old]));
        match equal.and_then(VecDeque::pop_front) {
            Some(new) => pairs.push(renamed(old, new)),
            None => other_old.push(old),
        }
    }

    // The others are paired in the order of their paths, unless one run has more of them.
    let mut other_new = Vec::from_iter(candidates.into_values().flatten());
    other_new.sort();
    if other_old.len() == other_new.len() {
        for (old, new) in other_old.into_iter().zip(other_new) {
            pairs.push(renamed(old, new));
        }
    }
    pairs
}

/// The nearest path at or above a file at which both runs wrote. For a name that changes in every
/// run, such as `runs/4f2a/meta`, this is the directory `runs`.
pub(super) fn common_path<'t>(
    file: &'t TracedPath,
    sides: [&WrittenFiles<'_>; 2],
) -> Option<&'t Path> {
    let is_common = |path: &&Path| {
        let start = TracedPath::new(*path);
        sides.iter().all(|side| {
            let next = side.range::<TracedPath, _>(&start..).next();
            next.is_some_and(|(written, _)| written.as_path().starts_with(path))
        })
    };
    let mut named = file
        .as_path()
        .ancestors()
        .filter(|path| path.file_name().is_some());
    named.find(is_common)
}
