//! Conversion between wire messages and our types; input from outside is checked here.

mod blob;
mod context;
mod error;
mod fields;
mod frame;
mod list;
mod metadata;
mod payload;
mod queue;
mod ranks;
mod run;
mod scalars;
mod start_trials;
mod step_requests;
mod timeline;
mod watch;
mod worker;

pub use blob::{blob_chunk_from_wire, blob_chunks, digest_bytes, digests};
pub use context::submitted_context;
pub use error::{from_status, is_transport_error, to_status};
pub use payload::PayloadError;
pub use run::{submission, submit_request};
pub use scalars::{
    attempt_status_to_wire, digest, duration, edge_kind_to_wire, enforcement_from_wire,
    enforcement_to_wire, named_value, node_status_to_wire, request_id, request_id_bytes,
    role_from_wire, role_to_wire, run_status_to_wire, span, step_kind_to_wire, system_time,
    timestamp, wall_time,
};
pub use start_trials::{LongValue, StartDecoder, StartEncoder, UndecodableTrial};
use thiserror::Error;
pub use timeline::{timeline_from_wire, timeline_query, timeline_request, timeline_response};
pub use worker::{
    from_worker, lease_request, lease_response, to_worker, worker_id, worker_id_bytes,
};

/// A message with a missing or invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("missing or invalid field: {0}")]
pub struct MalformedMessage(pub &'static str);
