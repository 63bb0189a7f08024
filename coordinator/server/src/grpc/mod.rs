//! The gRPC services, the [`server`] and [`connections`] that carry them, and the routing of calls
//! to the leader and to a namespace. Local runs serve only the public modules.

pub(crate) mod access;
pub(crate) mod audit;
pub mod blobs;
pub(crate) mod cluster;
pub mod connections;
mod diagrams;
pub(crate) mod forward;
pub mod handlers;
pub(crate) mod leader_streams;
pub(crate) mod lease_responses;
pub(crate) mod leases;
pub(crate) mod login;
pub mod memory;
pub(crate) mod namespace_routes;
pub(crate) mod namespaces;
pub mod overview;
pub(crate) mod peers;
pub(crate) mod pipelines;
pub mod pools;
pub mod quotas;
pub(crate) mod reconnect_delays;
pub mod runs;
pub mod server;
mod steps;
pub mod streams;
pub mod submission_blobs;
pub mod watchdog;
pub(crate) mod worker;
pub(crate) mod worker_admin;
