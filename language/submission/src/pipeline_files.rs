//! Compares the pipeline files of a working tree with those that a run was compiled from.
//!
//! A run records the hash of its pipeline file, and of each nested pipeline file. A retry uses them
//! to tell the user what has changed, and to recognize the project of a run.

use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

use dagmar_types::ids::Digest;

use crate::OwnRecord;

/// A pipeline file that differs from the submitted one.
pub struct ChangedFile {
    name: String,
    is_missing: bool,
}

impl fmt::Display for ChangedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = if self.is_missing {
            "no longer exists"
        } else {
            "has changed"
        };
        write!(f, "{} {change}", self.name)
    }
}

/// Returns a file that has changed since the submission, or else one that is gone.
pub fn changed_file(root: &Path, run: OwnRecord<'_>) -> Option<ChangedFile> {
    let context = run.context();
    let main = (&context.pipeline_file, context.pipeline_digest.as_ref()?);
    let files = std::iter::once(main).chain(&context.nested_files);
    let changed = files.filter_map(|(file, submitted)| {
        let is_missing = match std::fs::read(root.join(file)) {
            Ok(text) if Digest::of(&text) == *submitted => return None,
            Ok(_) => false,
            Err(error) if error.kind() == ErrorKind::NotFound => true,
            Err(_) => return None,
        };
        Some(ChangedFile {
            name: file.to_owned(),
            is_missing,
        })
    });
    // `false` sorts first, so an edited file is preferred to a missing one.
    changed.min_by_key(|changed| changed.is_missing)
}

/// Whether `root` has the pipeline of a run as it was submitted, and so is the run's project.
pub(crate) fn is_project_of(root: &Path, run: OwnRecord<'_>) -> bool {
    changed_file(root, run).is_none() && root.join(&run.context().pipeline_file).is_file()
}
