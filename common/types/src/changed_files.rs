//! Tells later steps which files of the project a step has changed in its own copy.
//!
//! Their copies would have the older content, so their workers leave these files out. The notes
//! reach the same steps as artifacts do.

use std::sync::Arc;

use bincode::{Decode, Encode};

/// The files of a project from `first` to `last`, in the order of paths. That is one file, unless a
/// step has changed too many to name each.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChangedFiles {
    /// Relative to the root of the project.
    pub first: Arc<str>,
    pub last: Arc<str>,
    /// The step that has changed them, such as `each[3].fit`.
    pub step: Arc<str>,
}

impl ChangedFiles {
    pub fn bytes(&self) -> usize {
        self.first.len() + self.last.len() + self.step.len()
    }
}
