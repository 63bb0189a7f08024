//! Queries over the state; none of them changes it.

mod approval;
mod before;
mod find;
mod progress;
mod question;
mod queue;
mod reason;
mod records;
mod running;
pub(crate) mod scope;
mod seen;
mod show;
mod start;
mod totals;
mod why;
mod worker;

pub use approval::{PendingApproval, approvals};
pub use question::{Asked, Question};
pub use queue::{Demand, Passed};
pub use records::NodeRecords;
pub use running::RunningTrials;
pub use show::RunView;
pub use totals::Totals;
pub use why::{Lack, Reason, misfits, why};
pub use worker::{LeaseView, WorkerView};
