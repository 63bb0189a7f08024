//! The reasons for which a retry runs, keeps or skips a step, and their texts for users.

use std::fmt;
use std::sync::Arc;

use dagmar_types::inputs::{InputChange, StepInput};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanReason {
    Changed(InputChange),
    /// The caller has found that the result must not be kept, for this reason.
    Unusable(String),
    /// Several steps write the value with this name, and their order, which decides, has changed.
    WritersReordered(Arc<str>),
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

impl From<InputChange> for PlanReason {
    fn from(change: InputChange) -> PlanReason {
        PlanReason::Changed(change)
    }
}

impl PlanReason {
    pub fn changed(input: StepInput) -> PlanReason {
        InputChange::modified(input).into()
    }

    pub(super) fn redefined(part: &str) -> PlanReason {
        PlanReason::changed(StepInput::Definition(part.to_owned()))
    }

    pub(super) fn other_parameter(name: &Arc<str>) -> PlanReason {
        PlanReason::changed(StepInput::Parameter(name.to_string()))
    }

    /// Whether the cause lies in another step.
    pub(super) fn is_inherited(&self) -> bool {
        matches!(
            self,
            Self::DependsOn(_) | Self::DependsOnRerun | Self::FollowsAllSteps
        )
    }

    /// Whether the step may be given other data than before, as opposed to having other code.
    pub(super) fn concerns_inputs(&self) -> bool {
        let Self::Changed(change) = self else {
            return false;
        };
        let is_given = matches!(
            change.input,
            StepInput::Definition(_) | StepInput::Parameter(_) | StepInput::File(_)
        );
        is_given && !self.concerns_code()
    }

    pub(super) fn concerns_code(&self) -> bool {
        let Self::Changed(change) = self else {
            return false;
        };
        match &change.input {
            StepInput::Source(_) => true,
            StepInput::File(path) => path.extension().is_some_and(|extension| extension == "py"),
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
            Self::Changed(change) => change.fmt(f),
            Self::Unusable(reason) => f.write_str(reason),
            Self::WritersReordered(value) => {
                write!(f, "order of the steps that write {value} changed")
            }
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
