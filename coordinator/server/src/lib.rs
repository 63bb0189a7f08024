//! The coordinator daemon, and the API server that it shares with local runs and `dagmar ui`.
//!
//! Start reading at [`daemon`]. Every call passes through `authorize` on its way to a service in
//! [`grpc`]; [`web`] adds the web UI, downloads and JSON. [`namespaces`] gives each namespace its
//! stores, its deployed pipelines and a [`backend`] for the operations on runs. [`monitoring`]
//! watches all of them, and [`restore`] makes a new cluster from a backup.

mod authorize;
pub mod backend;
pub mod daemon;
pub mod grpc;
pub mod monitoring;
pub mod namespaces;
pub mod restore;
pub mod rpc_metrics;
#[cfg(test)]
mod tests;
pub mod web;
