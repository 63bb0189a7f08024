//! The part of a coordinator that drives live runs, in a daemon and in a local run alike.
//!
//! Start reading at [`Coordinator`], which starts the driver of a log. [`live_runs`] submits, controls
//! and reads the runs in its state, and [`background`] does what the state machine leaves to the
//! leader.

pub mod background;
mod coordinator;
pub mod live_runs;
pub mod submit_yaml;

pub use coordinator::{Coordinator, CoordinatorConfig, InitialLog, PeerConfig};
