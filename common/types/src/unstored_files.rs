//! The files that a step wrote in its workspace and did not store, so that they were lost with it.

use std::fmt;

use bincode::{Decode, Encode};

use crate::formatting::{format_bytes, format_first_names};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnstoredFiles {
    /// A few of the files, the largest first.
    pub largest: Vec<UnstoredFile>,
    pub count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnstoredFile {
    /// Relative to the directory of the step.
    pub path: String,
    pub size: u64,
}

/// `model.bin (12.0 MB), plot.png (3.1 kB) and 2 more`
impl fmt::Display for UnstoredFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names = Vec::new();
        for UnstoredFile { path, size } in &self.largest {
            names.push(format!("{path} ({})", format_bytes(*size)));
        }
        f.write_str(&format_first_names(&names, self.count))
    }
}
