//! Client connections to a coordinator: addresses, credentials and channels.

mod address;
mod certificate;
mod join;
mod places;
mod plain;
mod tls;
mod token;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_common::error::{Code, Error, describe_io_error};
use dagmar_storage::files::{AtomicFile, Durability};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::rustls::ClientConfig;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;

pub use address::{Address, PORT};
pub use certificate::{CERTIFICATE, Certificate, Facts, now};
pub use join::{JoinToken, NewKey, join, renew_if_due};
pub use places::Places;
pub use plain::{PROOF, QUESTION};
pub use tls::{SERVER_NAME, authority_hash, install_crypto_provider};
pub use token::{
    API_TOKEN_PREFIX, Token, named_file, no_certificate, read_text, runtime_directory, token_file,
};

/// A channel whose every call carries the token, if there is one.
pub type Connection = InterceptedService<Channel, Authorization>;

/// A header on responses that were forwarded from the leader, and on output uploads that ask to be
/// forwarded.
pub const FORWARDED: &str = "dagmar-forwarded";

const USER_AGENT: &str = concat!("dagmar/", env!("CARGO_PKG_VERSION"));

/// Longer than the TLS connector's timeouts, whose errors are more specific.
const CONNECTED_WITHIN: Duration = Duration::from_millis(4_800);
/// The delay between connection attempts to successive addresses.
const HEAD_START: Duration = Duration::from_millis(200);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(10);
/// The HTTP/2 window of a connection exceeds those of all its streams together. Otherwise three
/// unread streams would block every other call on a connection that several callers share.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// How a caller authenticates to a coordinator.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// For plaintext on loopback.
    Token(Token),
    /// A certificate file, for TLS. It is reloaded for each connection, so a renewal needs no
    /// restart.
    Certificate(PathBuf),
}

/// Puts the token into the metadata of each call.
#[derive(Clone)]
pub struct Authorization(Option<Token>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("authorization", token.as_header());
        }
        Ok(request)
    }
}

/// Authorizes the calls over `channel`. A local run's socket needs no token.
pub fn authorized(channel: Channel, token: Option<Token>) -> Connection {
    InterceptedService::new(channel, Authorization(token))
}

/// A plaintext or TLS connection to a coordinator.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Connects to the first address that responds, or fails within seconds. A connection that breaks
/// later is reopened in the same way.
pub async fn connect(places: &Places, with: &Credentials) -> Result<Connection, Error> {
    let token = match with {
        Credentials::Token(token) => Some(token.clone()),
        Credentials::Certificate(_) => None,
    };
    let (first, to, with) = (places.first(), places.clone(), with.clone());
    let connector = tower::service_fn(move |_| {
        let (places, with) = (to.clone(), with.clone());
        async move { open_any(&places, &with).await.map(TokioIo::new) }
    });
    let channel = endpoint(&first)?.connect_with_connector(connector).await;
    let channel = channel.map_err(|error| unreachable(&first, &error))?;
    Ok(authorized(channel, token))
}

/// Connects to the leader if it can be reached, else to another coordinator, which forwards calls.
pub async fn connect_to_leader(places: &Places, with: &Credentials) -> Result<Connection, Error> {
    let connection = connect(places, with).await?;
    let here = places.first();
    if let Some(leading) = connect_to_leader_via(&here, connection.clone(), places, with).await {
        return Ok(leading);
    }
    // This coordinator may be alone, cut off from the others, or removed.
    for other in places.all().into_iter().filter(|other| *other != here) {
        let Ok(theirs) = connect_at(&other, places, with).await else { continue };
        if let Some(leading) = connect_to_leader_via(&other, theirs, places, with).await {
            return Ok(leading);
        }
    }
    Ok(connection)
}

/// Connects to the leader according to the coordinator at `address`. If the leader is unreachable,
/// that coordinator forwards calls to it.
async fn connect_to_leader_via(
    address: &Address,
    connection: Connection,
    places: &Places,
    with: &Credentials,
) -> Option<Connection> {
    let leader = learn(places, with, connection.clone()).await?;
    if leader == *address {
        places.prefer(address);
        return Some(connection);
    }
    let Ok(leading) = connect_at(&leader, places, with).await else { return Some(connection) };
    places.prefer(&leader);
    Some(leading)
}

/// Connects to one coordinator. If the connection breaks, it may be reopened at any address.
async fn connect_at(
    address: &Address,
    places: &Places,
    with: &Credentials,
) -> Result<Connection, Error> {
    let own = Places::from(address.clone());
    let connection = connect(&own, with).await?;
    own.learn(places.all());
    Ok(connection)
}

/// Learns the addresses of all coordinators from one of them, and returns the leader's.
pub async fn learn(places: &Places, with: &Credentials, from: Connection) -> Option<Address> {
    let asked = ClusterServiceClient::new(from).list_members(v1::ListMembersRequest {}).await;
    // A single coordinator lists no members.
    let members = asked.map_or_else(|_| Vec::new(), |answer| answer.into_inner().members);
    let is_usable = |address: &Address| match with {
        Credentials::Token(_) => address.is_loopback(),
        Credentials::Certificate(_) => true,
    };
    let address = |member: &v1::Coordinator| {
        Address::parse(&member.address).ok().filter(|address| is_usable(address))
    };
    places.learn(members.iter().filter_map(address));
    members.iter().find(|member| member.is_leader).and_then(address)
}

/// Races the addresses with staggered starts, so that one that hangs does not block the others.
async fn open_any(places: &Places, with: &Credentials) -> Result<Box<dyn Stream>, Error> {
    let mut attempts = JoinSet::new();
    for (place, address) in (0..).zip(places.all()) {
        let with = with.clone();
        attempts.spawn(async move {
            tokio::time::sleep(HEAD_START * place).await;
            let opened = open(&address, &with).await;
            (place, address, opened)
        });
    }
    let mut failures = BTreeMap::new();
    while let Some(Ok((place, address, opened))) = attempts.join_next().await {
        match opened {
            Ok(stream) => {
                places.prefer(&address);
                return Ok(stream);
            }
            Err(error) => drop(failures.insert(place, error)),
        }
    }
    // Report the error of the first address, which is the one that the caller named.
    let first = failures.into_values().next();
    Err(first.unwrap_or_else(|| silent(&places.first())))
}

async fn open(address: &Address, with: &Credentials) -> Result<Box<dyn Stream>, Error> {
    match with {
        Credentials::Token(token) => {
            let there = plain::greet(address, token).await?;
            let stream = TcpStream::connect(there).await;
            let stream = stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
            Ok(Box::new(stream.map_err(|error| nobody(address, &error))?))
        }
        Credentials::Certificate(path) => {
            let certificate = Certificate::read(path)?;
            certificate.facts.check(now())?;
            Ok(Box::new(tls::open(address, own_cluster(address, certificate)?).await?))
        }
    }
}

/// Trusts the CAs that signed our own certificate.
fn own_cluster(address: &Address, certificate: Certificate) -> Result<ClientConfig, Error> {
    let authorities = certificate.chain.iter().skip(1).cloned().collect();
    tls::config(tls::Trust::Authorities(authorities), address, Some(certificate))
}

/// A channel between two coordinators, which connects lazily. Each connection presents a
/// certificate from `identity`.
pub fn peer(
    address: &Address,
    identity: impl Fn() -> Result<Certificate, Error> + Send + Sync + 'static,
) -> Result<Channel, Error> {
    let (to, identity) = (address.clone(), Arc::new(identity));
    let connector = tower::service_fn(move |_| {
        let (address, identity) = (to.clone(), identity.clone());
        async move {
            let config = own_cluster(&address, identity()?)?;
            tls::open(&address, config).await.map(TokioIo::new)
        }
    });
    Ok(endpoint(address)?.connect_with_connector_lazy(connector))
}

/// A channel to a coordinator whose CA is known only by its hash.
async fn channel(address: &Address, config: ClientConfig) -> Result<Channel, Error> {
    let to = address.clone();
    let connector = tower::service_fn(move |_| {
        let (address, config) = (to.clone(), config.clone());
        async move { tls::open(&address, config).await.map(TokioIo::new) }
    });
    let channel = endpoint(address)?.connect_with_connector(connector).await;
    channel.map_err(|error| unreachable(address, &error))
}

fn endpoint(address: &Address) -> Result<Endpoint, Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.and_then(|endpoint| endpoint.user_agent(USER_AGENT));
    let endpoint = endpoint.map_err(|error| unreachable(address, &error))?;
    Ok(endpoint
        .connect_timeout(CONNECTED_WITHIN)
        .tcp_nodelay(true)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_EVERY)
        .keep_alive_timeout(KEEPALIVE_WITHIN)
        .keep_alive_while_idle(true))
}

fn unreachable(address: &Address, error: &(dyn std::error::Error + 'static)) -> Error {
    let causes = || std::iter::successors(Some(error), |error| error.source());
    // The TLS connector's errors already have an explanation.
    if let Some(error) = causes().find_map(|cause| cause.downcast_ref::<Error>()) {
        return error.clone();
    }
    match causes().find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(error) => nobody(address, error),
        None => nobody(address, &io::Error::other(error.to_string())),
    }
}

/// The error for an address that cannot be connected to.
fn nobody(address: &Address, cause: &io::Error) -> Error {
    let error = Error::new(Code::Unreachable, format!("no coordinator answers at {address}"));
    let error = error.with_detail(describe_io_error(cause));
    match address.is_loopback() {
        true => error
            .with_help(format!("coordinator --data DIR --listen {address}    to start one there")),
        false => error.with_help(
            "look for the address in the coordinator's first line of output, `serves …`",
        ),
    }
}

/// The error for an address that accepts connections but does not respond.
fn silent(address: &Address) -> Error {
    let message = format!("{address} accepts connections and does not answer");
    Error::new(Code::Unreachable, message)
        .with_detail("a coordinator that is stopped or overloaded does so, or another program")
        .with_help("the same again, or another port")
}

/// Atomically replaces a file that only its owner may read.
pub fn private_file(path: &Path, text: &str) -> Result<(), Error> {
    let written = || {
        let file = AtomicFile::create_private(path)?;
        writeln!(file.as_file(), "{}", text.trim_end())?;
        file.commit(Durability::Content).map(drop)
    };
    written().map_err(|error| Error::storage("write", path, &error))
}
