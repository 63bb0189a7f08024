//! Conversion between wire messages and our types; input from outside is checked here.

mod access;
mod basics;
mod blob;
mod context;
mod error;
mod follow;
mod list;
mod queue;
mod run;
mod starts;
mod timeline;
mod worker;

use thiserror::Error;

pub use access::{role, role_number};
pub use basics::{
    duration, id_bytes, named_value, request_id, run_status, span, system_time, timestamp,
    wall_time,
};
pub use blob::{blob_piece, blob_pieces, digest_bytes, digests};
pub use context::submitted_context;
pub use error::{from_status, is_broken, to_status};
pub use list::{list_question, list_request};
pub use run::{submission, submit_request};
pub use starts::{StartDecoder, StartEncoder};
pub use timeline::{timeline_back, timeline_question, timeline_request, timeline_response};
pub use worker::{
    from_worker, lease_request, lease_response, to_worker, worker_id, worker_id_bytes,
};

/// A message with a missing or invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the message has no valid {0}")]
pub struct Malformed(pub &'static str);
