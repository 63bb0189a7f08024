//! The gRPC services, and the connections that carry them: limits, deadlines and forwarding.

pub(crate) mod access;
pub(crate) mod audit;
pub mod blobs;
pub(crate) mod checkpoints;
pub(crate) mod cluster;
pub(crate) mod connection_limits;
pub(crate) mod connections;
pub(crate) mod diagrams;
pub(crate) mod forward;
pub(crate) mod handlers;
pub(crate) mod leader_streams;
pub(crate) mod leases;
pub(crate) mod login;
pub mod namespaces;
pub mod overview;
pub(crate) mod peers;
pub(crate) mod pipelines;
pub mod pools;
pub(crate) mod quotas;
pub mod runs;
pub(crate) mod steps;
pub(crate) mod streams;
pub(crate) mod submit_yaml;
pub(crate) mod watchdog;
pub(crate) mod worker;
pub(crate) mod worker_admin;
