//! Followers forward leader-only calls to the leader, along with the caller's identity.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_client::connection::{CertificateClaims, FORWARDED_HEADER};
use dagmar_common::error::{Code, Error};
use dagmar_common::member::{MemberName, Role};
use dagmar_common::time::WallTime;
use dagmar_proto::convert::to_status;
use tokio::time::Instant;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use super::connections::ConnectionInfo;
use crate::auth::caller::Caller;
use crate::auth::roles;
use crate::grpc::leader_streams::{LEADERLESS_TIMEOUT, end_when_leaderless};
use crate::raft::peers::{LeaderLocation, PeerNetwork, Roster};

/// Identifies the caller of a forwarded call. Trusted only from other coordinators.
const CALLER_HEADER: &str = "dagmar-caller";
/// How many times a call has been forwarded.
const HOPS_HEADER: &str = "dagmar-hops";
/// The second coordinator on the way may reach a leader that the first cannot.
const HOPS_MAX: usize = 2;
/// How long a call waits for a leader. An election takes one or two seconds.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long without a leader, the call is routed through another coordinator.
const DETOUR_DELAY: Duration = Duration::from_secs(2);

/// The caller of a forwarded call, as authenticated by the first coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OriginalCaller {
    Local,
    Anonymous,
    Member(CertificateClaims),
}

#[derive(Clone)]
pub struct Forwarder {
    pub roster: Arc<Roster>,
    pub network: Arc<PeerNetwork>,
}

impl Forwarder {
    /// Installs the forwarding middleware.
    pub fn wrap(self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(self, forward))
    }

    fn is_leader_only(&self, request: &Request) -> bool {
        let path = request.uri().path();
        roles::is_leader_only(path)
            || (path == roles::STORE_LOGS && request.headers().contains_key(FORWARDED_HEADER))
            || (path.starts_with(roles::BLOB_SERVICE) && self.roster.store_error().is_some())
    }

    /// Waits for a reachable leader, up to a timeout.
    async fn wait_for_leader(&self, hops: usize) -> Result<Route, Error> {
        let started_at = Instant::now();
        let mut last_error = no_leader_error();
        while started_at.elapsed() < LEADER_TIMEOUT {
            match self.roster.leader() {
                LeaderLocation::Local => return Ok(Route::Local),
                // The sender will learn of the new leader shortly.
                LeaderLocation::Remote(_) if hops >= HOPS_MAX => return Err(no_leader_error()),
                LeaderLocation::Remote(address) => {
                    match self.network.forwarding_channel(&address).await {
                        Ok(channel) => return Ok(Route::Remote(channel)),
                        // A new leader will be elected shortly.
                        Err(error) => last_error = leader_unreachable_error(&error.message),
                    }
                }
                LeaderLocation::Unknown if hops == 0 && started_at.elapsed() > DETOUR_DELAY => {
                    if let Some(channel) = self.reachable_peer().await {
                        return Ok(Route::Remote(channel));
                    }
                }
                LeaderLocation::Unknown => {}
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
        Err(last_error)
    }

    /// A reachable coordinator that may know the leader.
    async fn reachable_peer(&self) -> Option<Channel> {
        let members = self.roster.members().into_iter();
        let others = members
            .filter(|member| member.replica != self.roster.local_id() && member.is_reachable);
        for address in others.filter_map(|member| member.address) {
            if let Ok(channel) = self.network.forwarding_channel(&address).await {
                return Some(channel);
            }
        }
        None
    }
}

/// The coordinator that serves a call.
enum Route {
    Local,
    Remote(Channel),
}

async fn send(mut leader: Channel, request: Request, hops: usize) -> Result<Response, Error> {
    let caller = OriginalCaller::of(&request).to_header();
    let (parts, body) = request.into_parts();
    let mut request = axum::http::Request::new(tonic::body::Body::new(body));
    (*request.method_mut(), *request.uri_mut()) = (parts.method, parts.uri);
    *request.headers_mut() = parts.headers;
    request.headers_mut().remove(header::AUTHORIZATION);
    request.headers_mut().insert(CALLER_HEADER, caller);
    request.headers_mut().insert(HOPS_HEADER, HeaderValue::from(hops + 1));
    let ready = leader.ready().await.map_err(|error| leader_unreachable_error(&error))?;
    let mut response =
        ready.call(request).await.map_err(|error| leader_unreachable_error(&error))?;
    response.headers_mut().insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
    Ok(response.map(Body::new))
}

fn leader_unreachable_error(cause: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Unreachable, "the cluster's leader is not responding")
        .with_detail(cause.to_string())
        .with_help("try again once the other coordinators have elected a new leader")
}

fn no_leader_error() -> Error {
    Error::new(Code::Unreachable, "the cluster has no leader")
        .with_detail("a majority of the coordinators must be running and able to reach each other")
        .with_help("dagmar cluster members")
}

async fn forward(State(forwarder): State<Forwarder>, request: Request, next: Next) -> Response {
    if !forwarder.is_leader_only(&request) {
        return next.run(request).await;
    }
    let hops = hops(request.headers());
    let result = match forwarder.wait_for_leader(hops).await {
        Ok(Route::Local) => tokio::select! {
            response = next.run(request) => Ok(response.map(|body| end_when_leaderless(forwarder.roster.clone(), body))),
            // Cut off from its peers, this coordinator would never learn the outcome.
            () = forwarder.roster.wait_until_leaderless(LEADERLESS_TIMEOUT) => Err(no_leader_error()),
        },
        Ok(Route::Remote(leader)) => send(leader, request, hops).await,
        Err(error) => Err(error),
    };
    result.unwrap_or_else(|error| {
        to_status(&error).into_http::<tonic::body::Body>().map(Body::new).into_response()
    })
}

fn hops(headers: &HeaderMap) -> usize {
    let count = headers.get(HOPS_HEADER).and_then(|hops| hops.to_str().ok()?.parse().ok());
    count.unwrap_or(0)
}

impl OriginalCaller {
    pub fn of(request: &Request) -> OriginalCaller {
        let connection = request.extensions().get::<ConnectionInfo>();
        let claims = connection.and_then(|connection| connection.certificate.as_deref());
        OriginalCaller::resolve(request.headers(), request.extensions().get::<Caller>(), claims)
    }

    /// The original caller: the one named in the headers if the certificate is a coordinator's,
    /// otherwise the authenticated one.
    fn resolve(
        headers: &HeaderMap,
        caller: Option<&Caller>,
        certificate: Option<&CertificateClaims>,
    ) -> OriginalCaller {
        let is_peer = |claims: &&CertificateClaims| {
            claims.member.as_ref().is_some_and(|member| member.role == Role::Peer)
        };
        if let Some(origin) =
            certificate.filter(is_peer).and_then(|_| OriginalCaller::from_headers(headers))
        {
            return origin;
        }
        match (caller, certificate) {
            (Some(Caller::Local), _) => OriginalCaller::Local,
            (Some(Caller::Member(_)), Some(claims)) => OriginalCaller::Member(claims.clone()),
            _ => OriginalCaller::Anonymous,
        }
    }

    fn to_header(&self) -> HeaderValue {
        let text = match self {
            OriginalCaller::Local => "local".to_owned(),
            OriginalCaller::Member(CertificateClaims {
                member: Some(member),
                not_before,
                not_after,
            }) => {
                format!("{} {} {member}", not_before.0, not_after.0)
            }
            OriginalCaller::Member(_) | OriginalCaller::Anonymous => "nobody".to_owned(),
        };
        // Member names are ASCII.
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("nobody"))
    }

    /// None if the call comes from its caller directly.
    pub fn from_headers(headers: &HeaderMap) -> Option<OriginalCaller> {
        let text = headers.get(CALLER_HEADER)?.to_str().ok()?;
        let mut parts = text.split(' ');
        Some(match (parts.next(), parts.next(), parts.next()) {
            (Some("local"), None, None) => OriginalCaller::Local,
            (Some(from), Some(until), Some(member)) => {
                let time = |text: &str| text.parse().ok().map(WallTime);
                let member = Some(MemberName::parse(member)?);
                OriginalCaller::Member(CertificateClaims {
                    member,
                    not_before: time(from)?,
                    not_after: time(until)?,
                })
            }
            _ => OriginalCaller::Anonymous,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarding_preserves_the_caller() {
        let member = MemberName {
            cluster: "c0ffee".into(),
            role: Role::Submitter,
            name: "anna@host-1".into(),
        };
        let claims = CertificateClaims {
            member: Some(member),
            not_before: WallTime(-5),
            not_after: WallTime(7),
        };
        for origin in
            [OriginalCaller::Local, OriginalCaller::Anonymous, OriginalCaller::Member(claims)]
        {
            let headers =
                HeaderMap::from_iter([(CALLER_HEADER.parse().unwrap(), origin.to_header())]);
            assert_eq!(OriginalCaller::from_headers(&headers), Some(origin));
        }
        assert_eq!(OriginalCaller::from_headers(&HeaderMap::new()), None);
    }

    #[test]
    fn a_call_that_is_forwarded_twice_keeps_its_caller() {
        let claims = |role, name: &str| {
            let member = MemberName { cluster: "c0ffee".into(), role, name: name.into() };
            CertificateClaims {
                member: Some(member),
                not_before: WallTime(5),
                not_after: WallTime(7),
            }
        };
        let (anna, peer) = (claims(Role::Submitter, "anna"), claims(Role::Peer, "coordinator"));
        let header = OriginalCaller::Member(anna.clone()).to_header();
        let headers = HeaderMap::from_iter([(CALLER_HEADER.parse().unwrap(), header)]);
        let caller = |claims: &CertificateClaims| Caller::Member(claims.member.clone().unwrap());
        let origin = OriginalCaller::resolve(&headers, Some(&caller(&anna)), Some(&peer));
        assert_eq!(origin, OriginalCaller::Member(anna.clone()));
        // Only coordinators can call on behalf of others.
        let bob = claims(Role::Viewer, "bob");
        let origin = OriginalCaller::resolve(&headers, Some(&caller(&bob)), Some(&bob));
        assert_eq!(origin, OriginalCaller::Member(bob));
    }
}
