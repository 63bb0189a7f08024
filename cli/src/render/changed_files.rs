//! The warning about files of the project that steps have changed only in their own copies.
//!
//! Later steps do not get such a file. One that opens it fails, but one that lists its directory or
//! appends to it succeeds with a wrong result. So does one whose copy was made before the change.

use std::path::{Path, PathBuf};

use dagmar_run_log::{NodeRecord, RunLogEntry};
use dagmar_types::changed_files::ChangedFiles;
use dagmar_types::data::{display_path, references_in};
use dagmar_types::step_path::format_step_path;

use super::text::escaped;

const FILES_MAX: usize = 10;

#[derive(Debug, Default)]
pub struct ChangedProjectFiles {
    listed: Vec<Change>,
    has_more: bool,
}

#[derive(Debug)]
struct Change {
    files: String,
    /// The first step that has changed them.
    step: String,
}

impl ChangedProjectFiles {
    pub fn push(&mut self, entry: &RunLogEntry) {
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        if self.has_more {
            return;
        }
        for ChangedFiles { first, last, .. } in &node.metadata.changed_files {
            let [first, last] = [first, last].map(|path| Path::new(&**path));
            let mut files = display_path(first);
            if first != last {
                files = format!("files from {files} to {}", display_path(last));
            }
            let is_listed = self.listed.iter().any(|change| change.files == files);
            if is_listed || (is_stored(node, first) && is_stored(node, last)) {
                continue;
            }
            if self.listed.len() == FILES_MAX {
                self.has_more = true;
                return;
            }
            let step = escaped(&format_step_path(&node.path));
            self.listed.push(Change { files, step });
        }
    }

    pub fn warning(&self) -> Vec<String> {
        if self.listed.is_empty() {
            return Vec::new();
        }
        let problem = "steps changed files that are also in the snapshot of the project, but only \
                       in their own copies";
        let mut lines = vec![problem.to_owned()];
        for Change { files, step } in &self.listed {
            lines.push(format!("  `{step}` changed {files}"));
        }
        if self.has_more {
            lines.push("  and more".to_owned());
        }
        let effect = "  later steps do not get these files; between a dynamic function and its \
                      calls, the reader gets the old ones";
        let fix = "  fix    pass each on as a `dg.File`, or list it under `catalog.put` there and \
                   `catalog.get` where it is read";
        lines.extend([effect.to_owned(), fix.to_owned()]);
        lines
    }
}

/// Whether a step has put or returned a file of the project, or a directory around it. Those have
/// names relative to the step's directory, so only the ends of the paths can be compared.
fn is_stored(node: &NodeRecord, file: &Path) -> bool {
    let unstored = node.metadata.unstored_files.iter();
    let mut unstored = unstored.flat_map(|files| &files.largest);
    if unstored.any(|unstored| file.ends_with(&unstored.path)) {
        return false;
    }

    let mut names = Vec::new();
    for artifact in &node.artifacts {
        names.push(PathBuf::from(artifact.path()));
    }
    for (_, value) in &node.outputs {
        for data in references_in(value) {
            names.extend(data.name().map(Path::to_path_buf));
        }
    }
    names
        .iter()
        .any(|name| file.ancestors().any(|path| path.ends_with(name)))
}
