//! What the handlers of all services and their middleware share.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header;
use dagmar_common::error::{Code, Error};
use dagmar_proto::convert::{MalformedMessage, to_status};
use tonic::Status;

use crate::allowance::Allowance;
use crate::raft::audit_scope::AuditScope;
use crate::refusals::malformed_error;

/// Runs `work` on a thread that may block, with the memory allowance and the audit scope of the
/// current call.
pub(crate) async fn blocking<S: ?Sized + Send + Sync + 'static, T: Send + 'static>(
    state: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, Error> + Send + 'static,
) -> Result<T, Status> {
    let state = state.clone();
    let work = Allowance::inherit(AuditScope::inherit(move || work(&state)));
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(|error| to_status(&error)),
        Err(_) => Err(to_status(&Error::new(
            Code::Internal,
            "the request handler panicked",
        ))),
    }
}

pub(super) fn malformed_status(malformed: MalformedMessage) -> Status {
    to_status(&malformed_error(malformed))
}

pub(crate) fn is_grpc(request: &Request) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}
