//! The I/O around the replicated state machine: the driver loop, the log on disk, and the peers.

pub mod access_view;
pub(crate) mod audit_scope;
pub mod backup;
pub(crate) mod backup_files;
pub mod disk;
pub mod driver;
pub mod handle;
pub mod leader_queues;
pub mod open;
pub mod panic_context;
pub mod peers;
pub mod replay;
pub mod store;
pub mod worker_transport;
