//! The middleware in front of all methods: authenticates the caller and checks its role.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_client::connection::{Facts, PROOF, QUESTION, Token, now};
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::member::Role;
use dagmar_common::time::{Span, WallTime};
use dagmar_proto::convert::to_status;
use dagmar_proto::json;
use http_body_util::Limited;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::service::Routes;

use super::roles;
use crate::auth::authority::{Authority, Tokens, check_client_name};
use crate::auth::caller::Caller;
use crate::auth::revocations::Revocations;
use crate::grpc::connections::Visitor;
use crate::grpc::forward::{BETWEEN_LOOKS, LEADER_WITHIN, Origin};
use crate::grpc::quotas::{Permit, Quotas, Resource};
use crate::grpc::watchdog::Watchdog;

pub struct Gate {
    /// The token for clients on this machine.
    pub token: Token,
    /// The cluster id.
    pub cluster: String,
    /// Verifies API tokens.
    pub tokens: Arc<Tokens>,
    pub revocations: Arc<Revocations>,
    pub quotas: Quotas,
    /// The longest wait for a client in the middle of a call.
    pub stall_timeout: Span,
}

/// Passes a request on with its [`Caller`] in the extensions, or rejects it.
async fn guard(State(gate): State<Arc<Gate>>, mut request: Request, next: Next) -> Response {
    gate.read_token(&mut request);
    // A coordinator that has just started must first get the revocations from the leader.
    let asked = Instant::now();
    let mut admitted = gate.admit(&request);
    while is_early(&admitted) && asked.elapsed() < LEADER_WITHIN {
        tokio::time::sleep(BETWEEN_LOOKS).await;
        admitted = gate.admit(&request);
    }
    match admitted.and_then(|caller| Ok((gate.permit(&request, &caller)?, caller))) {
        Ok((permit, caller)) => {
            gate.introduce(&request, &caller);
            request.extensions_mut().insert(caller.clone());
            let proof = gate.proof(&request);
            let mut answer = match caller {
                Caller::Nobody => serve_anonymous(request, next).await,
                Caller::Member(member) if member.role == Role::Peer => next.run(request).await,
                _ => gate.watchdog(&request).serve(request, permit, next).await,
            };
            if let Some(proof) = proof {
                answer.headers_mut().insert(PROOF, proof);
            }
            answer
        }
        Err(error) => {
            let address = request.extensions().get::<Visitor>().map(|visitor| visitor.address);
            let path = request.uri().path();
            match error.code {
                Code::Unreachable | Code::Busy => {
                    tracing::debug!(?address, path, "not yet: {error}")
                }
                _ => tracing::info!(?address, path, "refused: {error}"),
            }
            let answer = refusal(&request, &error);
            // Some clients treat a response as broken if it arrives before their request ends.
            let rest = to_bytes(request.into_body(), ANONYMOUS_REQUEST_BYTES_MAX);
            let _ = timeout(REST_WITHIN, rest).await;
            answer
        }
    }
}

fn is_early(admitted: &Result<Caller, Error>) -> bool {
    admitted.as_ref().is_err_and(|error| error.code == Code::Unreachable)
}

/// The largest unauthenticated request, so that anonymous callers cannot exhaust memory. Join
/// requests are far smaller.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 64 << 10;
const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the rest of a rejected request is drained. A stream may never end.
const REST_WITHIN: Duration = Duration::from_millis(100);

fn bounded(request: Request) -> Request {
    request.map(|body| axum::body::Body::new(Limited::new(body, ANONYMOUS_REQUEST_BYTES_MAX)))
}

/// Buffers the whole request first. Anonymous callers have no quota, so a stalled request must not
/// tie up a handler or a connection to the leader.
async fn serve_anonymous(request: Request, next: Next) -> Response {
    let (head, body) = bounded(request).into_parts();
    let body = timeout(ANONYMOUS_REQUEST_TIMEOUT, to_bytes(body, usize::MAX)).await;
    let Ok(Ok(body)) = body else {
        let error = Error::new(Code::Usage, "the request is too large, or came too slowly");
        return refusal(&Request::from_parts(head, axum::body::Body::empty()), &error);
    };
    next.run(Request::from_parts(head, body.into())).await
}

impl Gate {
    pub fn of(
        authority: &Authority,
        token: Token,
        revocations: Arc<Revocations>,
        stall_timeout: Span,
    ) -> Gate {
        let (cluster, tokens) = (authority.cluster().to_owned(), authority.tokens.clone());
        Gate { token, cluster, tokens, revocations, quotas: Quotas::default(), stall_timeout }
    }

    /// Installs the middleware in front of all routes.
    pub fn before(self, routes: Router) -> Routes {
        Routes::from(routes.layer(from_fn_with_state(Arc::new(self), guard)))
    }

    /// Answers the challenge with which a local client verifies that this process knows the token,
    /// before the client reveals it.
    fn proof(&self, request: &Request) -> Option<HeaderValue> {
        let visitor = request.extensions().get::<Visitor>().filter(|visitor| visitor.is_local)?;
        let question = request.headers().get(QUESTION)?;
        HeaderValue::from_str(&self.token.proof(question.as_bytes(), visitor.here)).ok()
    }

    /// Treats an API token as a certificate for this call.
    fn read_token(&self, request: &mut Request) {
        // Otherwise an API client could get a certificate that outlives its token.
        if request.uri().path() == roles::RENEW {
            return;
        }
        let header = request.headers().get(header::AUTHORIZATION).and_then(|it| it.to_str().ok());
        let token = header.and_then(|header| header.strip_prefix("Bearer "));
        let facts = token.and_then(|token| self.tokens.program(&self.cluster, token));
        let visitor = request.extensions_mut().get_mut::<Visitor>();
        if let (Some(facts), Some(visitor)) = (facts, visitor)
            && visitor.certificate.is_none()
        {
            visitor.certificate = Some(Arc::new(facts));
        }
    }

    /// Counts a call against its member. The local token has no quota: all workers of this machine
    /// share it, and its holder owns the coordinator anyway.
    fn permit(&self, request: &Request, caller: &Caller) -> Result<Option<Permit>, Error> {
        let is_stream = roles::is_stream(request.uri().path());
        let resource = if is_stream { Resource::Stream } else { Resource::Call };
        match caller {
            Caller::Member(member) if member.role != Role::Peer => {
                self.quotas.take(member, resource).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Marks the connection as authenticated, unless the member is over its connection quota.
    fn introduce(&self, request: &Request, caller: &Caller) {
        let visitor = request.extensions().get::<Visitor>();
        let Some(visitor) = visitor.filter(|visitor| visitor.guest.is_unauthenticated()) else {
            return;
        };
        match caller {
            Caller::Nobody => {}
            Caller::Member(member) if !visitor.is_peer() => {
                if let Ok(permit) = self.quotas.take(member, Resource::Connection) {
                    visitor.guest.introduce(Some(permit));
                }
            }
            _ => visitor.guest.introduce(None),
        }
    }

    /// The watchdog checks the credentials of this call, not those of its connection: one
    /// connection may carry several tokens, or the forwarded calls of many members.
    fn watchdog(self: &Arc<Self>, request: &Request) -> Watchdog {
        let (gate, origin) = (self.clone(), Origin::of(request));
        let check_access = move || match &origin {
            Origin::Member(facts) => gate.member(facts, now()).map(drop),
            Origin::Local | Origin::Nobody => Ok(()),
        };
        let visitor = request.extensions().get::<Visitor>();
        Watchdog {
            stall_timeout: self.stall_timeout.as_std(),
            check_access: Box::new(check_access),
            connection: visitor.map(|visitor| visitor.calls.clone()).unwrap_or_default(),
        }
    }

    fn admit(&self, request: &Request) -> Result<Caller, Error> {
        let path = request.uri().path();
        let Some(right) = roles::right(path) else {
            let version = env!("CARGO_PKG_VERSION");
            return Err(Error::new(Code::Newer, format!("there is no method {}", shown(path)))
                .with_detail(format!("this coordinator has version {version}")));
        };
        let caller = match self.caller(request) {
            Ok(caller) => caller,
            // A joining member may present the certificate of an earlier membership.
            Err(_) if right == roles::MethodAccess::Anybody => Caller::Nobody,
            Err(error) => return Err(error),
        };
        let Some(least) = right.least() else { return Ok(caller) };
        match &caller {
            Caller::Local => Ok(caller),
            Caller::Member(member) if right.has(member.role) => Ok(caller),
            Caller::Member(member) => {
                let method = path.rsplit('/').next().unwrap_or_default();
                let message = format!("{} has the role {}", member.name, member.role);
                Err(Error::new(Code::Forbidden, message)
                    .with_detail(format!("{method} needs the role {least}"))
                    .with_help(format!("dagmar token create {least}    as an admin")))
            }
            Caller::Nobody => Err(nobody(request)),
        }
    }

    fn caller(&self, request: &Request) -> Result<Caller, Error> {
        let visitor = request.extensions().get::<Visitor>();
        if let Some(facts) = visitor.and_then(|visitor| visitor.certificate.as_deref()) {
            let caller = self.member(facts, now())?;
            let is_peer = matches!(&caller, Caller::Member(member) if member.role == Role::Peer);
            // A forwarded call is made on behalf of its original caller, who may be revoked.
            return match Origin::read(request.headers()).filter(|_| is_peer) {
                None => Ok(caller),
                Some(Origin::Local) => Ok(Caller::Local),
                Some(Origin::Nobody) => Ok(Caller::Nobody),
                Some(Origin::Member(facts)) => self.member(&facts, now()),
            };
        }
        let is_local = visitor.is_some_and(|visitor| visitor.is_local);
        let header = request.headers().get(header::AUTHORIZATION);
        match header {
            Some(header) if is_local && self.token.is(header.as_bytes()) => Ok(Caller::Local),
            _ => Ok(Caller::Nobody),
        }
    }

    /// Authenticates the holder of a certificate. The handshake has verified its signature, but not
    /// its validity period. The start of that period is ignored: otherwise a clock that went back
    /// would cut this coordinator off from everybody.
    fn member(&self, facts: &Facts, now: WallTime) -> Result<Caller, Error> {
        let off = |message: String| {
            Error::new(Code::Forbidden, message)
                .with_detail(format!("the coordinator's clock says {}", now.rfc3339()))
                .with_help(
                    "dagmar token create ROLE    on the coordinator's machine, for a new token",
                )
                .with_help("timedatectl set-ntp true    on the machine whose clock is off")
        };
        if now > facts.until {
            return Err(off(format!("your access ended at {}", facts.until.rfc3339())));
        }
        let is_peer = facts.member.as_ref().is_some_and(|member| member.role == Role::Peer);
        if !is_peer && !self.revocations.is_known() {
            return Err(Error::new(Code::Unreachable, "the coordinators have no leader yet")
                .with_help("the same again in a moment"));
        }
        if self.revocations.has(facts) {
            return Err(Error::new(Code::Forbidden, "you were removed from this cluster")
                .with_help("ask an admin for a new token: dagmar token create ROLE"));
        }
        match &facts.member {
            Some(member) if member.cluster == self.cluster => {
                // An external CA may have signed a name that could not be revoked.
                if !matches!(member.role, Role::Worker | Role::Peer) {
                    let refused = |error| Error { code: Code::Forbidden, ..error };
                    check_client_name(&member.name).map_err(refused)?;
                }
                Ok(Caller::Member(member.clone()))
            }
            _ => {
                Err(Error::new(Code::Forbidden, "your certificate names no member of this cluster")
                    .with_detail(format!("it needs the URI dagmar://{}/ROLE/NAME", self.cluster)))
            }
        }
    }
}

fn nobody(request: &Request) -> Error {
    let is_local = request.extensions().get::<Visitor>().is_some_and(|visitor| visitor.is_local);
    if is_local {
        return Error::new(Code::Forbidden, "the call carries no valid token")
            .with_help("--token-file FILE    with the file `token` of the coordinator's data");
    }
    let error = match request.headers().contains_key(header::AUTHORIZATION) {
        true => Error::new(Code::Forbidden, "the call shows a token that is not for programs"),
        false => Error::new(Code::Forbidden, "the call comes without a certificate or a token"),
    };
    error
        .with_help("dagmar token create ROLE    on the coordinator's machine; it says how to join")
        .with_help("dagmar token create ROLE --for PROGRAM    there, for `authorization: Bearer`")
}

/// An error response in the caller's protocol.
fn refusal(request: &Request, error: &Error) -> Response {
    if is_grpc(request) {
        return to_status(error).into_http::<Body>().map(axum::body::Body::new);
    }
    if json::is_call(request) {
        return json::refusal(error).map(axum::body::Body::new);
    }
    let status = match error.code {
        Code::Newer => StatusCode::NOT_FOUND,
        _ => StatusCode::FORBIDDEN,
    };
    (status, error.report() + "\n").into_response()
}

pub(crate) fn is_grpc(request: &Request) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests;
