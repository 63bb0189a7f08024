//! Read-only queries over the scheduler, for the API, the leader's messages to workers, and metrics.
//!
//! Start with [`NamespaceRunsView`], which finds runs by name, and [`RunView`], which reads one run.
//! [`LeaderView`] adds the facts that are not replicated, such as which trials have started.

mod approval;
mod demand;
mod leader_view;
mod namespace_runs;
mod namespace_status;
mod output_owners;
mod pool_views;
mod queue_clock;
mod ranks;
mod requests;
mod run_lists;
mod run_view;
mod start;
mod totals;
mod unstarted;
mod wait_reasons;
mod worker;
mod worker_lists;
mod worker_messages;

pub use approval::{ApprovalDenial, PendingApproval, pending_approvals};
pub use demand::{RunWithoutWorker, RunsWithoutWorker, UnavailableWorkers, WorkerDemand};
pub use leader_view::{LeaderView, RunningIndex, RunningTrial};
pub use namespace_runs::NamespaceRunsView;
pub use namespace_status::NamespaceStatus;
pub use output_owners::{OutputOwner, OutputOwnerSearch, WorkerAttempt};
pub use pool_views::PoolView;
pub use queue_clock::QueueClock;
pub use ranks::AwaitedRank;
pub use run_view::RunView;
pub use totals::{ArchiveBacklog, StateTotals};
pub use wait_reasons::{
    AHEAD_COUNTED_MAX, OMITTED_COUNTED_MAX, RUNS_LISTED_MAX, UnschedulableReason, WaitReason,
    find_wait_reasons, unschedulable_steps,
};
pub use worker::{LeaseView, LeasedStep, WorkerView};
pub use worker_lists::{WorkerCounts, WorkerQuery};

pub use crate::placement::exclusion::{Exclusion, FailureSeries};
pub use crate::placement::local_pools::PoolToObserve;
pub use crate::placement::other_runs::LocalWaits;
pub use crate::placement::quota::{Allocation, QuotaResource, QuotaUsage};
pub use crate::placement::wait_graph::{StepNeed, WaitReport, WaitVerdict, WaitingStep};
pub use crate::run_table::lists::SortKey;
pub use crate::state::census::{ConditionChange, WorkerCondition, WorkerPosition, WorkerSums};
