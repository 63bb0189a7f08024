//! Keeps submissions within the size limit of a gRPC request.
//!
//! If the request that starts a run is too large, its graph and parameters are uploaded first as a
//! blob, and the request carries only the hash of that blob.

use dagmar_proto::{REQUEST_MESSAGE_BYTES_MAX, v1};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use prost::Message as _;

use super::Server;
use crate::client::Client;

/// Leaves room for the other fields of a request that contains a submission.
const INLINE_BYTES_MAX: usize = REQUEST_MESSAGE_BYTES_MAX / 4 * 3;

impl Client {
    /// Returns the same submission in a form that fits into a request.
    pub fn upload_if_large(
        &self,
        submission: v1::SubmitRunRequest,
    ) -> Result<v1::SubmitRunRequest, Error> {
        self.fit_into_request(submission, 1)
    }

    /// Like [`Self::upload_if_large`], for one of `count` submissions that share a request.
    pub(super) fn fit_into_request(
        &self,
        mut submission: v1::SubmitRunRequest,
        count: usize,
    ) -> Result<v1::SubmitRunRequest, Error> {
        // The owner of a local run serves only its own user, and takes messages of any size.
        let is_coordinator = matches!(self.target.server, Server::Coordinator(..));
        if !is_coordinator || submission.encoded_len() <= INLINE_BYTES_MAX / count {
            return Ok(submission);
        }

        let bulk = v1::SubmitRunRequest {
            graph: std::mem::take(&mut submission.graph),
            pipeline: std::mem::take(&mut submission.pipeline),
            parameters: std::mem::take(&mut submission.parameters),
            transferred: submission.transferred.take(),
            ..v1::SubmitRunRequest::default()
        };
        let bytes = bulk.encode_to_vec();
        drop(bulk);

        let digest = Digest::of(&bytes);
        let ignore_progress = |_: u64| {};
        self.upload_blobs(&ignore_progress, &mut |sink| {
            sink.put_bytes(digest, bytes.clone())
        })?;
        Ok(v1::SubmitRunRequest {
            blob: digest.0.to_vec(),
            ..submission
        })
    }
}
