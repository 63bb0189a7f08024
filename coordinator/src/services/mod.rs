//! The API of the coordinator: the trait [`RunAccess`] and its gRPC service.

mod access;
mod answers;
mod blobs;
mod caller;
mod here;
mod leases;
mod peers;
mod pictures;
mod progress;
mod reading;
mod revocations;
mod runs;
mod schedules;
mod source;
mod status;
mod still;
mod streams;
#[cfg(test)]
pub(crate) mod testing;
mod watching;
mod why;
mod worker;
mod worker_list;

pub use access::Access;
pub(crate) use blobs::Beginning;
pub use blobs::{Blobs, Shared};
pub use caller::Caller;
pub use here::LiveRuns;
pub(crate) use here::{folded_story, stage, summary};
pub use leases::{WorkerStreams, worker_streams};
pub use peers::PeerGrpc;
pub use revocations::Revocations;
pub use runs::RunGrpc;
pub use schedules::Schedules;
pub(crate) use schedules::keep;
pub use status::ClusterStatus;
pub use still::InterruptedRuns;
pub use worker::Workers;
pub use worker_list::WorkerList;
