//! Which steps a retry runs again, and which results it keeps.
//!
//! These types only carry the request; `coordinator/runs/src/retry` plans the retry from them.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::is_inside;

use super::{FrameRecord, NodeRecord};

/// The steps of a run that moves from a directory to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferredSteps {
    /// The generation as which the run continues; 0 for a new run.
    pub generation: u32,
    /// Steps that keep their results, and the earlier attempts of the others.
    pub steps: Vec<NodeRecord>,
    /// The calls and streamed items that those steps are in.
    pub added_frames: Vec<FrameRecord>,
}

/// The steps that a user wants to run again. Their dependents and all cancelled steps run, too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RetrySelection {
    /// Failed steps, unless the failure was handled.
    #[default]
    Failed,
    /// Failed steps, even if the failure was handled.
    AllFailed,
    /// Steps and items of maps by dot path: `load`, `map.3`, `map.3.fetch`.
    Named(SortedSet<String>),
}

/// Failed steps that a user declares to have succeeded. Their dependents run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdoptSteps {
    /// Dot paths.
    pub steps: SortedSet<String>,
    /// The outputs of the steps, as text.
    pub outputs: SortedMap<String, String>,
    pub reason: String,
}

impl RetrySelection {
    /// The named steps, or else the failed ones.
    pub fn new(named: SortedSet<String>, all_failed: bool) -> Self {
        if !named.is_empty() {
            RetrySelection::Named(named)
        } else if all_failed {
            RetrySelection::AllFailed
        } else {
            RetrySelection::Failed
        }
    }

    pub fn named(&self) -> Option<&SortedSet<String>> {
        match self {
            RetrySelection::Named(paths) => Some(paths),
            RetrySelection::Failed | RetrySelection::AllFailed => None,
        }
    }

    /// Whether a step, or a composite or item around it, is named.
    pub fn covers(&self, path: &str) -> bool {
        self.named()
            .is_some_and(|named| named.iter().any(|ancestor| is_inside(path, ancestor)))
    }
}
