//! Backfills: ranges of partitions that become due a few at a time.
//!
//! A backfill is a cursor over its range. One for a year of daily partitions with `max_runs` 4 has
//! at most four partitions due or running, and opens the next whenever one of them ends.

use bincode::{Decode, Encode};
use dagmar_common::partition::PartitionNo;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;

use super::PipelineRun;

/// What a user has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackfillPlan {
    /// The version with whose calendar the partitions were numbered.
    pub version: u32,
    pub first: PartitionNo,
    pub last: PartitionNo,
    /// The keys of `first` and `last`, which stay readable if the calendar changes.
    pub keys: (String, String),
    pub filter: BackfillFilter,
    /// Dot paths to retry in the latest run of each partition; empty for whole runs.
    pub steps: Vec<String>,
    pub max_runs: u32,
    pub author: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackfillFilter {
    All,
    Missing,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackfillState {
    Running,
    Paused,
    Cancelled,
    Finished,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Backfill {
    pub id: u64,
    pub plan: BackfillPlan,
    pub created: WallTime,
    pub state: BackfillState,
    /// The first partition that has not been considered.
    pub next: PartitionNo,
    /// Partitions that are due or running.
    pub open: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub skipped: u32,
}

impl BackfillFilter {
    /// Whether a partition with this latest run gets another one.
    pub fn selects(self, latest: Option<&PipelineRun>) -> bool {
        let status = latest.map(|run| run.status);
        match self {
            BackfillFilter::All => true,
            // An early run has not seen all data of its partition.
            BackfillFilter::Missing => {
                latest.is_none_or(|run| run.is_early && run.status != RunStatus::Running)
            }
            BackfillFilter::Failed => {
                matches!(status, Some(RunStatus::Failed | RunStatus::Cancelled))
            }
        }
    }
}

impl BackfillState {
    pub fn has_ended(self) -> bool {
        matches!(self, BackfillState::Cancelled | BackfillState::Finished)
    }
}

impl Backfill {
    pub(crate) fn new(id: u64, plan: BackfillPlan, created: WallTime) -> Self {
        let state = BackfillState::Running;
        let next = plan.first;
        Backfill {
            id,
            plan,
            created,
            state,
            next,
            open: 0,
            succeeded: 0,
            failed: 0,
            skipped: 0,
        }
    }

    pub fn total(&self) -> u32 {
        self.plan
            .last
            .0
            .abs_diff(self.plan.first.0)
            .saturating_add(1)
    }

    /// Opens the next partition that the filter selects, if `max_runs` allows another run. Marks
    /// the backfill as finished if no partition is left and none is open.
    pub(super) fn open_next<'a>(
        &mut self,
        latest: impl Fn(PartitionNo) -> Option<&'a PipelineRun>,
    ) -> Option<PartitionNo> {
        if self.state != BackfillState::Running {
            return None;
        }
        while self.next <= self.plan.last && self.open < self.plan.max_runs {
            let partition = self.next;
            self.next = partition.next();
            if self.plan.filter.selects(latest(partition)) {
                self.open += 1;
                return Some(partition);
            }
            self.skipped += 1;
        }

        if self.open == 0 {
            self.state = BackfillState::Finished;
        }
        None
    }

    /// Counts an open partition as ended with this status, or without one as skipped.
    pub(super) fn close(&mut self, status: Option<RunStatus>) {
        self.open -= 1;
        match status {
            Some(RunStatus::Succeeded) => self.succeeded += 1,
            Some(_) => self.failed += 1,
            None => self.skipped += 1,
        }
    }
}
