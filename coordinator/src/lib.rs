//! The coordinator: the log, the driver and the services around the sans-I/O cores.

mod audit;
pub mod auth;
mod backend;
pub mod background;
mod coordinator;
pub mod daemon;
mod free_space;
pub mod grpc;
pub mod history;
pub mod live_runs;
mod monitoring;
mod namespaces;
mod pipelines;
pub mod quarantine;
pub mod raft;
pub mod web;
pub mod worker_logs;

pub use backend::ClusterBackend;
pub use coordinator::{Coordinator, CoordinatorConfig, InitialLog};
