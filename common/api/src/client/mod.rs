//! The gRPC client: [`Client`] implements `RunService` for a cluster.
//!
//! The CLI and the Rust SDK find a cluster and its credentials in [`contexts`], and reach it
//! through [`connection`]. Workers share the connection code, and move files with [`RemoteBlobs`].

mod calls;
pub mod connection;
pub mod contexts;
pub mod login;
mod remote_blobs;
pub mod socket;

pub use calls::{Client, is_process_stopped, runtime};
pub use remote_blobs::{RemoteBlobs, StoreLink};
