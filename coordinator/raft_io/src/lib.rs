//! The I/O around the replicated state machine: the driver loop, the log on disk, and the peers.
//!
//! Start reading at [`handle`], through which the rest of the process proposes commands and reads
//! the state, and go on with [`driver`]. The driver calls the crates above this one only through the
//! traits in [`leader_queues`] and [`worker_transport`].

pub mod access_view;
pub mod audit_scope;
pub mod backup;
pub mod backup_files;
pub mod disk;
pub mod driver;
pub mod handle;
pub mod leader_queues;
pub mod open;
pub mod panic_context;
pub mod peers;
pub mod quarantine;
pub mod refusals;
pub mod replay;
pub mod store;
pub mod worker_transport;
