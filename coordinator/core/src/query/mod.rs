//! Read-only queries over the state, for the API, the leader's messages to workers, and metrics.
//!
//! Start with [`NamespaceView`], which finds runs and pipelines by name, and [`RunView`], which
//! reads one run. [`LeaderView`] adds the facts that are not replicated, such as which trials have
//! started.

mod added_frame_records;
mod approval;
mod binding;
mod call_outcome;
mod decision;
mod demand;
mod end_reason;
mod inputs;
mod namespace_status;
mod namespace_view;
mod output_owners;
mod pool_views;
mod preceding_steps;
mod process_setup;
mod queue_clock;
mod ranks;
mod records;
pub(crate) mod resident_work;
mod run_lists;
mod run_view;
pub(crate) mod running;
pub(crate) mod scope;
mod start;
mod step_progress;
mod totals;
mod unstarted;
mod wait_reasons;
mod waits;
mod worker;
mod worker_lists;

pub use approval::{ApprovalDenial, PendingApproval, pending_approvals};
pub use decision::{DecisionKind, DecisionRequest};
pub use demand::{RunWithoutWorker, RunsWithoutWorker, UnavailableWorkers, WorkerDemand};
pub use namespace_status::NamespaceStatus;
pub use namespace_view::NamespaceView;
pub use output_owners::{OutputOwner, OutputOwnerSearch, WorkerAttempt};
pub use pool_views::PoolView;
pub use queue_clock::QueueClock;
pub use ranks::{AwaitedRank, GangPhase};
pub use records::NodeRecords;
pub use run_view::RunView;
pub use running::{LeaderView, RunningTrials};
pub use totals::{ArchiveBacklog, StateTotals};
pub use wait_reasons::{
    AHEAD_COUNTED_MAX, OMITTED_COUNTED_MAX, UnschedulableReason, WaitReason, unschedulable_steps,
    wait_reasons,
};
pub use waits::ChildRequest;
pub use worker::{LeaseView, LeasedStep, WorkerView};
pub use worker_lists::{WorkerCounts, WorkerQuery};

pub use crate::placement::local_pools::PoolToObserve;
pub use crate::placement::other_runs::LocalWaits;
pub use crate::placement::quota::{Allocation, QuotaResource, QuotaUsage};
pub use crate::placement::wait_graph::{StepNeed, WaitReport, WaitVerdict, WaitingStep};
pub use crate::state::census::{ConditionChange, WorkerCondition, WorkerPosition, WorkerSums};
pub use crate::state::run_lists::SortKey;
