//! The fingerprints of Python modules, as traces store them. `dagmar-cache` computes them.

use bincode::{Decode, Encode};

use crate::collections::SortedSet;
use crate::ids::Digest;

/// How a step has entered the code of its project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct EntryPoints {
    /// The top-level name in the step's `command`. None if code outside the modules decides what
    /// is called, as in a notebook.
    pub function: Option<String>,
    /// The tasks and pipelines that were called while the step ran.
    pub called: SortedSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Fingerprint {
    /// The tasks and pipelines that count, in the order of the source.
    pub definitions: Vec<(String, Digest)>,
    /// The other statements that count, and the places of the definitions among them.
    pub rest: Digest,
}
