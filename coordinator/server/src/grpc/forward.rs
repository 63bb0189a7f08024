//! Followers forward leader-only calls to the leader, along with the caller's identity.
//!
//! So a client can call any coordinator. This middleware runs after authentication, and passes on
//! the body without decoding it. During an election, calls wait here for the new leader.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_access::auth::caller::{Caller, ClientAddress};
use dagmar_access::auth::credential::Credential;
use dagmar_api::client::connection::FORWARDED_HEADER;
use dagmar_daemon::budgets::abandonment::wait_until_abandoned;
use dagmar_proto::convert::to_status;
use dagmar_proto::rules::MethodRule;
use dagmar_raft_io::handle::LEADER_TIMEOUT;
use dagmar_raft_io::peers::{LeaderLocation, PeerAccess, Roster};
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use tokio::time::Instant;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use crate::grpc::leader_streams::{LEADERLESS_TIMEOUT, end_when_leaderless};

/// Identifies the caller of a forwarded call. Trusted only from other coordinators.
const CALLER_HEADER: &str = "dagmar-caller";
/// The address of that caller.
const ADDRESS_HEADER: &str = "dagmar-caller-address";
const STORE_LOGS: &str = "/dagmar.v1.WorkerService/StoreLogs";
/// The methods that need the shared store.
pub(crate) const BLOB_SERVICE: &str = "/dagmar.v1.BlobService/";
/// How many times a call has been forwarded.
const HOPS_HEADER: &str = "dagmar-hops";
/// Allows one detour: a coordinator that cannot reach the leader forwards to a peer that can.
const HOPS_MAX: usize = 2;
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long without a leader, the call is routed through another coordinator.
const DETOUR_DELAY: Duration = Duration::from_secs(2);

/// Installs the forwarding middleware.
pub fn forward_to_leader(peers: PeerAccess, routes: Router) -> Router {
    routes.layer(from_fn_with_state(peers, forward))
}

fn needs_leader(peers: &PeerAccess, request: &Request) -> bool {
    let path = request.uri().path();
    let is_leader_only = MethodRule::find(path).is_some_and(|rule| rule.leader_only);
    // On a request, this header is a worker's wish to send its output to the leader.
    let asks_for_leader = path == STORE_LOGS && request.headers().contains_key(FORWARDED_HEADER);
    let lacks_store = path.starts_with(BLOB_SERVICE) && peers.roster.store_error().is_some();
    is_leader_only || asks_for_leader || lacks_store
}

/// Waits, up to a timeout, for a reachable leader or for a peer that may know one. `hops` is
/// how often the call has been forwarded already.
async fn wait_for_route(peers: &PeerAccess, hops: usize) -> Result<Route, Error> {
    let started_at = Instant::now();
    let mut last_error = no_leader_error();
    while started_at.elapsed() < LEADER_TIMEOUT {
        match peers.roster.leader() {
            LeaderLocation::Local => return Ok(Route::Local),
            // Coordinators that disagree about the leader must not pass a call in circles.
            LeaderLocation::Remote(_) if hops >= HOPS_MAX => return Err(no_leader_error()),
            LeaderLocation::Remote(address) => {
                match peers.network.forwarding_channel(&address).await {
                    Ok(channel) => return Ok(Route::Remote(channel)),
                    // Keep waiting: if the leader is down, another will be elected shortly.
                    Err(error) => last_error = leader_unreachable_error(&error.message),
                }
            }
            LeaderLocation::Unknown if hops == 0 && started_at.elapsed() > DETOUR_DELAY => {
                if let Some(channel) = reachable_peer(peers).await {
                    return Ok(Route::Remote(channel));
                }
            }
            LeaderLocation::Unknown => {}
        }
        // Slow down over time, because thousands of workers may wait here during an outage.
        tokio::time::sleep(LEADER_POLL_INTERVAL.max(started_at.elapsed() / 10)).await;
    }
    Err(last_error)
}

/// A reachable coordinator that may know the leader.
async fn reachable_peer(peers: &PeerAccess) -> Option<Channel> {
    let members = peers.roster.members().into_iter();
    let others =
        members.filter(|member| member.replica != peers.roster.local_id() && member.is_reachable);
    for address in others.filter_map(|member| member.address) {
        if let Ok(channel) = peers.network.forwarding_channel(&address).await {
            return Some(channel);
        }
    }
    None
}

/// The coordinator that serves a call.
enum Route {
    Local,
    Remote(Channel),
}

async fn send(mut next_hop: Channel, request: Request, hops: usize) -> Result<Response, Error> {
    let (parts, body) = request.into_parts();
    let mut request = axum::http::Request::new(tonic::body::Body::new(body));
    *request.method_mut() = parts.method;
    *request.uri_mut() = parts.uri;
    *request.headers_mut() = parts.headers;
    request.headers_mut().remove(header::AUTHORIZATION);
    describe_origin(&parts.extensions, request.headers_mut());
    request
        .headers_mut()
        .insert(HOPS_HEADER, HeaderValue::from(hops + 1));
    let ready = next_hop
        .ready()
        .await
        .map_err(|error| leader_unreachable_error(&error))?;
    let mut response = ready
        .call(request)
        .await
        .map_err(|error| leader_unreachable_error(&error))?;
    response
        .headers_mut()
        .insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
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

async fn forward(State(peers): State<PeerAccess>, request: Request, next: Next) -> Response {
    if !needs_leader(&peers, &request) {
        return next.run(request).await;
    }
    let hops = hops(request.headers());
    let result = match wait_for_route(&peers, hops).await {
        Ok(Route::Local) => serve_as_leader(&peers.roster, request, next).await,
        // Dropping the forwarded call tells the leader that its caller has gone away.
        Ok(Route::Remote(next_hop)) => tokio::select! {
            response = send(next_hop, request, hops) => response,
            error = wait_until_abandoned() => Err(error),
        },
        Err(error) => Err(error),
    };

    result.unwrap_or_else(|error| {
        to_status(&error)
            .into_http::<tonic::body::Body>()
            .map(Body::new)
            .into_response()
    })
}

/// Serves a call here, but gives up if the cluster stays without a leader: cut off from its peers,
/// this coordinator would never learn the outcome.
async fn serve_as_leader(
    roster: &Arc<Roster>,
    request: Request,
    next: Next,
) -> Result<Response, Error> {
    let response = tokio::select! {
        response = next.run(request) => response,
        () = roster.wait_until_leaderless(LEADERLESS_TIMEOUT) => return Err(no_leader_error()),
    };
    Ok(response.map(|body| end_when_leaderless(roster.clone(), body)))
}

fn hops(headers: &HeaderMap) -> usize {
    let count = headers
        .get(HOPS_HEADER)
        .and_then(|hops| hops.to_str().ok()?.parse().ok());
    count.unwrap_or(0)
}

/// Sets the headers with the caller's credential, address and namespace to what the auth middleware
/// has established, replacing any that the client has sent. The leader checks the credential again,
/// against its own state.
pub(crate) fn describe_origin(extensions: &Extensions, headers: &mut HeaderMap) {
    let credential = extensions
        .get()
        .map_or(&Credential::None, Caller::credential);
    let address = extensions
        .get()
        .map(|ClientAddress(address)| address.to_string());
    let origin_headers = [
        (CALLER_HEADER, credential.to_string()),
        (ADDRESS_HEADER, address.unwrap_or_default()),
        (
            NAMESPACE_HEADER,
            extensions
                .get()
                .map(Namespace::to_field)
                .unwrap_or_default(),
        ),
    ];
    for (name, text) in origin_headers {
        // The conversion cannot fail: all three values are ASCII.
        headers.insert(
            name,
            HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("")),
        );
    }
}

/// None if the call comes from its caller directly.
pub(crate) fn forwarded_credential(headers: &HeaderMap) -> Option<Credential> {
    Some(Credential::parse(
        headers.get(CALLER_HEADER)?.to_str().unwrap_or_default(),
    ))
}

pub(crate) fn forwarded_address(headers: &HeaderMap) -> Option<ClientAddress> {
    headers
        .get(ADDRESS_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
        .map(ClientAddress)
}
