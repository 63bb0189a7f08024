//! The middleware that writes API calls to the audit log.
//!
//! It records the calls of methods that their `.proto` file marks as audited, and the calls that
//! are denied. If the call changes the replicated state, its [`AuditScope`] commits the record in
//! the same Raft entry. Other records are sent through the [`Outbox`].

use std::hash::{BuildHasher, RandomState};

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::Extensions;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use dagmar_daemon::budgets::abandonment::WaitingCaller;
use dagmar_daemon::clock;
use dagmar_proto::audit::AuditedRequest;
use dagmar_proto::convert::{from_status, to_status};
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_raft_io::audit_scope::AuditScope;
use dagmar_run_log::display::shorten;
use dagmar_state_machine::audit::{AuditKey, AuditOutcome, AuditRecord};
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;
use tonic::Status;

use super::Outbox;
use crate::auth::caller::{Caller, ClientAddress};

/// The holder of the coordinator's own token. No member can have this name.
const LOCAL_CALLER: &str = "(local token)";
const REASON_CHARS_MAX: usize = 256;

/// The record of a request that has just arrived. `rule` is None if its path names no method.
pub fn record_of(rule: Option<&MethodRule>, request: &Extensions) -> AuditRecord {
    let time = clock::wall();
    let address = request
        .get()
        .map(|ClientAddress(address)| address.ip().to_canonical());
    let is_namespaced = rule.is_some_and(|rule| rule.scope == Scope::Namespace);
    AuditRecord {
        key: AuditKey {
            time,
            nonce: RandomState::new().hash_one(time.0),
        },
        caller: match Caller::of(request) {
            Caller::Local => LOCAL_CALLER.to_owned(),
            Caller::Member(member) => member.name.clone(),
            Caller::Anonymous => String::new(),
        },
        address: address
            .map(|address| address.to_string())
            .unwrap_or_default(),
        namespace: if is_namespaced {
            request.get::<Namespace>().cloned()
        } else {
            None
        },
        method: rule
            .and_then(|rule| rule.path.rsplit('/').next())
            .unwrap_or_default()
            .to_owned(),
        count: 1,
        ..AuditRecord::default()
    }
}

/// Records that a call ended with this error.
pub async fn record_error(outbox: &Outbox, mut record: AuditRecord, error: &Error) {
    (record.outcome, record.reason) = match error.code {
        Code::Forbidden => (
            AuditOutcome::Denied,
            shorten(error.message.clone(), REASON_CHARS_MAX),
        ),
        // Record only the code, because other messages may quote the values of parameters.
        code => (AuditOutcome::Failed, code.reason().to_owned()),
    };
    // A call that committed a change before it failed already has a record with this key. Readers
    // merge records with equal keys, so the failure needs another one.
    record.key.nonce = record.key.nonce.wrapping_add(1);
    outbox.record_refusal(record).await;
}

/// Records the calls of audited methods, and all calls that a handler denies. Install it behind the
/// forwarder, so that only the coordinator that serves a call records it.
pub fn record_calls(methods: Router, outbox: Outbox) -> Router {
    methods.layer(from_fn_with_state(outbox, middleware))
}

async fn middleware(State(outbox): State<Outbox>, request: Request, next: Next) -> Response {
    let rule = MethodRule::find(request.uri().path());
    let record = record_of(rule, request.extensions());
    if rule.is_some_and(|rule| rule.audited) {
        // In a task of its own, so that a caller cannot avoid the record by disconnecting.
        let call = WaitingCaller::inherit_in_task(serve_audited(outbox, record, request, next));
        let call = tokio::spawn(call).await;
        return call.unwrap_or_else(|_| reject(Code::Internal, "the request handler panicked"));
    }
    let response = next.run(request).await;
    if let Some(error) = error_of(&response).filter(|error| error.code == Code::Forbidden) {
        record_error(&outbox, record, &error).await;
    }
    response
}

async fn serve_audited(
    outbox: Outbox,
    mut record: AuditRecord,
    request: Request,
    next: Next,
) -> Response {
    let authorization = Caller::of(request.extensions()).authorization();
    let request = read_details(request, &mut record).await;
    let scope = AuditScope::new(record, authorization);
    let response = match request {
        Some(request) => scope.run(next.run(request)).await,
        None => reject(
            Code::Usage,
            "the request is incomplete, malformed or too large",
        ),
    };

    let record = scope.record();
    match error_of(&response) {
        Some(error) => record_error(&outbox, record, &error).await,
        // Either the record was committed together with the call's change, or an anonymous call
        // changed nothing (such as a poll of a pending login) and needs no record.
        None if scope.is_committed() || record.caller.is_empty() => {}
        None => outbox.record_success(record).await,
    }
    response
}

/// Copies the audited fields of the request into `record`, and returns the request for its handler.
/// None if the fields cannot be read; the call must then not take effect.
async fn read_details(request: Request, record: &mut AuditRecord) -> Option<Request> {
    let Some(audited) = AuditedRequest::of_method(request.uri().path()) else {
        return Some(request);
    };
    let (head, body) = request.into_parts();
    // No limit is needed: the middleware `admit_messages` has already bounded the body.
    let body = to_bytes(body, usize::MAX).await.ok()?;
    record.details = audited.read_grpc(&body)?;
    Some(Request::from_parts(head, body.into()))
}

/// The error of a call that failed before its first message, and so has its status in the headers.
fn error_of(response: &Response) -> Option<Error> {
    let status = Status::from_header_map(response.headers())?;
    (status.code() != tonic::Code::Ok).then(|| from_status(&status))
}

fn reject(code: Code, message: &str) -> Response {
    to_status(&Error::new(code, message)).into_http()
}
