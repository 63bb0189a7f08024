//! What the handlers of all services and their middleware share.

use std::any::Any;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::header;
use dagmar_daemon::budgets::abandonment::WaitingCaller;
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_daemon::tasks;
use dagmar_raft_io::audit_scope::AuditScope;
use dagmar_types::error::{Code, Error};

type BlockingWork = Box<dyn FnOnce() -> Result<Box<dyn Any + Send>, Error> + Send>;

/// Runs `work` on a thread that may block, with the memory allowance, the audit scope and the
/// caller of the current call.
pub async fn blocking<S: ?Sized + Send + Sync + 'static, T: Send + 'static>(
    state: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let state = state.clone();
    let work = move || -> Result<Box<dyn Any + Send>, Error> { Ok(Box::new(work(&state)?)) };
    let output = blocking_erased(Box::new(work)).await?;
    Ok(*output.downcast().expect("the work has returned a `T`"))
}

/// The part of [`blocking`] that is compiled once for all handlers.
async fn blocking_erased(work: BlockingWork) -> Result<Box<dyn Any + Send>, Error> {
    let work = Allowance::inherit(AuditScope::inherit(WaitingCaller::inherit(work)));
    let result = tasks::spawn_blocking(work).await;
    result.map_err(|_| Error::new(Code::Internal, "the request handler panicked"))?
}

pub fn is_grpc(request: &Request) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}
