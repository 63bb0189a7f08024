//! The rows of a run, and the tables outside it that its rules read or change.
//!
//! Start with [`run::RunRow`]. Tables refer to each other by row number. Derived fields can be
//! rebuilt from the rows.

pub mod added_frames;
pub mod budget;
pub(crate) mod call_index;
pub mod calls;
pub mod class;
pub mod composite;
pub mod footprint;
pub mod frame;
pub mod gang;
pub mod graph;
pub mod imported;
pub mod item_identities;
pub mod lease;
mod lifecycle;
pub mod lost_process;
pub mod node;
pub mod ready_queues;
pub mod run;
pub mod scope;
pub mod staging;
pub mod step_labels;
pub mod stream;
pub mod timer;
pub mod trial;
