//! Describes a step's logs, tracking databases and other side files, which are neither inputs nor
//! outputs.
//!
//! The cache reuses a result if the files in the step's trace are unchanged. A side file that
//! changes in every run would prevent that.
//!
//! [`IgnoredFiles`] are those that the user has named in `cache: {ignore: [...]}`. [`Clues`] point
//! to others that the user may want to name.

use bincode::{Decode, Encode};
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::limits::IGNORED_PATHS_MAX;

use super::TracedPath;

/// The ignore patterns of a step, and examples of the files that they kept out of its trace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct IgnoredFiles {
    /// The patterns as the pipeline has them.
    pub declared: Vec<String>,
    /// The same patterns, with `~` and symbolic links resolved.
    pub patterns: Vec<String>,
    /// The first of the ignored files that the step read.
    pub read: Vec<TracedPath>,
    /// The first of the ignored files that the step wrote.
    pub written: Vec<TracedPath>,
}

/// The observations from which a run suggests what to ignore. They never decide about reuse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Clues {
    /// The step has no earlier execution with which this one could be compared.
    pub is_first_execution: bool,
    pub files: Vec<ChangedFile>,
    pub entries: Vec<VaryingEntry>,
    /// Directories that this or an earlier execution has created, and files in them that the step
    /// wrote once and has only read since.
    pub own_paths: Vec<TracedPath>,
    /// The directory for which `~` stands.
    pub home: Option<TracedPath>,
}

/// A file whose new content builds on its old one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChangedFile {
    pub path: TracedPath,
    pub origin: FileOrigin,
    /// False if the step has only appended to the file, or has created it.
    pub was_read: bool,
    /// How much the file holds after the step, in rows or bytes. None if that cannot be told.
    pub amount: Option<u64>,
    /// Whether the file has grown since the last execution, although the inputs are the same.
    pub accumulates: bool,
    pub is_declared_output: bool,
}

/// Where the version of a file that a step found came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileOrigin {
    Missing,
    /// It was missing from a home directory, which on a cluster starts empty for each run.
    MissingFromNewHome,
    /// The same step left it in an earlier run.
    SameStep,
    /// Another step left it in an earlier run, or another program has appended to it.
    OtherWriter,
    /// It is from this run, or the user may have edited it.
    Unknown,
}

/// A new file or directory that had another name in the last execution, despite equal inputs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VaryingEntry {
    pub path: TracedPath,
    /// A pattern that matches both names.
    pub pattern: String,
    /// The step has listed the parent directory, and has found more such entries than last time.
    pub causes_misses: bool,
    pub is_declared_output: bool,
}

impl IgnoredFiles {
    pub fn matcher(&self) -> IgnoredPaths {
        // The trace of an imported run is untrusted, and may have any number of patterns.
        let count = self.patterns.len().min(IGNORED_PATHS_MAX);
        IgnoredPaths::new(&self.patterns[..count])
    }
}

impl Clues {
    /// Each list has at most this many items.
    pub const ITEMS_MAX: usize = 32;

    pub fn may_lead_to_advice(&self) -> bool {
        !self.files.is_empty() || self.entries.iter().any(|entry| entry.causes_misses)
    }
}
