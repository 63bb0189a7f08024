//! What an attempt did with the content of a file, for finding races between steps.

use bincode::{Decode, Encode};
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

use super::TracedPath;

/// Unlike an input, this is never a test of existence, nor something that a resident process has
/// read for an earlier item.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FileUse {
    pub path: TracedPath,
    pub kind: UseKind,
    /// What a reader has found, or a writer has left.
    pub content: Content,
    pub role: FileRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileRole {
    /// An ordinary file of the project.
    Project,
    /// The step has it under `get` or `put`, so the catalog passes it on.
    Artifact,
    /// The step has changed it outside the project, or in a directory with a `CACHEDIR.TAG`. Such
    /// files are often shared on purpose.
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UseKind {
    Read,
    /// The step opened the file for reading and writing, as a database does, and did not change it.
    Query,
    /// The step read the file, and changed it.
    Update,
    /// The step changed the file without reading or emptying it.
    Append,
    /// The step wrote the file from scratch, or removed it.
    Write,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Content {
    /// Somebody changed the file before it could be hashed.
    Unknown,
    /// The file is empty or was removed.
    Empty,
    /// In a trace, the hash is salted, since the file may be secret.
    Hash(Digest),
}

/// How a [`FileUse`] went in one run. Traces do not have it, because a cache hit has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UseTiming {
    /// When the step first read or changed the file.
    pub since: WallTime,
    /// When the step removed the file or ended. Reads and writes of an open file are not traced.
    pub until: WallTime,
    /// When its last change was complete at the latest. None if it has changed nothing.
    pub changed_until: Option<WallTime>,
    /// The step relies on the file staying as it has read or written it: it has read it again, or
    /// has overwritten a version that it had not read.
    pub needs_exclusive_use: bool,
    /// With a single rename, the step has replaced a file that somebody wrote while it ran. Steps
    /// do that when both have missed the same entry of a cache.
    pub is_duplicate: bool,
}

impl Content {
    pub fn is_known_to_equal(self, other: Content) -> bool {
        self != Content::Unknown && self == other
    }
}
