//! The middleware in front of all methods: authenticates the caller and checks its role.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_client::connection::{CHALLENGE_HEADER, CertificateClaims, LocalToken, PROOF_HEADER};
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::member::{MemberName, Role};
use dagmar_common::time::{Span, WallTime};
use dagmar_daemon::clock;
use dagmar_proto::convert::to_status;
use dagmar_proto::json;
use http_body_util::Limited;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::service::Routes;

use super::roles;
use crate::auth::authority::{CertificateAuthority, TokenIssuer, check_client_name};
use crate::auth::caller::Caller;
use crate::auth::revocations::Revocations;
use crate::grpc::connections::ConnectionInfo;
use crate::grpc::forward::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT, OriginalCaller};
use crate::grpc::quotas::{Permit, QuotaKind, Quotas};
use crate::grpc::watchdog::Watchdog;
use crate::web;

/// The headers in which a proxy names its client. They can only reduce what a caller may do.
const PROXY_HEADERS: [&str; 2] = ["forwarded", "x-forwarded-for"];

pub struct Authorizer {
    /// The token for clients on this machine.
    pub token: LocalToken,
    /// The cluster id.
    pub cluster: String,
    /// Verifies API tokens.
    pub tokens: Arc<TokenIssuer>,
    pub revocations: Arc<Revocations>,
    pub quotas: Quotas,
    /// The longest wait for a client in the middle of a call.
    pub stall_timeout: Span,
}

/// Passes a request on with its [`Caller`] in the extensions, or rejects it.
async fn auth_middleware(
    State(authorizer): State<Arc<Authorizer>>,
    mut request: Request,
    next: Next,
) -> Response {
    authorizer.apply_api_token(&mut request);
    let applied = authorizer.apply_signed_url(&mut request);
    // A coordinator that has just started must first get the revocations from the leader.
    let started_at = Instant::now();
    let mut authorized = applied.and_then(|()| authorizer.authorize(&request));
    while is_not_ready(&authorized) && started_at.elapsed() < LEADER_TIMEOUT {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        authorized = authorizer.authorize(&request);
    }
    match authorized.and_then(|caller| Ok((authorizer.acquire_permit(&request, &caller)?, caller)))
    {
        Ok((permit, caller)) => {
            authorizer.mark_authenticated(&request, &caller);
            request.extensions_mut().insert(caller.clone());
            let proof = authorizer.challenge_response(&request);
            let mut response = match caller {
                Caller::Anonymous => serve_anonymous(request, next).await,
                Caller::Member(member) if member.role == Role::Peer => next.run(request).await,
                _ => authorizer.watchdog(&request).serve(request, permit, next).await,
            };
            if let Some(proof) = proof {
                response.headers_mut().insert(PROOF_HEADER, proof);
            }
            response
        }
        Err(error) => {
            let address =
                request.extensions().get::<ConnectionInfo>().map(|connection| connection.address);
            let path = request.uri().path();
            match error.code {
                Code::Unreachable | Code::Busy => {
                    tracing::debug!(?address, path, "request temporarily rejected: {error}")
                }
                _ => tracing::info!(?address, path, "refused: {error}"),
            }
            let response = error_response(&request, &error);
            // Some clients treat a response as broken if it arrives before their request ends.
            let drain = to_bytes(request.into_body(), ANONYMOUS_REQUEST_BYTES_MAX);
            let _ = timeout(DRAIN_TIMEOUT, drain).await;
            response
        }
    }
}

fn is_not_ready(authorized: &Result<Caller, Error>) -> bool {
    authorized.as_ref().is_err_and(|error| error.code == Code::Unreachable)
}

/// The largest unauthenticated request, so that anonymous callers cannot exhaust memory. Join
/// requests are far smaller.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 64 << 10;
const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the rest of a rejected request is drained. A stream may never end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a download may continue after its signed URL has expired.
const SIGNED_DOWNLOAD_TIMEOUT: Span = Span::from_secs(24 * 3_600);

fn limit_body(request: Request) -> Request {
    request.map(|body| axum::body::Body::new(Limited::new(body, ANONYMOUS_REQUEST_BYTES_MAX)))
}

/// Buffers the whole request first. Anonymous callers have no quota, so a stalled request must not
/// tie up a handler or a connection to the leader.
async fn serve_anonymous(request: Request, next: Next) -> Response {
    let (head, body) = limit_body(request).into_parts();
    let body = timeout(ANONYMOUS_REQUEST_TIMEOUT, to_bytes(body, usize::MAX)).await;
    let Ok(Ok(body)) = body else {
        let error = Error::new(Code::Usage, "the request is too large or timed out");
        return error_response(&Request::from_parts(head, axum::body::Body::empty()), &error);
    };
    next.run(Request::from_parts(head, body.into())).await
}

impl Authorizer {
    pub fn new(
        authority: &CertificateAuthority,
        token: LocalToken,
        revocations: Arc<Revocations>,
        stall_timeout: Span,
    ) -> Authorizer {
        let (cluster, tokens) = (authority.cluster().to_owned(), authority.tokens.clone());
        Authorizer { token, cluster, tokens, revocations, quotas: Quotas::default(), stall_timeout }
    }

    /// Installs the middleware in front of all routes.
    pub fn wrap(self, routes: Router) -> Routes {
        Routes::from(routes.layer(from_fn_with_state(Arc::new(self), auth_middleware)))
    }

    /// Responds to the challenge with which a local client verifies that this process knows the
    /// token, before the client reveals it.
    fn challenge_response(&self, request: &Request) -> Option<HeaderValue> {
        let connection = local_connection(request)?;
        let challenge = request.headers().get(CHALLENGE_HEADER)?;
        HeaderValue::from_str(&self.token.proof(challenge.as_bytes(), connection.local_address))
            .ok()
    }

    /// Treats an API token as a certificate for this call.
    fn apply_api_token(&self, request: &mut Request) {
        // Otherwise an API client could get a certificate that outlives its token.
        if request.uri().path() == roles::RENEW {
            return;
        }
        let header =
            request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header.and_then(|header| header.strip_prefix("Bearer "));
        let claims = token.and_then(|token| self.tokens.verify_api_token(&self.cluster, token));
        let connection = request.extensions_mut().get_mut::<ConnectionInfo>();
        if let (Some(claims), Some(connection)) = (claims, connection)
            && connection.certificate.is_none()
        {
            connection.certificate = Some(Arc::new(claims));
        }
    }

    /// Treats a signed URL as a viewer's certificate in the name of its creator, for this request.
    /// So quotas, revocation and forwarding work as for any other download.
    fn apply_signed_url(&self, request: &mut Request) -> Result<(), Error> {
        if !web::is_signed_url(request.uri().path()) {
            return Ok(());
        }
        let grant = self.tokens.url_signer.verify(request.uri(), clock::wall())?;
        let not_before = WallTime(grant.created_at);
        let not_after = grant.expires_at().plus(SIGNED_DOWNLOAD_TIMEOUT);
        let (cluster, name) = (self.cluster.clone(), grant.creator);
        let member = Some(MemberName { cluster, role: Role::Viewer, name });
        if let Some(connection) = request.extensions_mut().get_mut::<ConnectionInfo>() {
            let claims = CertificateClaims { member, not_before, not_after };
            connection.certificate = Some(Arc::new(claims));
        }
        Ok(())
    }

    /// Counts a call against its member. The local token has no quota: all workers of this machine
    /// share it, and its holder owns the coordinator anyway.
    fn acquire_permit(&self, request: &Request, caller: &Caller) -> Result<Option<Permit>, Error> {
        let is_stream = roles::is_stream(request.uri().path());
        let resource = if is_stream { QuotaKind::Stream } else { QuotaKind::Call };
        match caller {
            Caller::Member(member) if member.role != Role::Peer => {
                self.quotas.acquire(member, resource).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Marks the connection as authenticated, unless the member is over its connection quota.
    fn mark_authenticated(&self, request: &Request, caller: &Caller) {
        let connection = request.extensions().get::<ConnectionInfo>();
        let Some(connection) = connection.filter(|connection| connection.slot.is_unauthenticated())
        else {
            return;
        };
        match caller {
            Caller::Anonymous => {}
            Caller::Member(member) if !connection.is_peer() => {
                if let Ok(permit) = self.quotas.acquire(member, QuotaKind::Connection) {
                    connection.slot.mark_authenticated(Some(permit));
                }
            }
            _ => connection.slot.mark_authenticated(None),
        }
    }

    /// The watchdog checks the credentials of this call, not those of its connection: one
    /// connection may carry several tokens, or the forwarded calls of many members.
    fn watchdog(self: &Arc<Self>, request: &Request) -> Watchdog {
        let (authorizer, origin) = (self.clone(), OriginalCaller::of(request));
        let check_access = move || match &origin {
            OriginalCaller::Member(claims) => {
                authorizer.authenticate_member(claims, clock::wall()).map(drop)
            }
            OriginalCaller::Local | OriginalCaller::Anonymous => Ok(()),
        };
        let connection = request.extensions().get::<ConnectionInfo>();
        Watchdog {
            stall_timeout: self.stall_timeout.as_std(),
            check_access: Box::new(check_access),
            connection: connection.map(|connection| connection.calls.clone()).unwrap_or_default(),
        }
    }

    fn authorize(&self, request: &Request) -> Result<Caller, Error> {
        let path = request.uri().path();
        let Some(access) = roles::required_access(path) else {
            let version = env!("CARGO_PKG_VERSION");
            return Err(Error::new(Code::Newer, format!("unknown method {}", sanitize(path)))
                .with_detail(format!("this coordinator runs version {version}")));
        };
        let caller = match self.authenticate(request) {
            Ok(caller) => caller,
            // A joining member may present the certificate of an earlier membership.
            Err(_) if access == roles::MethodAccess::Public => Caller::Anonymous,
            // Valid credentials, but revocations are unknown until there is a leader. So is the rest
            // of the state: the caller learns only about this process.
            Err(error) if error.code == Code::Unreachable && roles::is_diagnostic(path) => {
                return Ok(Caller::Anonymous);
            }
            Err(error) => return Err(error),
        };
        let Some(min_role) = access.min_role() else { return Ok(caller) };
        match &caller {
            Caller::Local => Ok(caller),
            Caller::Member(member) if access.allows(member.role) => Ok(caller),
            Caller::Member(member) => {
                let method = path.rsplit('/').next().unwrap_or_default();
                let message = format!("{} has the role {}", member.name, member.role);
                Err(Error::new(Code::Forbidden, message)
                    .with_detail(format!("{method} requires the role {min_role}"))
                    .with_help(format!("dagmar token create {min_role}    as an admin")))
            }
            Caller::Anonymous => Err(unauthenticated_error(request)),
        }
    }

    fn authenticate(&self, request: &Request) -> Result<Caller, Error> {
        let connection = request.extensions().get::<ConnectionInfo>();
        if let Some(claims) = connection.and_then(|connection| connection.certificate.as_deref()) {
            let caller = self.authenticate_member(claims, clock::wall())?;
            let is_peer = matches!(&caller, Caller::Member(member) if member.role == Role::Peer);
            // A forwarded call is made on behalf of its original caller, who may be revoked.
            return match OriginalCaller::from_headers(request.headers()).filter(|_| is_peer) {
                None => Ok(caller),
                Some(OriginalCaller::Local) => Ok(Caller::Local),
                Some(OriginalCaller::Anonymous) => Ok(Caller::Anonymous),
                Some(OriginalCaller::Member(claims)) => {
                    self.authenticate_member(&claims, clock::wall())
                }
            };
        }
        let is_local = local_connection(request).is_some();
        let header = request.headers().get(header::AUTHORIZATION);
        match header {
            Some(header) if is_local && self.token.matches(header.as_bytes()) => Ok(Caller::Local),
            _ => Ok(Caller::Anonymous),
        }
    }

    /// Authenticates the holder of a certificate. The handshake has verified its signature, but not
    /// its validity period. The start of that period is ignored: otherwise a clock that went back
    /// would cut this coordinator off from everybody.
    fn authenticate_member(
        &self,
        claims: &CertificateClaims,
        now: WallTime,
    ) -> Result<Caller, Error> {
        let clock_error = |message: String| {
            Error::new(Code::Forbidden, message)
                .with_detail(format!("the coordinator's current time is {}", now.rfc3339()))
                .with_help(
                    "dagmar token create ROLE    creates a new token; run it on a coordinator's machine",
                )
                .with_help("timedatectl set-ntp true    on the machine whose clock is wrong")
        };
        if now > claims.not_after {
            return Err(clock_error(format!(
                "your credentials expired at {}",
                claims.not_after.rfc3339()
            )));
        }
        let member = claims.member.as_ref().filter(|member| member.cluster == self.cluster);
        if member.is_some_and(|member| member.role != Role::Peer) && !self.revocations.is_loaded() {
            return Err(Error::new(Code::Unreachable, "the cluster has no leader yet")
                .with_help("try again in a moment"));
        }
        if self.revocations.is_revoked(claims) {
            return Err(Error::new(Code::Forbidden, "you were removed from this cluster")
                .with_help("ask an admin for a new token: dagmar token create ROLE"));
        }
        match &claims.member {
            Some(member) if member.cluster == self.cluster => {
                // An external CA may have signed a name that could not be revoked.
                if !matches!(member.role, Role::Worker | Role::Peer) {
                    let refused = |error| Error { code: Code::Forbidden, ..error };
                    check_client_name(&member.name).map_err(refused)?;
                }
                Ok(Caller::Member(member.clone()))
            }
            _ => Err(Error::new(
                Code::Forbidden,
                "your certificate does not identify a member of this cluster",
            )
            .with_detail(format!(
                "the certificate must contain the URI dagmar://{}/ROLE/NAME",
                self.cluster
            ))),
        }
    }
}

/// The connection of a caller on this machine. A proxy on this machine connects over loopback too,
/// but on behalf of callers elsewhere.
fn local_connection(request: &Request) -> Option<&ConnectionInfo> {
    let is_proxied = PROXY_HEADERS.iter().any(|name| request.headers().contains_key(*name));
    let connection = request.extensions().get::<ConnectionInfo>();
    connection.filter(|connection| connection.is_local && !is_proxied)
}

fn unauthenticated_error(request: &Request) -> Error {
    if local_connection(request).is_some() {
        return Error::new(Code::Forbidden, "the request has no valid token").with_help(
            "--token-file FILE    with the file `token` in the coordinator's data directory",
        );
    }
    let error = if request.headers().contains_key(header::AUTHORIZATION) {
        Error::new(Code::Forbidden, "the bearer token is not a valid API token")
    } else {
        Error::new(Code::Forbidden, "the request has no certificate or token")
    };
    error
        .with_help(
            "dagmar token create ROLE    shows how to join; run it on a coordinator's machine",
        )
        .with_help(
            "dagmar token create ROLE --for PROGRAM    creates an API token for `authorization: \
             Bearer`",
        )
}

/// An error response in the caller's protocol.
fn error_response(request: &Request, error: &Error) -> Response {
    if is_grpc(request) {
        return to_status(error).into_http::<Body>().map(axum::body::Body::new);
    }
    if json::is_call(request) {
        return json::error_response(error).map(axum::body::Body::new);
    }
    let status = match error.code {
        Code::Newer => StatusCode::NOT_FOUND,
        _ => StatusCode::FORBIDDEN,
    };
    (status, error.report() + "\n").into_response()
}

pub(crate) fn is_grpc(request: &Request) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests;
