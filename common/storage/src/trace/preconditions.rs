//! What a step knew about a path before it wrote there.

use bincode::{Decode, Encode};

use super::{FileState, Salt, Trace, TracedPath};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Precondition {
    pub path: TracedPath,
    pub found: Prior,
}

/// What a step knew about a path before it changed it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Prior {
    /// The step looked the path up, or made a call whose success depends on what is there.
    State(FileState),
    /// The step only learned that the name exists.
    Present,
    /// The step looked up a file whose content was not recorded.
    Unknown,
    /// The step updated the file. The trace has the content before as an input, and the content
    /// after as a write.
    Content,
    /// The step only learned that a regular file is there.
    File,
}

impl Prior {
    pub fn is_update(&self) -> bool {
        *self == Prior::Content
    }

    pub fn holds(&self, current: &FileState, salt: Option<&Salt>) -> bool {
        match self {
            Prior::State(state) => state.matches(current, salt) == Some(true),
            Prior::Present => *current != FileState::Absent,
            Prior::File => current.hash().is_some(),
            Prior::Unknown | Prior::Content => false,
        }
    }
}

impl Trace {
    /// What the step knew about a path before it changed it.
    pub fn prior(&self, path: &TracedPath) -> Option<&Prior> {
        let index = self
            .preconditions
            .binary_search_by(|precondition| precondition.path.cmp(path));
        Some(&self.preconditions[index.ok()?].found)
    }

    pub fn has_updates(&self) -> bool {
        self.updated_paths().next().is_some()
    }

    /// Whether the step has updated this file, as its only writer.
    pub fn has_updated(&self, path: &TracedPath) -> bool {
        self.prior(path).is_some_and(Prior::is_update)
    }
}
