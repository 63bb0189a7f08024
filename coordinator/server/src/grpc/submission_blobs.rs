//! Submissions that are too large for a message, and that their client has uploaded as a blob.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use axum::http::Extensions;
use bytes::Bytes;
use dagmar_api::RunService;
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_proto::convert::{MalformedMessage, digest};
use dagmar_proto::footprint::{COPIES, RequestType};
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use prost::Message as _;

use super::memory::allowance_of;

/// The blob in which a submission has reached a cluster.
pub(super) struct SubmissionBlob {
    store: ClusterBlobs,
    digest: Digest,
}

impl SubmissionBlob {
    /// None if the request holds the whole submission.
    pub fn of(request: &v1::SubmitRunRequest, store: &ClusterBlobs) -> Option<SubmissionBlob> {
        let digest = Digest(request.blob[..].try_into().ok()?);
        let store = store.clone();
        Some(SubmissionBlob { store, digest })
    }

    /// Has the blob deleted when this run is removed. Call it outside the async runtime.
    pub fn tie_to(&self, run: &RunId) {
        // The run has started, so its request must not fail any more.
        if let Err(error) = self.store.register_submission_blob(run, self.digest) {
            tracing::warn!("only garbage collection will delete the submission: {error}");
        }
    }
}

/// Replaces `blob` by the fields that it holds. Call it outside the async runtime.
pub fn resolve(
    runs: &dyn RunService,
    request: v1::SubmitRunRequest,
) -> Result<v1::SubmitRunRequest, Error> {
    if request.blob.is_empty() {
        return Ok(request);
    }
    let digest = digest(&request.blob).map_err(|_| MalformedMessage("blob"))?;
    let has_content = !request.graph.is_empty()
        || !request.pipeline.is_empty()
        || !request.parameters.is_empty()
        || request.transferred.is_some();
    if has_content {
        return Err(Error::new(
            Code::Usage,
            "the submission has both `blob` and its content",
        )
        .with_help("move `graph`, `pipeline`, `parameters` and `transferred` into the blob"));
    }

    let content = v1::SubmitRunRequest::decode(read(runs, digest)?);
    let v1::SubmitRunRequest {
        graph,
        pipeline,
        parameters,
        transferred,
        ..
    } = content.map_err(|error| invalid_blob_error(digest, &error))?;
    Ok(v1::SubmitRunRequest {
        graph,
        pipeline,
        parameters,
        transferred,
        blob: vec![],
        ..request
    })
}

/// Returns the bytes of a submission once the memory for it is reserved.
fn read(runs: &dyn RunService, blob: Digest) -> Result<Bytes, Error> {
    let allowance = Allowance::current().unwrap_or_else(|| allowance_of(&Extensions::new()));
    let read_error = |error| Error::storage("read", Path::new(&blob.to_string()), &error);
    let file = match runs.open_blobs(&[blob], &std::env::temp_dir()) {
        Err(error) if error.code == Code::NotFound => None,
        files => files?.pop(),
    };
    let file = file.ok_or_else(|| missing_blob_error(blob))?;
    let length = usize::try_from(file.metadata().map_err(read_error)?.len()).unwrap_or(usize::MAX);

    // The footprint is known only after reading, so start with an estimate. If there is no room for
    // the real footprint, the call may not wait while it holds memory, since that could deadlock. It
    // then releases everything, waits for the whole footprint, and reads the blob again.
    let mut needed = length.saturating_mul(COPIES);
    allowance.check_footprint(needed)?;
    loop {
        allowance.hold_blocking(needed)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, 0).map_err(read_error)?;

        let footprint = RequestType::submission().footprint(&bytes);
        needed = footprint.map_err(|error| invalid_blob_error(blob, &error))?;
        allowance.check_footprint(needed)?;
        if allowance.try_hold(needed).is_ok() {
            return Ok(bytes.into());
        }
        drop(bytes);
        allowance.release();
    }
}

fn missing_blob_error(blob: Digest) -> Error {
    Error::new(
        Code::FilesMissing,
        format!("blob {blob} of the submission is not in the catalog"),
    )
    .with_help("upload it with PutBlobs to the same namespace, and submit again")
}

fn invalid_blob_error(blob: Digest, cause: &dyn std::error::Error) -> Error {
    Error::new(
        Code::Usage,
        format!("blob {blob} does not hold a SubmitRunRequest"),
    )
    .with_detail(cause.to_string())
}
