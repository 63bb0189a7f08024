//! The logs, tracking databases and other side files in a tracer's report.
//!
//! Those that `cache: {ignore: [...]}` names are removed before anything else looks at the report.
//! Of the remaining paths, the ones that behave like side files are noted, so that the run can
//! suggest them.

use std::path::{Path, PathBuf};

use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::trace::{BYTECODE_DIR, Clues, IgnoredFiles, TracedPath};
use dagmar_types::artifact::PathPattern;
use dagmar_types::collections::SortedMap;
use dagmar_types::ignored_paths::{IgnoredPaths, database_of_journal};

use crate::observe::Layout;
use crate::report::{Access, Found, Seen};

/// A trace names this many of the ignored files that were read, and as many that were written.
const NAMED_FILES_MAX: usize = 20;

/// Decides which paths are left out of a trace.
#[derive(Clone, Debug, Default)]
pub struct IgnoreRules {
    pub paths: IgnoredPaths,
    /// The patterns of `put`. A declared output is never left out.
    pub outputs: Vec<PathPattern>,
    /// The canonical directory at which `outputs` start.
    pub working_directory: PathBuf,
}

#[derive(Clone, Debug, Default)]
pub struct SideFiles {
    pub ignored: IgnoredFiles,
    pub updates: Vec<FileUpdate>,
    /// What the step has added to directories that existed before.
    pub new_entries: Vec<TracedPath>,
}

/// A file that the step has changed after reading it, or has opened without emptying it.
#[derive(Clone, Debug)]
pub struct FileUpdate {
    pub path: TracedPath,
    /// None if the file was missing.
    pub before: Option<FileStamp>,
    pub after: FileStamp,
    pub was_read: bool,
    /// The file is in the home that a worker of a cluster has made for the run.
    pub is_in_run_home: bool,
}

impl IgnoreRules {
    /// `path` is absolute.
    pub fn is_output(&self, path: &Path) -> bool {
        path.strip_prefix(&self.working_directory)
            .is_ok_and(|path| self.outputs.iter().any(|output| output.matches(path)))
    }
}

impl Layout {
    /// Whether a pattern of `ignore` matches an absolute path.
    pub(crate) fn is_ignored(&self, path: &TracedPath, is_directory: bool) -> bool {
        if self.ignore.paths.is_empty() {
            return false;
        }
        let path = TracedPath::within(&self.project, path.as_path());
        self.ignore
            .paths
            .matches_entry(path.as_path(), is_directory)
    }
}

impl SideFiles {
    /// Removes the ignored paths from `accesses`.
    pub(crate) fn extract(accesses: &mut SortedMap<TracedPath, Access>, layout: &Layout) -> Self {
        let mut files = SideFiles::default();
        accesses.retain(|path, access| {
            let is_left_out = is_left_out(path, access, layout);
            if is_left_out {
                files.note_ignored(TracedPath::within(&layout.project, path.as_path()), access);
            }
            !is_left_out
        });

        for (path, access) in accesses.iter().filter(|(_, access)| access.is_mutated()) {
            let path = path.as_path();
            if may_be_suggested(path, access, layout) {
                files.note_update(path, access, layout);
                if is_new_entry(path, accesses) && files.new_entries.len() < Clues::ITEMS_MAX {
                    files
                        .new_entries
                        .push(TracedPath::within(&layout.project, path));
                }
            }
        }

        // New outputs often look like updates, and must not push out the files that existed.
        files.updates.sort_by_key(|update| update.before.is_none());
        files.updates.truncate(Clues::ITEMS_MAX);
        files
    }

    fn note_ignored(&mut self, path: TracedPath, access: &Access) {
        let IgnoredFiles { read, written, .. } = &mut self.ignored;
        let was_read = access.was_read() && matches!(access.before, Found::File { .. });
        if was_read && read.len() < NAMED_FILES_MAX {
            read.push(path.clone());
        }
        if matches!(
            access.after,
            Some(Found::File { .. } | Found::SharedFile | Found::UnfinishedFile)
        ) && written.len() < NAMED_FILES_MAX
        {
            written.push(path);
        }
    }

    fn note_update(&mut self, path: &Path, access: &Access, layout: &Layout) {
        // The report has no metadata for a file that others have written too.
        let left = match &access.after {
            Some(Found::SharedFile | Found::UnfinishedFile) => Some(Found::at(path)),
            after => after.clone(),
        };
        let Some(Found::File { stamp: after, .. }) = left else {
            return;
        };
        let before = match access.before {
            Found::File { stamp, .. } => Some(stamp),
            _ => None,
        };

        let builds_on_content = access.was_read() || (access.is_updated && !access.is_owned());
        // A home starts empty in every run, so its first user can only look for the file.
        let is_in_run_home = layout.is_in_homes(path);
        let was_sought = is_in_run_home && before.is_none() && access.seen > Seen::Nothing;
        if (builds_on_content || was_sought) && before != Some(after) {
            self.updates.push(FileUpdate {
                path: TracedPath::within(&layout.project, path),
                before,
                after,
                was_read: before.is_some() && access.was_read(),
                is_in_run_home,
            });
        }
    }
}

fn is_left_out(path: &TracedPath, access: &Access, layout: &Layout) -> bool {
    let is_directory = access.before == Found::Directory || access.after == Some(Found::Directory);
    if !layout.is_ignored(path, is_directory) {
        return false;
    }
    // Reads of Dagmar's own files show which parameters the step has used, so a wide pattern such
    // as `/tmp/**` must not hide them.
    let path = path.as_path();
    let is_from_dagmar = layout.is_private(path) && !layout.is_in_homes(path);
    !is_from_dagmar && !layout.ignore.is_output(path)
}

fn may_be_suggested(path: &Path, access: &Access, layout: &Layout) -> bool {
    // The pattern of a database covers its journals, and bytecode needs none.
    if database_of_journal(path).is_some() || path.iter().any(|name| name == BYTECODE_DIR) {
        return false;
    }
    if layout.is_private(path) {
        return layout.is_in_homes(path);
    }
    layout.can_be_input_or_write(path, access)
}

fn is_new_entry(path: &Path, accesses: &SortedMap<TracedPath, Access>) -> bool {
    let is_new = |path: &Path| {
        accesses.get(&TracedPath::new(path)).is_some_and(|access| {
            let exists = matches!(access.after, Some(Found::File { .. } | Found::Directory));
            access.before == Found::Absent && exists
        })
    };
    is_new(path) && !path.parent().is_some_and(is_new)
}
