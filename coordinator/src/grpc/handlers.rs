//! What the handlers of all services share: blocking work, and errors for malformed requests.

use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_proto::convert::{MalformedMessage, to_status};
use tonic::Status;

use super::memory::Allowance;
use crate::raft::audit_scope::AuditScope;

/// Runs `work` on the blocking pool.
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

pub(crate) fn malformed_error(malformed: MalformedMessage) -> Error {
    let error = Error::new(Code::Usage, malformed.to_string());
    match malformed.0 {
        "request_id" => error
            .with_detail("the request id is an idempotency key of 16 random bytes")
            .with_help("head -c 16 /dev/urandom | base64    generates a `requestId` for JSON"),
        _ => error,
    }
}

pub(super) fn malformed_status(malformed: MalformedMessage) -> Status {
    to_status(&malformed_error(malformed))
}
