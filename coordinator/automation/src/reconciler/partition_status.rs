//! The answer to "is this partition current, and if not, why not?"
//!
//! `rules` computes these types, and `reasons` puts them into words.

use std::sync::Arc;

use dagmar_run_log::alert::PartitionProblem;
use dagmar_types::context::TriggerKind;
use dagmar_types::partition::PartitionId;
use dagmar_types::time::WallTime;

pub use crate::deployment::StaleReason;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStatus {
    pub state: PartitionState,
    /// Whether the deadline has passed, and no build of the partition has ever succeeded.
    pub is_late: bool,
    /// Whether it is due, and needs upstream data that nothing will build by itself.
    pub(crate) is_stuck: bool,
    /// Why `refresh` does not rebuild it now, although one of its inputs has changed.
    pub(crate) refresh_delay: Option<RefreshDelay>,
    /// Present if a build should start as soon as the pipeline can take a run.
    pub start: Option<TriggerKind>,
    /// The next time at which this status may change although no record has changed.
    pub(crate) expires: Option<WallTime>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionState {
    /// It has no build, and will get one when these obstacles are gone.
    Waiting(Vec<Obstacle>),
    /// It has no build, and all its conditions hold. A pause or `max_runs` can keep it here.
    Ready {
        since: WallTime,
    },
    /// It has no build, and will not get one unless somebody starts it.
    Missing(MissingReason),
    Running,
    /// Its latest build has succeeded, or it is adopted.
    Done,
    /// Its latest build has failed, or was cancelled or invalidated.
    Failed,
    Stale(StaleReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingReason {
    /// It was due before its pipeline or its key was deployed.
    History,
    /// It did not start within `catch_up`.
    CatchUp,
    /// The pipeline has no schedule, dependency or objects.
    NoTrigger,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefreshDelay {
    /// An input is being built. That is the only delay that ends by itself.
    InputRunning,
    /// This input has failed, or has no build.
    Obstacle(Obstacle),
    StaleInput,
    /// The rebuild would fail at once, because it refers to this input.
    MissingResult(MissingResult),
    /// The rebuild would run a child over a partition that a rolled-back version has built.
    RolledBackChild,
    /// The build has used a result that a rolled-back version has made, or has contributed to.
    RolledBackResult,
    Paused,
}

/// A condition that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    DueTime(WallTime),
    Object,
    Upstream {
        pipeline: Arc<str>,
        /// None if that pipeline has no partitions, or is not deployed.
        partition: Option<PartitionId>,
        state: UpstreamState,
    },
}

/// An input to whose result a build would refer, but that is adopted, or whose run was removed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingResult {
    pub pipeline: Arc<str>,
    /// None if that pipeline has no partitions.
    pub partition: Option<PartitionId>,
    pub is_adopted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamState {
    /// The pipeline is not deployed, was withdrawn by a release, or does not have the key.
    NotDeployed,
    /// The partition has no build, and was due before it was deployed.
    History,
    NotBuilt,
    Running,
    Failed,
}

impl PartitionStatus {
    pub(super) fn of(state: PartitionState) -> Self {
        PartitionStatus {
            state,
            is_late: false,
            is_stuck: false,
            refresh_delay: None,
            start: None,
            expires: None,
        }
    }

    pub(super) fn expire_by(&mut self, time: WallTime) {
        self.expires = Some(self.expires.map_or(time, |other| other.min(time)));
    }

    pub fn has(&self, problem: PartitionProblem) -> bool {
        match problem {
            PartitionProblem::Late => self.is_late,
            PartitionProblem::Missed => {
                self.state == PartitionState::Missing(MissingReason::CatchUp)
            }
            PartitionProblem::Stuck => self.is_stuck,
            PartitionProblem::Stale | PartitionProblem::RefreshBlocked => {
                self.staleness_problem() == Some(problem)
            }
        }
    }

    /// None unless it is stale, and stays so until somebody acts.
    fn staleness_problem(&self) -> Option<PartitionProblem> {
        if !matches!(self.state, PartitionState::Stale(_)) {
            return None;
        }
        match self.refresh_delay {
            Some(RefreshDelay::InputRunning) => None,
            Some(_) => Some(PartitionProblem::RefreshBlocked),
            None if self.start.is_some() => None,
            None => Some(PartitionProblem::Stale),
        }
    }

    pub fn obstacles(&self) -> &[Obstacle] {
        match &self.state {
            PartitionState::Waiting(obstacles) => obstacles,
            _ => &[],
        }
    }
}

impl Obstacle {
    pub(super) fn is_running(&self) -> bool {
        matches!(
            self,
            Obstacle::Upstream {
                state: UpstreamState::Running,
                ..
            }
        )
    }

    /// Whether it stays until somebody deploys or backfills the upstream pipeline.
    pub(super) fn needs_user(&self) -> bool {
        matches!(
            self,
            Obstacle::Upstream {
                state: UpstreamState::NotDeployed | UpstreamState::History,
                ..
            }
        )
    }
}
