//! Sends the bulk of a large submission ahead as a blob, since a message has room for little.

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_proto::{REQUEST_MESSAGE_BYTES_MAX, v1};
use prost::Message as _;

use super::Server;
use crate::Client;

/// Leaves room for the other fields of a request that contains a submission.
const INLINE_BYTES_MAX: usize = REQUEST_MESSAGE_BYTES_MAX / 4 * 3;

impl Client {
    /// Returns the same submission in a form that fits into a request.
    pub fn upload_if_large(
        &self,
        mut submission: v1::SubmitRunRequest,
    ) -> Result<v1::SubmitRunRequest, Error> {
        // The owner of a local run serves only its own user, and takes messages of any size.
        let is_coordinator = matches!(self.target.server, Server::Coordinator(..));
        if !is_coordinator || submission.encoded_len() <= INLINE_BYTES_MAX {
            return Ok(submission);
        }

        let content = v1::SubmitRunRequest {
            graph: std::mem::take(&mut submission.graph),
            pipeline: std::mem::take(&mut submission.pipeline),
            parameters: std::mem::take(&mut submission.parameters),
            transferred: submission.transferred.take(),
            ..v1::SubmitRunRequest::default()
        };
        let bytes = content.encode_to_vec();
        drop(content);

        let digest = Digest::of(&bytes);
        self.upload_in_rounds(&|_| {}, &mut |sink| sink.put_bytes(digest, bytes.clone()))?;
        Ok(v1::SubmitRunRequest {
            blob: digest.0.to_vec(),
            ..submission
        })
    }
}
