//! Finds files that a task wrote in its workspace but did not store as artifacts.
//!
//! These files are lost with the workspace. Publishing adds a note about them to the outcome, so
//! that a user who forgot `catalog.put` can see why a file is missing.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use dagmar_storage::is_unmodified_input;
use dagmar_types::artifact::PathPattern;
use dagmar_types::unstored_files::{UnstoredFile, UnstoredFiles};

/// This directory is ignored, as are hidden files.
const PYCACHE_DIR: &str = "__pycache__";
/// How many files are named; the rest are counted.
const LISTED_MAX: usize = 3;
/// Each thread of the search stops after this many entries.
const VISITED_MAX: usize = 100_000;

/// What a step has stored.
#[derive(Clone, Copy)]
pub struct Stored<'a> {
    /// The patterns of its artifacts.
    pub(crate) patterns: &'a [PathPattern],
    /// The canonical paths of the files and directories in its results.
    pub(crate) returned: &'a HashSet<PathBuf>,
}

/// None if there are no such files.
pub fn summary(directory: &Path, stored: Stored<'_>) -> Option<UnstoredFiles> {
    let directory = directory.canonicalize().ok()?;
    if directory
        .ancestors()
        .any(|path| stored.returned.contains(path))
    {
        return None;
    }
    let mut unstored = search(&directory, stored, thread::Builder::new());
    if unstored.is_empty() {
        return None;
    }
    unstored.sort_unstable_by(|a, b| (Reverse(a.size), &a.path).cmp(&(Reverse(b.size), &b.path)));
    let count = unstored.len() as u64;
    unstored.truncate(LISTED_MAX);
    unstored.shrink_to_fit();
    Some(UnstoredFiles {
        largest: unstored,
        count,
    })
}

/// Sizes and paths of unstored files. Uses two threads, because the next step is waiting.
fn search(directory: &Path, stored: Stored<'_>, helper: thread::Builder) -> Vec<UnstoredFile> {
    let mut first = Search {
        stored,
        unstored: Vec::new(),
        pending_dirs: Vec::new(),
        visited: 0,
    };
    first.visit(directory, "");

    // The second thread takes half of the top-level directories.
    let pending_dirs = first
        .pending_dirs
        .split_off(first.pending_dirs.len().div_ceil(2));
    let mut second = Search {
        stored,
        unstored: Vec::new(),
        pending_dirs,
        visited: 0,
    };
    thread::scope(|scope| {
        if !second.pending_dirs.is_empty() {
            let _ = helper.spawn_scoped(scope, || second.visit_pending());
        }
        first.visit_pending();
    });
    // Directories are left only if the thread could not start.
    second.visit_pending();

    first.unstored.append(&mut second.unstored);
    first.unstored
}

struct Search<'a> {
    stored: Stored<'a>,
    unstored: Vec<UnstoredFile>,
    /// Directories still to visit: the path on disk, and the path relative to the top directory.
    pending_dirs: Vec<(PathBuf, String)>,
    visited: usize,
}

impl Search<'_> {
    fn visit_pending(&mut self) {
        while let Some((directory, path)) = self.pending_dirs.pop() {
            self.visit(&directory, &path);
        }
    }

    /// Visits a directory. Unreadable entries are skipped, since the step itself succeeded.
    fn visit(&mut self, directory: &Path, path: &str) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            self.visited += 1;
            if self.visited > VISITED_MAX {
                return;
            }
            let Ok(metadata) = entry.metadata() else {
                continue;
            };

            let file_name = entry.file_name();
            let name = file_name.to_string_lossy();
            if is_unmodified_input(&metadata) || name.starts_with('.') || name == PYCACHE_DIR {
                continue;
            }
            if self.stored.returned.contains(&entry.path()) {
                continue;
            }

            let child_path = if path.is_empty() {
                name.into_owned()
            } else {
                format!("{path}/{name}")
            };

            let mut matching_patterns = self
                .stored
                .patterns
                .iter()
                .filter(|pattern| pattern.matches(&child_path));
            if metadata.is_dir() {
                if !matching_patterns.any(PathPattern::is_whole_directory) {
                    self.pending_dirs.push((entry.path(), child_path));
                }
            } else if metadata.is_file() && matching_patterns.next().is_none() {
                self.unstored.push(UnstoredFile {
                    size: metadata.len(),
                    path: child_path,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_are_found_when_no_thread_can_start() {
        let directory = tempfile::TempDir::new().unwrap();
        for name in ["a", "b"] {
            let child = directory.path().join(name);
            fs::create_dir(&child).unwrap();
            fs::write(child.join("file"), "data").unwrap();
        }

        let stored = Stored {
            patterns: &[],
            returned: &HashSet::new(),
        };
        let too_large = thread::Builder::new().stack_size(1 << 60);
        assert_eq!(search(directory.path(), stored, too_large).len(), 2);
    }
}
