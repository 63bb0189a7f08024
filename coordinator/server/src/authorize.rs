//! The middleware in front of all methods: authenticates the caller and checks its role.
//!
//! For each request, it finds the rule of the path, the credential and the namespace, and checks
//! them against this coordinator's view of the members. An admitted call counts against its
//! caller's quota, gets a memory allowance, and runs under a watchdog that ends it if the client
//! stalls or loses access. Refusals go to the audit log.

pub(crate) mod leased_namespaces;
mod paths;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_access::audit::{Outbox, calls};
use dagmar_access::auth::caller::{Caller, ClientAddress};
use dagmar_access::auth::credential::Credential;
use dagmar_access::auth::identify::{holder_of, identify};
use dagmar_access::auth::members::Members;
use dagmar_access::auth::rules;
use dagmar_access::auth::signed_url::is_signed_url;
use dagmar_api::client::connection::{CHALLENGE_HEADER, LocalToken, PROOF_HEADER, WORKER_HEADER};
use dagmar_daemon::budgets::connection_limits::ConnectionKind;
use dagmar_daemon::clock;
use dagmar_proto::audit::AuditedRequest;
use dagmar_proto::convert::to_status;
use dagmar_proto::json;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_raft_io::access_view::AccessView;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use dagmar_types::role::Role;
use dagmar_types::time::Span;
use http_body_util::Limited;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::service::Routes;

use crate::grpc::connections::ConnectionInfo;
use crate::grpc::forward::{BLOB_SERVICE, forwarded_address, forwarded_credential};
use crate::grpc::handlers::is_grpc;
use crate::grpc::memory::{RequestMemory, allowance_of, count_response, read_body};
use crate::grpc::quotas::{Permit, QuotaKind, Quotas};
use crate::grpc::watchdog::{self, Watchdog};
use crate::web;

/// The headers in which a proxy names its client. A request with one of them does not count as
/// local. They have no other effect, so forging them gains nothing.
const PROXY_HEADERS: [&str; 2] = ["forwarded", "x-forwarded-for"];

/// The largest unauthenticated request, so that anonymous callers cannot exhaust memory. Join
/// requests are far smaller.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 64 << 10;
const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the rest of a rejected request is drained. A stream may never end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

pub struct Authorizer {
    /// The token for clients on this machine.
    token: LocalToken,
    members: Arc<Members>,
    quotas: Quotas,
    memory: RequestMemory,
    /// The longest wait for a client in the middle of a call.
    stall_timeout: Span,
}

/// Everything about a request that decides whether it is allowed.
struct AccessRequest {
    rule: &'static MethodRule,
    credential: Credential,
    namespace: Namespace,
}

impl AccessRequest {
    fn check(&self, view: &AccessView) -> Result<Caller, Error> {
        let caller = identify(view, &self.credential, &self.namespace, clock::wall())?;
        rules::check(self.rule, &caller, &self.namespace, view)?;
        Ok(caller)
    }
}

/// Passes a request on with its [`Caller`], [`Namespace`], [`ClientAddress`] and
/// [`Allowance`](dagmar_daemon::budgets::allowance::Allowance) in the extensions, or refuses it.
async fn auth_middleware(
    State((authorizer, audit)): State<(Arc<Authorizer>, Outbox)>,
    mut request: Request,
    next: Next,
) -> Response {
    let (access, permit) = match authorizer.admit(&mut request).await {
        Ok(admitted) => admitted,
        Err(error) => return refuse(&audit, request, error).await,
    };
    let caller = Caller::of(request.extensions());
    // Health checks and metrics are served regardless, because they show which limit is reached.
    if let Err(error) = authorizer.admit_connection(&request, &caller)
        && access.rule.scope != Scope::Public
        && !paths::is_diagnostic(access.rule)
    {
        return refuse(&audit, request, error).await;
    }
    let allowance = authorizer
        .memory
        .open(Some(access.rule), request.extensions());
    request.extensions_mut().insert(allowance);
    let proof = authorizer.challenge_response(&request);
    let mut response = match caller {
        Caller::Anonymous => serve_anonymous(request, next).await,
        _ if caller.is_peer() => next.run(request).await,
        _ => {
            authorizer
                .watchdog(&request, access)
                .serve(request, permit, next)
                .await
        }
    };

    if let Some(proof) = proof {
        response.headers_mut().insert(PROOF_HEADER, proof);
    }
    response
}

/// Answers every request that is not admitted. Its extensions have what is known about the caller.
async fn refuse(audit: &Outbox, request: Request, error: Error) -> Response {
    let response = error_response(&request, &error);
    let is_grpc = is_grpc(&request);
    let (head, body) = request.into_parts();

    // Some clients treat a response as broken if it arrives before their request ends.
    let body = timeout(DRAIN_TIMEOUT, to_bytes(body, ANONYMOUS_REQUEST_BYTES_MAX)).await;
    let path = head.uri.path();
    // There is no leader to check the credential, or no room for the connection. Neither is a
    // denial of access, so there is nothing to audit.
    if error.code == Code::Unreachable {
        tracing::debug!(path, "request temporarily rejected: {error}");
        return response;
    }

    let mut record = calls::record_of(paths::rule_of(path), &head.extensions);
    let is_caller_known = !record.caller.is_empty();
    if let Ok(Ok(body)) = body
        && let Some(audited) = AuditedRequest::of_method(path)
        && is_caller_known
    {
        let details = if is_grpc {
            audited.read_grpc(&body)
        } else {
            audited.read_json(&body)
        };
        record.details = details.unwrap_or_default();
    }
    calls::record_error(audit, record, &error).await;
    response
}

fn limit_body(request: Request) -> Request {
    request.map(|body| axum::body::Body::new(Limited::new(body, ANONYMOUS_REQUEST_BYTES_MAX)))
}

/// Buffers the whole request first. Anonymous callers have no quota, so a stalled request must not
/// tie up a handler or a connection to the leader.
async fn serve_anonymous(request: Request, next: Next) -> Response {
    let (head, body) = limit_body(request).into_parts();
    let body = read_body(body, allowance_of(&head.extensions));
    let error = match timeout(ANONYMOUS_REQUEST_TIMEOUT, body).await {
        Ok(Ok(body)) => return next.run(Request::from_parts(head, body.into())).await,
        Ok(Err(error)) if error.code == Code::Busy => error,
        _ => Error::new(Code::Usage, "the request is too large or timed out").with_detail(format!(
            "without credentials, the limit is {ANONYMOUS_REQUEST_BYTES_MAX} bytes"
        )),
    };

    error_response(
        &Request::from_parts(head, axum::body::Body::empty()),
        &error,
    )
}

impl Authorizer {
    pub fn new(
        members: Arc<Members>,
        token: LocalToken,
        stall_timeout: Span,
        memory_bytes: u64,
    ) -> Authorizer {
        Authorizer {
            token,
            members,
            quotas: Quotas::default(),
            memory: RequestMemory::new(memory_bytes),
            stall_timeout,
        }
    }

    /// Installs the middleware in front of all routes.
    pub fn wrap(self, routes: Router, audit: Outbox) -> Routes {
        let routes = routes.layer(from_fn(count_response));
        Routes::from(routes.layer(from_fn_with_state((Arc::new(self), audit), auth_middleware)))
    }

    /// Responds to the challenge with which a local client verifies that this process knows the
    /// token, before the client reveals it.
    fn challenge_response(&self, request: &Request) -> Option<HeaderValue> {
        let connection = local_connection(request)?;
        let challenge = request.headers().get(CHALLENGE_HEADER)?;
        HeaderValue::from_str(
            &self
                .token
                .proof(challenge.as_bytes(), connection.local_address),
        )
        .ok()
    }

    /// Admits or refuses a request. The permit counts the call against its caller's quota.
    ///
    /// The address, the namespace and the caller go into the request's extensions as soon as each
    /// is known, because the audit record of a refusal needs them too.
    async fn admit(&self, request: &mut Request) -> Result<(AccessRequest, Option<Permit>), Error> {
        // `Caller::of` defaults to the local user, who must not be blamed for an early refusal.
        request.extensions_mut().insert(Caller::Anonymous);
        if let Some(address) = client_address(request) {
            request.extensions_mut().insert(address);
        }

        let access = match self.read_access_request(request) {
            Ok(access) => access,
            Err(error) => {
                let credential = self.credential(request).unwrap_or(Credential::None);
                self.name_refused_caller(request, &credential);
                return Err(error);
            }
        };
        request.extensions_mut().insert(access.namespace.clone());

        let caller = match self.decide(&access).await {
            Ok(caller) => caller,
            Err(error) => {
                self.name_refused_caller(request, &access.credential);
                return Err(error);
            }
        };
        request.extensions_mut().insert(caller.clone());
        if let Caller::Member(identity) = &caller {
            self.members.register_if_external(identity);
        }
        let permit = self.acquire_permit(access.rule, &caller)?;
        Ok((access, permit))
    }

    fn name_refused_caller(&self, request: &mut Request, credential: &Credential) {
        if let Some(holder) = holder_of(&self.members.view(), credential) {
            request.extensions_mut().insert(holder);
        }
    }

    fn read_access_request(&self, request: &Request) -> Result<AccessRequest, Error> {
        let path = request.uri().path();
        let Some(rule) = paths::rule_of(path) else {
            let version = env!("CARGO_PKG_VERSION");
            return Err(
                Error::new(Code::Newer, format!("unknown method {}", sanitize(path)))
                    .with_detail(format!("this coordinator runs version {version}")),
            );
        };

        let (presented, namespace) = if is_signed_url(path) {
            // Its creator's quota, roles and revocation apply, as for any other download.
            let grant = self
                .members
                .authority
                .tokens
                .url_signer
                .verify(request.uri(), clock::wall())?;
            (
                Ok(Credential::parse(&grant.creator)),
                Namespace::from_field(&grant.namespace)?,
            )
        } else {
            (self.credential(request), requested_namespace(request)?)
        };

        let is_public = rule.scope == Scope::Public;
        let credential = match presented {
            Ok(Credential::None) | Err(_) if is_public => Credential::None,
            Ok(Credential::None) => return Err(unauthenticated_error(request)),
            Ok(credential) => credential,
            Err(error) => return Err(error),
        };

        Ok(AccessRequest {
            rule,
            credential,
            namespace,
        })
    }

    /// The connection's client certificate, or else the request's bearer token. A missing or
    /// invalid token gives `Credential::None`. Fails only for a certificate that names no member of
    /// this cluster.
    fn credential(&self, request: &Request) -> Result<Credential, Error> {
        let authority = &self.members.authority;
        let connection = ConnectionInfo::of(request);
        if let Some(claims) = connection.and_then(|connection| connection.certificate.as_deref()) {
            let holder = claims
                .member
                .clone()
                .filter(|member| member.cluster == authority.cluster())
                .ok_or_else(|| foreign_certificate_error(authority.cluster()))?;
            let is_peer = holder.role == Role::Peer && claims.not_after >= clock::wall();
            // A follower forwards calls under its own certificate, and names the real caller in a
            // header. From anybody else, that header is ignored.
            if is_peer && let Some(forwarded) = forwarded_credential(request.headers()) {
                return Ok(forwarded);
            }
            return Ok(Credential::Certificate {
                holder,
                expires_at: claims.not_after,
            });
        }

        let Some(header) = request.headers().get(header::AUTHORIZATION) else {
            return Ok(Credential::None);
        };
        if local_connection(request).is_some() && self.token.matches(header.as_bytes()) {
            return Ok(Credential::LocalToken);
        }

        let token = header
            .to_str()
            .ok()
            .and_then(|header| header.strip_prefix("Bearer "));
        Ok(token
            .and_then(|token| authority.tokens.verify_api_token(token))
            .unwrap_or(Credential::None))
    }

    /// Checks a request against this coordinator's view. If the answer could be due to a stale
    /// view, catches up with the leader and checks again.
    async fn decide(&self, access: &AccessRequest) -> Result<Caller, Error> {
        let decision = access.check(&self.members.view());
        if access.rule.scope == Scope::Public {
            // A public method treats a refused credential like a missing one. For example, a member
            // that joins again may still present its revoked certificate.
            return Ok(decision.unwrap_or(Caller::Anonymous));
        }

        // Health checks and metrics must work without a leader, so a stale view will do for them.
        let must_know_revocations =
            access.credential.is_revocable() && !paths::is_diagnostic(access.rule);
        // A coordinator that has just started may have missed revocations.
        let may_miss_revocation = must_know_revocations && !self.members.has_caught_up();
        if decision.is_ok() && !may_miss_revocation {
            return decision;
        }

        // A refusal may be wrong too: the token, the role or the namespace may be newer than what
        // this coordinator has applied.
        match self.members.catch_up().await {
            Err(no_leader) if must_know_revocations => Err(no_leader),
            _ => access.check(&self.members.view()),
        }
    }

    /// Counts a call against its member. The local token has no quota: all workers of this machine
    /// share it, and its holder owns the coordinator anyway.
    fn acquire_permit(&self, rule: &MethodRule, caller: &Caller) -> Result<Option<Permit>, Error> {
        let kind = if rule.may_idle {
            QuotaKind::PermanentStream
        } else if rule.is_stream {
            QuotaKind::Stream
        } else {
            QuotaKind::Call
        };
        match caller {
            Caller::Member(member) if member.role != Role::Peer => {
                self.quotas.acquire(member, kind).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Counts a connection against the limits of its first authenticated caller. Fails if the
    /// coordinator has no room for another connection of that kind.
    fn admit_connection(&self, request: &Request, caller: &Caller) -> Result<(), Error> {
        let connection = ConnectionInfo::of(request);
        let Some(connection) =
            connection.filter(|connection| connection.reservation.is_unauthenticated())
        else {
            return Ok(());
        };

        let permit = match caller {
            Caller::Anonymous => return Ok(()),
            // A peer's connection carries the calls of many members, so it counts against none.
            _ if connection.is_peer() => {
                connection.reservation.admit_peer();
                return Ok(());
            }
            Caller::Local => None,
            Caller::Member(member) => {
                let limit = connection.reservation.limit_per_member();
                let permit = self
                    .quotas
                    .acquire_up_to(member, QuotaKind::Connection, limit);
                let Ok(permit) = permit else {
                    // The connection stays unauthenticated, so it is closed soon.
                    return Ok(());
                };
                Some(permit)
            }
        };
        connection
            .reservation
            .admit(connection_kind(request, caller))?;
        if let Some(permit) = permit {
            connection.permit.get_or_init(|| permit);
        }
        Ok(())
    }

    /// The watchdog checks the credentials of this call, not those of its connection: one
    /// connection may carry several tokens, or the forwarded calls of many members.
    fn watchdog(&self, request: &Request, access: AccessRequest) -> Watchdog {
        let members = self.members.clone();
        let may_idle = access.rule.may_idle;
        let check_access = move || access.check(&members.view()).map(drop);
        let connection = ConnectionInfo::of(request);
        let check_interval = if may_idle && connection.is_some_and(ConnectionInfo::is_worker) {
            watchdog::WORKER_STREAM_CHECK_INTERVAL
        } else {
            watchdog::CHECK_INTERVAL
        };
        Watchdog {
            check_interval,
            stall_timeout: self.stall_timeout.as_std(),
            may_idle,
            check_access: Box::new(check_access),
            connection: connection
                .map(|connection| connection.calls.clone())
                .unwrap_or_default(),
        }
    }
}

/// The kind of a connection, judged by its first authenticated call.
fn connection_kind(request: &Request, caller: &Caller) -> ConnectionKind {
    let is_transfer = request.uri().path().starts_with(BLOB_SERVICE);
    let is_worker = match caller {
        Caller::Member(member) => member.role == Role::Worker,
        // The workers and the user of this machine share one token.
        Caller::Local => is_transfer || request.headers().contains_key(WORKER_HEADER),
        Caller::Anonymous => false,
    };

    if is_worker && is_transfer {
        ConnectionKind::Transfer
    } else if is_worker {
        ConnectionKind::Worker
    } else if caller.cluster_role() == Some(Role::Admin) {
        ConnectionKind::Admin
    } else {
        ConnectionKind::Client
    }
}

fn client_address(request: &Request) -> Option<ClientAddress> {
    let connection = ConnectionInfo::of(request)?;
    if let Some(forwarded) = forwarded_address(request.headers())
        && connection.is_peer()
    {
        return Some(forwarded);
    }
    Some(ClientAddress(connection.address))
}

/// A link cannot set a header, so a download can also name its namespace in the query.
fn requested_namespace(request: &Request) -> Result<Namespace, Error> {
    let parameter = match request.uri().query() {
        Some(query) if web::is_download(request.uri().path()) => query
            .split('&')
            .find_map(|pair| pair.strip_prefix("namespace=")),
        _ => None,
    };
    let header = request
        .headers()
        .get(NAMESPACE_HEADER)
        .map(HeaderValue::as_bytes);
    let name = parameter.map(str::as_bytes).or(header).unwrap_or_default();
    Namespace::from_field(&String::from_utf8_lossy(name))
}

fn foreign_certificate_error(cluster: &str) -> Error {
    Error::new(
        Code::Forbidden,
        "your certificate does not identify a member of this cluster",
    )
    .with_detail(format!(
        "the certificate must contain the URI dagmar://{cluster}/ROLE/NAME"
    ))
}

/// The connection of a caller on this machine. A proxy on this machine connects over loopback too,
/// but on behalf of callers elsewhere.
fn local_connection(request: &Request) -> Option<&ConnectionInfo> {
    let is_proxied = PROXY_HEADERS
        .iter()
        .any(|name| request.headers().contains_key(*name));
    let connection = ConnectionInfo::of(request);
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
        .with_help("dagmar token create ROLE --name NAME    as an admin, shows how to join")
        .with_help(
            "dagmar token create ROLE --for PROGRAM    creates an API token for `authorization: \
             Bearer`",
        )
}

/// An error response in the caller's protocol.
fn error_response(request: &Request, error: &Error) -> Response {
    if is_grpc(request) {
        return to_status(error)
            .into_http::<Body>()
            .map(axum::body::Body::new);
    }

    if json::is_call(request) {
        return json::error_response(error).map(axum::body::Body::new);
    }
    let status = match error.code {
        // An unknown path has this code, because a newer version may know it.
        Code::Newer => StatusCode::NOT_FOUND,
        Code::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::FORBIDDEN,
    };
    (status, error.report() + "\n").into_response()
}

#[cfg(test)]
mod tests;
