//! The files in which the working tree of a run may have differed from its snapshot.
//!
//! The steps of a run may use the user's own directory, which can be edited while they run. Each
//! edit is recorded with a time range, to tell which attempts may have seen it. An edit with an
//! empty path stands for any file.

use std::path::Path;

use prost::Message as _;

use super::{ProjectEdit, RunContext};
use crate::collections::SortedSet;
use crate::time::WallTime;

/// The limit for the encoded edits of a run. It applies separately to code and to other files, so
/// that the many files that steps write cannot crowd out the edits of code.
const EDITS_BYTES_MAX: usize = 16 << 10;

impl ProjectEdit {
    /// Whether the edit may concern this file.
    pub fn covers(&self, path: &Path) -> bool {
        self.path.is_empty() || self.path == path.to_string_lossy()
    }

    pub fn name(&self) -> &str {
        if self.path.is_empty() {
            "(other files)"
        } else {
            &self.path
        }
    }

    /// The distinct names of some edits, those of code first.
    pub fn names<'a>(edits: impl IntoIterator<Item = &'a ProjectEdit>) -> Vec<&'a str> {
        let mut code = SortedSet::new();
        let mut others = SortedSet::new();
        for edit in edits {
            if edit.is_code {
                code.insert(edit.name());
            } else {
                others.insert(edit.name());
            }
        }
        code.iter()
            .chain(others.difference(&code))
            .copied()
            .collect()
    }
}

impl RunContext {
    /// Records an edit since the latest snapshot. Returns false if it was known.
    pub fn add_edit(&mut self, mut edit: ProjectEdit) -> bool {
        let mut bytes = edit.encoded_len();
        for known in &self.project_edits {
            if known.is_code != edit.is_code {
                continue;
            }
            // An edit with `until` belongs to the time before the last retry or resume.
            if known.until.is_none() && known.covers(Path::new(&edit.path)) {
                return false;
            }
            bytes += known.encoded_len();
        }

        // Dropping the edit would claim that the file is unchanged. Widen it to "any file" instead,
        // which also covers all further edits.
        if bytes > EDITS_BYTES_MAX {
            edit.path.clear();
        }
        self.project_edits.push(edit);
        true
    }

    /// Records that the edits so far do not concern attempts that start after this time.
    pub fn end_edits(&mut self, until: WallTime) {
        for edit in &mut self.project_edits {
            edit.until.get_or_insert(until);
        }
    }
}
