//! Automation: the part of the replicated state that starts runs, and acts on their results.
//!
//! It holds the [deployed pipelines](deployment) with their triggers, partitions, backfills and
//! releases, the registry of aliases and invalidations, the [`alerts`], and what ended runs still owe
//! to external stores.
//!
//! It is a state machine of its own, in the same log as the scheduler, which knows nothing about it.
//! Its inputs are its own [commands](command), and the effects and events of the scheduler. It reads
//! runs through queries, and changes them only through [`dagmar_scheduler::control`]. Start with
//! [`AutomationTurn`], which has a method for each input.
//!
//! The [`reconciler`] is not replicated. The leader uses it to derive which partitions are due.

pub mod alerts;
mod apply;
mod check;
pub mod command;
pub mod deployment;
pub mod reconciler;
mod state;

pub use apply::AutomationTurn;
pub use apply::builds::KEPT_STEPS_OUTDATED;
pub use apply::restore::LostRun;
pub use state::{Automation, AutomationView};
