//! The reasons for which a retry runs, keeps or skips a step, and their texts for users.

use std::fmt;
use std::sync::Arc;

use dagmar_types::parameter::is_hidden;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanReason {
    /// A part of the step's definition differs, such as its condition.
    DefinitionChanged(&'static str),
    /// A field of the step's task differs, such as `command`.
    FieldChanged(String),
    /// An entry of the step's `env` differs.
    VariableChanged(String),
    ParameterChanged(Arc<str>),
    ImageChanged(String),
    /// The source of this Python function or notebook differs.
    SourceChanged(String),
    /// The file with this source was edited during the run, so the version that ran is unknown.
    SourceUnknown(String),
    /// An observation in the step's trace no longer holds.
    FileChanged {
        path: String,
        change: FileChange,
    },
    /// The cache would not reuse the step's result, for this reason.
    NotCacheable(String),
    /// Only the worker that gets the step can tell whether its result is valid.
    LeftToCache,
    ResultMissing(String),
    /// A file that the step left behind has changed, and the catalog cannot restore it.
    OutputChanged(String),
    /// The machine rebooted before the step's files were known to be on disk.
    NotSynced,
    /// Another step has changed this file while or after the step used it.
    Race(String),
    /// Several steps write the value with this name, and their order, which decides, has changed.
    WritersReordered(Arc<str>),
    /// An upstream partition or an object has changed, or the period of the run has ended since.
    BuildInputsChanged,
    /// This run has rebuilt a partition that a child of the step had built.
    ChildRebuilt(String),
    /// This reference, such as `churn@prod`, now means other runs.
    ReferenceMoved(String),
    /// This run was invalidated. It is the earlier run, or one that the earlier run was built from.
    Invalidated(String),
    /// This version of the deployed pipeline has run steps of the earlier run, and was rolled back.
    RolledBack(u32),
    /// The run has read a result of another run that is stale.
    StaleResultUsed,
    NewStep,
    NewItem,
    GeneratedSection,
    /// The step is a function that has waited for a call whose result may change.
    CallRunsAgain,
    DependsOn(String),
    DependsOnRerun,
    FollowsAllSteps,
    Selected,
    Adopted,
    FailedBefore,
    CancelledBefore,
    NotReached,
    SkippedBefore,
    FailedButNotSelected,
    /// The step keeps its result in spite of these reasons to run it.
    NotIdempotent(Vec<PlanReason>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    Modified,
    Added,
    Removed,
}

impl PlanReason {
    /// Whether the cause lies in another step.
    pub(super) fn is_inherited(&self) -> bool {
        matches!(
            self,
            Self::DependsOn(_) | Self::DependsOnRerun | Self::FollowsAllSteps
        )
    }

    /// Whether the step may be given other data than before, as opposed to having other code.
    pub(super) fn concerns_inputs(&self) -> bool {
        match self {
            Self::ParameterChanged(_)
            | Self::VariableChanged(_)
            | Self::FieldChanged(_)
            | Self::Race(_)
            | Self::DefinitionChanged(_) => true,
            Self::FileChanged { path, .. } => path.strip_suffix(".py").is_none(),
            _ => false,
        }
    }

    pub(super) fn concerns_code(&self) -> bool {
        match self {
            Self::SourceChanged(_) | Self::SourceUnknown(_) => true,
            Self::FileChanged { .. } => !self.concerns_inputs(),
            _ => false,
        }
    }

    pub fn join(reasons: &[PlanReason]) -> String {
        reasons
            .iter()
            .map(PlanReason::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

impl fmt::Display for PlanReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DefinitionChanged(part) => write!(f, "{part} changed"),
            Self::FieldChanged(name) => write!(f, "{name} changed"),
            Self::VariableChanged(name) => write!(f, "variable {name} changed"),
            Self::ParameterChanged(name) if is_hidden(name) => f.write_str("a constant changed"),
            Self::ParameterChanged(name) => write!(f, "parameter {name} changed"),
            Self::ImageChanged(name) => write!(f, "image {name} changed"),
            Self::SourceChanged(name) => write!(f, "source of {name} changed"),
            Self::SourceUnknown(name) => write!(f, "file of {name} changed during the run"),
            Self::FileChanged { path, change } => match change {
                FileChange::Modified => write!(f, "{path} changed"),
                FileChange::Added => write!(f, "{path} was added"),
                FileChange::Removed => write!(f, "{path} was removed"),
            },
            Self::NotCacheable(reason) => f.write_str(reason),
            Self::LeftToCache => f.write_str("unless there is a cache hit"),
            Self::ResultMissing(name) => write!(f, "result {name} is missing from the catalog"),
            Self::OutputChanged(path) => write!(f, "output {path} changed, and is not stored"),
            Self::WritersReordered(value) => {
                write!(f, "order of the steps that write {value} changed")
            }
            Self::Race(path) => write!(f, "race on {path}"),
            Self::NotSynced => f.write_str("files not synced before a reboot"),
            Self::ChildRebuilt(run) => write!(f, "{run} has rebuilt the partition of its child"),
            Self::BuildInputsChanged => f.write_str("inputs of the partition changed"),
            Self::Invalidated(run) => write!(f, "{run} was invalidated"),
            Self::ReferenceMoved(reference) => write!(f, "{reference} has another result"),
            Self::RolledBack(version) => write!(f, "version {version} was rolled back"),
            Self::StaleResultUsed => f.write_str("used a stale result"),
            Self::NewStep => f.write_str("new step"),
            Self::NewItem => f.write_str("new item"),
            Self::GeneratedSection => f.write_str("section is generated at run time"),
            Self::CallRunsAgain => f.write_str("one of its calls runs again"),
            Self::DependsOn(step) => write!(f, "depends on {step}"),
            Self::DependsOnRerun => f.write_str("depends on a step that runs again"),
            Self::FollowsAllSteps => f.write_str("follows all other steps"),
            Self::Selected => f.write_str("selected"),
            Self::Adopted => f.write_str("adopted"),
            Self::FailedBefore => f.write_str("failed before"),
            Self::CancelledBefore => f.write_str("cancelled before"),
            Self::NotReached => f.write_str("not reached in the earlier run"),
            Self::SkippedBefore => f.write_str("as in the earlier run"),
            Self::FailedButNotSelected => f.write_str("failed, but not selected"),
            Self::NotIdempotent(ignored) => write!(f, "not idempotent ({})", Self::join(ignored)),
        }
    }
}
