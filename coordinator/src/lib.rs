//! The coordinator: log, driver and services around the sans-I/O cores.
//!
//! # Threads
//!
//! * `coordinator.rs`: `driver`, which owns the member
//! * `archiver.rs`: `archiver`, which writes the archives of ended runs
//! * `announcer.rs`: `announcer`, which queues the notifications of ended runs
//! * `run_sinks/queues.rs`: `delivery`, one for each destination that has deliveries
//! * `backup.rs`: `backup`, which stores one backup after another
//! * `decider.rs`: `decider`, which evaluates conditions, once there was one
//! * `disk.rs`: `disk`, which makes one write after another durable
//! * `driver/snapshotting.rs`: `snapshot`, which writes one, and a helper that packs it meanwhile
//! * `files.rs`: up to eight for a moment, which fsync files in parallel
//! * `peers/mod.rs`: a task for each other member, which sends to it, and one for each snapshot
//! * `peers/network.rs`: a task for each greeting
//! * `peers/keeper.rs`: a blocking task, which waits for the answer to a change
//! * `peers/snapshot.rs`: a blocking task, which reads a snapshot from the disk
//! * `recurring.rs`: `scheduler`, which submits runs that begin by themselves
//! * `replay.rs`: `decode`, which reads a recovered log ahead of its replay, and a helper that
//!   restores a snapshot's state while its file is read
//! * `services/here.rs`: one for each long or lasting answer: a story, a watch, logs
//! * `services/runs.rs`: blocking tasks of the API server's runtime, which wait for answers
//! * `services/streams.rs`: `relay` for each stream of events; a task for each other stream, and a
//!   blocking one while it reads a message
//! * `services/leases.rs`: a task for each worker, which reads its lease stream
//! * `services/worker.rs`: a task for each worker, and blocking ones, which store its output and
//!   read and write files
//! * `services/worker_list.rs`: blocking tasks, which wait for answers
//! * `services/status.rs`: blocking tasks, which wait for the answer
//! * `services/peers.rs`: blocking tasks, which restore a leader's snapshot, and wait for answers
//! * `services/expelled.rs`: `revocations`, which reads the list of removed members, if this
//!   coordinator is one of several
//! * `sweeper.rs`: `sweeper`, which removes old runs every hour, and those that others have removed
//! * `history/mod.rs`: one for a moment, which lists the folders of runs
//! * `history/mirror.rs`: `mirror`, which exchanges archives with other coordinators
//! * `history/output.rs`: `output`, which puts the output of ended runs into the shared store
//! * `daemon/mod.rs`: the network threads of a daemon
//! * `daemon/actions.rs`: the network threads of a command that fetches a backup
//! * `daemon/members.rs`: three tasks of one of several coordinators: one greets the others, one
//!   looks after the membership, and one tries the store
//! * `daemon/observe.rs`: blocking tasks, which ask the driver for its figures
//! * `daemon/connections.rs`: a task that accepts connections, and one for each handshake
//! * `daemon/watchdog.rs`: two tasks for each call: its handler and its watchdog

mod announcer;
mod archiver;
pub mod authority;
mod backend;
pub mod backup;
mod coordinator;
pub mod daemon;
pub mod decider;
pub mod disk;
pub mod driver;
pub mod handle;
pub mod links;
pub mod mirror;
mod notes;
mod notices;
pub mod opening;
pub mod output;
pub mod peers;
pub mod quarantine;
mod recurring;
pub mod replay;
pub mod restore;
mod room;
pub mod run_sinks;
pub mod services;
pub mod store;
mod sweeper;
pub mod underway;
pub mod web;

pub use backend::ClusterBackend;
pub use coordinator::{Begin, Coordinator, CoordinatorConfig};
