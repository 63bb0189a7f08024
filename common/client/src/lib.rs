//! The gRPC client: [`Client`] implements `RunService` for a cluster.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
pub mod connection;
pub mod contexts;
pub mod login;
mod remote_blobs;
pub mod socket;

pub use client::{Client, is_process_stopped, runtime};
pub use remote_blobs::{RemoteBlobs, StoreLink};
