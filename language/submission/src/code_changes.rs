//! Finds out whether a working tree has changed since its snapshot, mostly from metadata.
//!
//! A user can edit files during an upload or a run, and then the recorded commit no longer
//! describes what ran. The check uses ctime, which a program cannot set back as it can mtime. Only
//! a file that changed just before the snapshot is hashed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_storage::tree::{Entry, Tree};
use dagmar_storage::{hash, regular_file};
use dagmar_types::artifact::PathPattern;
use dagmar_types::context::RunContext;
use dagmar_types::graph::Graph;
use dagmar_types::project_path;
use dagmar_types::time::WallTime;

use crate::code_snapshot::list_paths;
use crate::git::Head;

/// File times lag behind the clock by up to one tick of the kernel.
const CLOCK_TICK_MICROS: i64 = 20_000;

/// The files that the steps of a pipeline `put`. They are results, not code.
pub struct DeclaredOutputs {
    base_dir: String,
    patterns: Vec<PathPattern>,
}

impl DeclaredOutputs {
    pub fn of(graph: &Graph, context: &RunContext) -> Self {
        let tasks = graph.tasks.iter();
        let mut texts: Vec<&String> = tasks.flat_map(|task| &task.catalog.put).collect();
        texts.sort_unstable();
        texts.dedup();

        // Ignore patterns such as `*`, which match the code too and would hide changes to it.
        texts.retain(|text| !text.trim_matches(['*', '.', '/']).is_empty());
        let patterns = texts
            .into_iter()
            .filter_map(|text| PathPattern::new(text).ok());
        // For the same reason, ignore any pattern that matches the pipeline file.
        let pipeline_file = project_path::from_directory(&context.base_dir, &context.pipeline_file);
        DeclaredOutputs {
            base_dir: context.base_dir.clone(),
            patterns: patterns
                .filter(|pattern| !pattern.matches(&pipeline_file))
                .collect(),
        }
    }

    pub fn contains(&self, path: &Path) -> bool {
        path.strip_prefix(&self.base_dir)
            .is_ok_and(|path| self.patterns.iter().any(|pattern| pattern.matches(path)))
    }
}

/// A working tree as it was when a snapshot was taken.
pub struct Baseline {
    root: PathBuf,
    taken_at: WallTime,
    /// The entries of the snapshot that have not been reported as changed yet.
    entries: Vec<Entry>,
    /// The repository, and the commit that was checked out.
    head: Option<(Head, String)>,
}

impl Baseline {
    /// `commit` is empty if there was none.
    pub fn new(root: &Path, snapshot: Tree, taken_at: WallTime, commit: &str) -> Self {
        let entries = snapshot.into_entries();
        let head = if commit.is_empty() {
            None
        } else {
            Head::open(root).map(|head| (head, commit.to_owned()))
        };
        Baseline {
            root: root.to_owned(),
            taken_at,
            entries,
            head,
        }
    }

    /// The files that have changed and that no earlier call has returned. A change that was reverted
    /// counts, too.
    pub fn take_changed_files(&mut self) -> Vec<PathBuf> {
        let mut entries = std::mem::take(&mut self.entries);
        let changed = entries
            .extract_if(.., |entry| self.has_changed(entry))
            .map(|entry| entry.path.into())
            .collect();
        self.entries = entries;
        changed
    }

    /// Lists the changes to the code for a message, such as `HEAD, train.py`: the changed `files`
    /// that are not outputs, and `HEAD` if another commit is checked out. None if there are none.
    pub fn changes(&self, files: &[PathBuf], outputs: &DeclaredOutputs) -> Option<String> {
        let mut changed = Vec::new();
        if let Some((head, commit)) = &self.head
            && head.commit().as_ref() != Some(commit)
        {
            changed.push(PathBuf::from("HEAD"));
        }
        changed.extend(files.iter().filter(|path| !outputs.contains(path)).cloned());
        list_paths(changed)
    }

    fn has_changed(&self, entry: &Entry) -> bool {
        let path = self.root.join(&entry.path);
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            return true;
        };
        let changed_at = metadata
            .ctime()
            .saturating_mul(1_000_000)
            .saturating_add(metadata.ctime_nsec() / 1_000);
        let Some(content) = entry.content() else {
            return changed_at > self.taken_at.0;
        };

        if changed_at > self.taken_at.0 || metadata.len() != content.size {
            return true;
        }

        // Within one tick of the snapshot, the file time is inconclusive, so compare the content.
        let is_recent = changed_at > self.taken_at.0 - CLOCK_TICK_MICROS;
        if !is_recent || !content.is_available() {
            return false;
        }
        let current_hash = regular_file::open(&path).and_then(hash);
        !current_hash.is_ok_and(|current| current == content.hash)
    }
}

#[cfg(test)]
mod tests {
    use dagmar_daemon::clock;
    use dagmar_types::data::{FileContent, FileLocation};
    use dagmar_types::ids::Digest;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn edits_and_deletions_count_unless_they_concern_outputs() {
        let dir = TempDir::new().unwrap();
        let entries = ["a", "b", "c", "out"].map(|name| {
            fs::write(dir.path().join(name), "1").unwrap();
            let hash = Digest::of(b"1");
            let location = FileLocation::Blob;
            Entry::file(
                name,
                FileContent {
                    hash,
                    size: 1,
                    is_executable: false,
                    location,
                },
            )
        });
        let outputs = DeclaredOutputs {
            base_dir: String::new(),
            patterns: vec![PathPattern::new("out").unwrap()],
        };
        let tree = Tree::new(entries.into()).unwrap();
        let mut baseline = Baseline::new(dir.path(), tree, clock::wall(), "");
        fs::write(dir.path().join("out"), "2").unwrap();
        let files = baseline.take_changed_files();
        assert_eq!(baseline.changes(&files, &outputs), None);

        fs::write(dir.path().join("a"), "2").unwrap();
        fs::remove_file(dir.path().join("c")).unwrap();
        let files = baseline.take_changed_files();
        assert_eq!(baseline.changes(&files, &outputs).as_deref(), Some("a, c"));
    }
}
