//! Followers forward leader-only calls to the leader, along with the caller's identity.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_client::connection::{FORWARDED, Facts};
use dagmar_common::error::{Code, Error};
use dagmar_common::member::{MemberName, Role};
use dagmar_common::time::WallTime;
use dagmar_proto::convert::to_status;
use tokio::time::Instant;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use super::connections::Visitor;
use crate::auth::caller::Caller;
use crate::auth::roles;
use crate::grpc::leader_streams::{ALONE_AFTER, end_when_leaderless};
use crate::raft::peers::{Leader, Network, Roster};

/// Identifies the caller of a forwarded call. Trusted only from other coordinators.
const CALLER: &str = "dagmar-caller";
/// How many times a call has been forwarded.
const HOPS: &str = "dagmar-hops";
/// The second coordinator on the way may reach a leader that the first cannot.
const HOPS_MAX: usize = 2;
/// How long a call waits for a leader. An election takes one or two seconds.
pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(5);
pub(crate) const BETWEEN_LOOKS: Duration = Duration::from_millis(20);
/// After this long without a leader, the call is routed through another coordinator.
const DETOUR_AFTER: Duration = Duration::from_secs(2);

/// The caller of a forwarded call, as authenticated by the first coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Local,
    Nobody,
    Member(Facts),
}

#[derive(Clone)]
pub struct Forward {
    pub roster: Arc<Roster>,
    pub network: Arc<Network>,
}

impl Forward {
    /// Installs the forwarding middleware.
    pub fn before(self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(self, forward))
    }

    fn is_for_leader(&self, request: &Request) -> bool {
        let path = request.uri().path();
        roles::is_for_leader(path)
            || (path == roles::STORE_LOGS && request.headers().contains_key(FORWARDED))
            || (path.starts_with(roles::BLOBS) && self.roster.store_fault().is_some())
    }

    /// Waits for a reachable leader, up to a timeout.
    async fn leader(&self, hops: usize) -> Result<Place, Error> {
        let asked = Instant::now();
        let mut why = no_leader();
        while asked.elapsed() < LEADER_WITHIN {
            match self.roster.leader() {
                Leader::Local => return Ok(Place::Local),
                // The sender will learn of the new leader shortly.
                Leader::At(_) if hops >= HOPS_MAX => return Err(no_leader()),
                Leader::At(address) => match self.network.for_client(&address).await {
                    Ok(channel) => return Ok(Place::At(channel)),
                    // A new leader will be elected shortly.
                    Err(error) => why = gone(&error.message),
                },
                Leader::Unknown if hops == 0 && asked.elapsed() > DETOUR_AFTER => {
                    if let Some(channel) = self.another().await {
                        return Ok(Place::At(channel));
                    }
                }
                Leader::Unknown => {}
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
        Err(why)
    }

    /// A reachable coordinator that may know the leader.
    async fn another(&self) -> Option<Channel> {
        let members = self.roster.members().into_iter();
        let others = members.filter(|it| it.replica != self.roster.own() && it.is_reachable);
        for address in others.filter_map(|it| it.address) {
            if let Ok(channel) = self.network.for_client(&address).await {
                return Some(channel);
            }
        }
        None
    }
}

/// The coordinator that answers a call.
enum Place {
    Local,
    At(Channel),
}

async fn send(mut leader: Channel, request: Request, hops: usize) -> Result<Response, Error> {
    let caller = Origin::of(&request).to_header();
    let (parts, body) = request.into_parts();
    let mut request = axum::http::Request::new(tonic::body::Body::new(body));
    (*request.method_mut(), *request.uri_mut()) = (parts.method, parts.uri);
    *request.headers_mut() = parts.headers;
    request.headers_mut().remove(header::AUTHORIZATION);
    request.headers_mut().insert(CALLER, caller);
    request.headers_mut().insert(HOPS, HeaderValue::from(hops + 1));
    let ready = leader.ready().await.map_err(|error| gone(&error))?;
    let mut response = ready.call(request).await.map_err(|error| gone(&error))?;
    response.headers_mut().insert(FORWARDED, HeaderValue::from_static("1"));
    Ok(response.map(Body::new))
}

fn gone(why: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Unreachable, "the leader of the coordinators does not answer")
        .with_detail(why.to_string())
        .with_help("the same again: the others elect a new leader")
}

fn no_leader() -> Error {
    Error::new(Code::Unreachable, "the coordinators have no leader at the moment")
        .with_detail("more than half of them have to run and to reach each other")
        .with_help("dagmar cluster members")
}

async fn forward(State(forward): State<Forward>, request: Request, next: Next) -> Response {
    if !forward.is_for_leader(&request) {
        return next.run(request).await;
    }
    let hops = hops(request.headers());
    let answered = match forward.leader(hops).await {
        Ok(Place::Local) => tokio::select! {
            done = next.run(request) => Ok(done.map(|it| end_when_leaderless(forward.roster.clone(), it))),
            // Cut off from its peers, this coordinator would never learn the outcome.
            () = forward.roster.wait_until_leaderless(ALONE_AFTER) => Err(no_leader()),
        },
        Ok(Place::At(leader)) => send(leader, request, hops).await,
        Err(why) => Err(why),
    };
    answered.unwrap_or_else(|error| {
        to_status(&error).into_http::<tonic::body::Body>().map(Body::new).into_response()
    })
}

fn hops(headers: &HeaderMap) -> usize {
    let counted = headers.get(HOPS).and_then(|hops| hops.to_str().ok()?.parse().ok());
    counted.unwrap_or(0)
}

impl Origin {
    pub fn of(request: &Request) -> Origin {
        let visitor = request.extensions().get::<Visitor>();
        let facts = visitor.and_then(|visitor| visitor.certificate.as_deref());
        Origin::from(request.headers(), request.extensions().get::<Caller>(), facts)
    }

    /// The original caller: the one named in the headers if the certificate is a coordinator's,
    /// otherwise the authenticated one.
    fn from(headers: &HeaderMap, caller: Option<&Caller>, certificate: Option<&Facts>) -> Origin {
        let is_peer =
            |facts: &&Facts| facts.member.as_ref().is_some_and(|member| member.role == Role::Peer);
        if let Some(origin) = certificate.filter(is_peer).and_then(|_| Origin::read(headers)) {
            return origin;
        }
        match (caller, certificate) {
            (Some(Caller::Local), _) => Origin::Local,
            (Some(Caller::Member(_)), Some(facts)) => Origin::Member(facts.clone()),
            _ => Origin::Nobody,
        }
    }

    fn to_header(&self) -> HeaderValue {
        let text = match self {
            Origin::Local => "local".to_owned(),
            Origin::Member(Facts { member: Some(member), from, until }) => {
                format!("{} {} {member}", from.0, until.0)
            }
            Origin::Member(_) | Origin::Nobody => "nobody".to_owned(),
        };
        // Member names are ASCII.
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("nobody"))
    }

    /// None if the call comes from its caller directly.
    pub fn read(headers: &HeaderMap) -> Option<Origin> {
        let text = headers.get(CALLER)?.to_str().ok()?;
        let mut parts = text.split(' ');
        Some(match (parts.next(), parts.next(), parts.next()) {
            (Some("local"), None, None) => Origin::Local,
            (Some(from), Some(until), Some(member)) => {
                let time = |text: &str| text.parse().ok().map(WallTime);
                let member = Some(MemberName::parse(member)?);
                Origin::Member(Facts { member, from: time(from)?, until: time(until)? })
            }
            _ => Origin::Nobody,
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
        let facts = Facts { member: Some(member), from: WallTime(-5), until: WallTime(7) };
        for origin in [Origin::Local, Origin::Nobody, Origin::Member(facts)] {
            let headers = HeaderMap::from_iter([(CALLER.parse().unwrap(), origin.to_header())]);
            assert_eq!(Origin::read(&headers), Some(origin));
        }
        assert_eq!(Origin::read(&HeaderMap::new()), None);
    }

    #[test]
    fn a_call_that_is_forwarded_twice_keeps_its_caller() {
        let facts = |role, name: &str| {
            let member = MemberName { cluster: "c0ffee".into(), role, name: name.into() };
            Facts { member: Some(member), from: WallTime(5), until: WallTime(7) }
        };
        let (anna, peer) = (facts(Role::Submitter, "anna"), facts(Role::Peer, "coordinator"));
        let named = Origin::Member(anna.clone()).to_header();
        let headers = HeaderMap::from_iter([(CALLER.parse().unwrap(), named)]);
        let caller = |facts: &Facts| Caller::Member(facts.member.clone().unwrap());
        let origin = Origin::from(&headers, Some(&caller(&anna)), Some(&peer));
        assert_eq!(origin, Origin::Member(anna.clone()));
        // Only coordinators can call on behalf of others.
        let bob = facts(Role::Viewer, "bob");
        let origin = Origin::from(&headers, Some(&caller(&bob)), Some(&bob));
        assert_eq!(origin, Origin::Member(bob));
    }
}
