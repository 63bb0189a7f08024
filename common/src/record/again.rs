//! Runs that take results of an earlier one: the question, and the plan that answers it.

use std::collections::BTreeSet;

use super::NodeRecord;
use crate::ids::RunId;

/// The run whose results a submission takes where nothing has changed since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Earlier {
    pub run: RunId,
    /// The run itself goes on with the submitted graph, as its next generation.
    pub goes_on: bool,
    /// Nothing begins.
    pub only_plan: bool,
}

/// Results that a submission brings along.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The run goes on as this generation; 0 for a new run.
    pub generation: u32,
    /// Steps that keep their results, and the earlier attempts at the others.
    pub steps: Vec<NodeRecord>,
}

/// The plan of a submission after an earlier run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The run that has begun.
    pub run: RunId,
    /// The number of results that the earlier run gives.
    pub kept: u64,
    pub steps: Vec<StepPlan>,
}

/// A task of the pipeline, in all of its frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepPlan {
    /// With `*` for the items of maps and the iterations of loops.
    pub path: String,
    /// Frames in which the task keeps its result.
    pub kept: u64,
    /// Frames in which it runs again, as far as the earlier run had them.
    pub again: u64,
    /// Why it runs; empty if it keeps all of its results.
    pub reasons: Vec<String>,
}

/// The steps that a user wants to run again. Whatever follows from them runs again too, and so
/// does every cancelled step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetrySelection {
    /// Failed steps, unless the failure was handled.
    Failed,
    /// All failed steps.
    AllFailed,
    /// Steps and items of maps by dot path: `load`, `map.3`, `map.3.fetch`.
    Named(BTreeSet<String>),
}

impl RetrySelection {
    pub fn named(&self) -> Option<&BTreeSet<String>> {
        match self {
            RetrySelection::Named(paths) => Some(paths),
            RetrySelection::Failed | RetrySelection::AllFailed => None,
        }
    }

    /// Whether a step, or something around it, was asked for by name.
    pub fn names(&self, path: &str) -> bool {
        let is_around = |around: &String| {
            path.strip_prefix(&**around)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        self.named().is_some_and(|named| named.iter().any(is_around))
    }
}
