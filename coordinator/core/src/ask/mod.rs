//! Queries over the state; none of them changes it.

mod approval;
mod end_reason;
mod inputs;
mod preceding_steps;
mod question;
mod queue;
mod records;
mod run_view;
mod running;
pub(crate) mod scope;
mod start;
mod totals;
mod why;
mod worker;

pub use approval::{PendingApproval, approvals};
pub use question::{Asked, Question};
pub use queue::{Demand, Passed};
pub use records::NodeRecords;
pub use run_view::RunView;
pub use running::RunningTrials;
pub use totals::Totals;
pub use why::{Reason, UnschedulableReason, misfits, why};
pub use worker::{LeaseView, WorkerView};
