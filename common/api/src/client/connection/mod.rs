//! Client connections to a coordinator: addresses, credentials and channels.
//!
//! The kind of [`Credentials`] decides the transport: plaintext on loopback for the local token,
//! mutual TLS for a certificate, and server-only TLS for an API token. With a pinned CA, the server
//! is verified by the hash of that CA instead of by the system's CAs.

mod address;
mod address_list;
mod api_token;
mod certificate;
mod challenge;
mod channel;
mod given_token;
mod https;
mod join;
mod leader_discovery;
mod local_token;
mod probe;
mod runtime_directory;
mod tls;
mod worker_connections;

use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::collections::SortedMap;

pub use address::{Address, DEFAULT_PORT, Scheme};
pub use address_list::AddressList;
pub use api_token::{API_TOKEN_PREFIX, ApiToken, no_api_token_error};
pub(crate) use certificate::ADDRESS_PREFIX;
pub use certificate::{CERTIFICATE_FILE, CertificateClaims, MemberCertificate};
pub use challenge::{CHALLENGE_HEADER, PROOF_HEADER};
pub use channel::{Connection, authorized};
use dagmar_daemon::clock;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_types::error::{Code, Error, describe_io_error};
pub use given_token::{GivenToken, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use hyper_util::rt::TokioIo;
pub use join::{JoinToken, MemberKey, join, renew_if_due};
pub use leader_discovery::{connect_to_leader, discover_members};
pub(crate) use local_token::read_text;
pub use local_token::{LocalToken, no_certificate_error, token_file};
pub use probe::is_serving;
pub use runtime_directory::runtime_directory;
use socket2::SockRef;
pub(crate) use tls::read_authority_hash;
pub use tls::{SERVER_NAME, authority_hash, install_crypto_provider};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::ServiceExt as _;
use tower::util::BoxService;
pub use worker_connections::{CoordinatorConnection, LeaderRoute, WorkerConnections};

/// A header on responses that were forwarded from the leader, and on output uploads that ask to be
/// forwarded.
pub const FORWARDED_HEADER: &str = "dagmar-forwarded";
/// A header on the calls over the connection that a worker keeps open. The local token does not
/// tell a coordinator whether its holder is a worker.
pub const WORKER_HEADER: &str = "dagmar-worker";
/// A response header of a lease stream: how long the worker should wait if it loses the stream.
pub const RECONNECT_DELAY_HEADER: &str = "dagmar-reconnect-delay-ms";

const USER_AGENT: &str = concat!("dagmar/", env!("CARGO_PKG_VERSION"));

/// Longer than the TLS connector's timeouts, whose errors are more specific.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(4_800);
/// The delay between connection attempts to successive addresses.
const CONNECT_STAGGER: Duration = Duration::from_millis(200);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Workers ping less often: they are many, and their heartbeats already reveal a silent leader.
const WORKER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The HTTP/2 window of a connection exceeds those of all its streams together. Otherwise three
/// unread streams would block every other call on a connection that several callers share.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// How much data may wait in the kernel on the connection that a worker keeps open. Data that is
/// already on its way does not count, so this does not slow down a fast link.
const WORKER_UNSENT_BYTES_MAX: u32 = 16 << 10;

/// How a caller authenticates to a coordinator.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// For plaintext on loopback.
    Token(LocalToken),
    /// A certificate file, for TLS. It is reloaded for each connection, so a renewal needs no
    /// restart.
    Certificate(PathBuf),
    /// For an `https://` URL.
    ApiToken(ApiToken),
    /// An API token for coordinators whose CA has the hash `authority`.
    PinnedToken { token: ApiToken, authority: String },
}

/// How a connection is opened, and how its server is verified.
#[derive(Clone)]
enum Transport {
    Loopback(LocalToken),
    MutualTls(PathBuf),
    /// With the hash of the cluster's CA.
    PinnedTls(String),
    Https,
}

impl Credentials {
    fn transport(&self) -> Transport {
        match self {
            Credentials::Token(token) => Transport::Loopback(token.clone()),
            Credentials::Certificate(path) => Transport::MutualTls(path.clone()),
            Credentials::ApiToken(_) => Transport::Https,
            Credentials::PinnedToken { authority, .. } => Transport::PinnedTls(authority.clone()),
        }
    }
}

/// A plaintext or TLS connection to a coordinator.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    fn socket(&self) -> &TcpStream;
}

impl Stream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Stream for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// Connects to the first address that responds, or fails within seconds. A connection that breaks
/// later is reopened in the same way.
pub async fn connect(
    addresses: &AddressList,
    credentials: &Credentials,
) -> Result<Connection, Error> {
    let channel = open_channel(addresses, credentials.transport()).await?;
    Ok(with_credentials(channel, addresses, credentials))
}

/// The connection for the leases and logs of a worker. It is opened by its first call.
fn worker_connection(
    addresses: &AddressList,
    credentials: &Credentials,
) -> Result<Connection, Error> {
    let connector =
        connector(addresses.clone(), credentials.transport()).map_response(limit_unsent_bytes);
    let channel = endpoint(&addresses.first())?
        .http2_keep_alive_interval(WORKER_KEEPALIVE_INTERVAL)
        .connect_with_connector_lazy(Connector::new(connector));
    Ok(with_credentials(channel, addresses, credentials).for_worker())
}

/// Lets heartbeats overtake logs. HTTP/2 sends its streams in turns, but cannot reorder what the
/// kernel has accepted. On a slow link, that could take longer to send than the leader waits.
fn limit_unsent_bytes(stream: TokioIo<Box<dyn Stream>>) -> TokioIo<Box<dyn Stream>> {
    let socket = stream.inner().socket();
    // Some sandboxes lack this option, and the connection works without it.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(WORKER_UNSENT_BYTES_MAX);
    stream
}

fn with_credentials(
    channel: Channel,
    addresses: &AddressList,
    credentials: &Credentials,
) -> Connection {
    match credentials {
        Credentials::Token(token) => authorized(channel, Some(token.clone())),
        Credentials::Certificate(_) => authorized(channel, None),
        Credentials::ApiToken(token) | Credentials::PinnedToken { token, .. } => {
            Connection::with_api_token(channel, addresses.first(), Some(token))
        }
    }
}

/// Connects without credentials: to coordinators whose CA has the hash `authority`, or else to a URL.
pub(crate) async fn connect_anonymously(
    addresses: &AddressList,
    authority: Option<&str>,
) -> Result<Connection, Error> {
    let transport = authority.map_or(Transport::Https, |hash| {
        Transport::PinnedTls(hash.to_owned())
    });
    let channel = open_channel(addresses, transport).await?;
    Ok(Connection::with_api_token(channel, addresses.first(), None))
}

async fn open_channel(addresses: &AddressList, transport: Transport) -> Result<Channel, Error> {
    let first = addresses.first();
    let connector = connector(addresses.clone(), transport);
    let channel = endpoint(&first)?.connect_with_connector(connector).await;
    channel.map_err(|error| transport_error(&first, &error))
}

/// What a channel calls whenever it needs a new connection. All channels to coordinators use this
/// type, because tonic's channel is compiled again for each type of connector.
type Connector = BoxService<Uri, TokioIo<Box<dyn Stream>>, Error>;

fn connector(addresses: AddressList, transport: Transport) -> Connector {
    Connector::new(tower::service_fn(move |_| {
        let addresses = addresses.clone();
        let transport = transport.clone();
        async move { open_any(&addresses, &transport).await.map(TokioIo::new) }
    }))
}

/// Races the addresses with staggered starts, so that one that hangs does not block the others.
async fn open_any(
    addresses: &AddressList,
    transport: &Transport,
) -> Result<Box<dyn Stream>, Error> {
    let source = addresses.source();
    let mut attempts = JoinSet::new();
    for (rank, address) in (0..).zip(addresses.all()) {
        let transport = transport.clone();
        attempts.spawn(async move {
            tokio::time::sleep(CONNECT_STAGGER * rank).await;
            let opened = open(&address, source, &transport).await;
            (rank, address, opened)
        });
    }

    let mut failures = SortedMap::new();
    while let Some(Ok((rank, address, opened))) = attempts.join_next().await {
        match opened {
            Ok(stream) => {
                addresses.prefer(&address);
                return Ok(stream);
            }
            Err(error) => {
                failures.insert(rank, error);
            }
        }
    }

    // Report the error of the first address, which is the one that the caller named.
    let first = failures.into_values().next();
    Err(first.unwrap_or_else(|| unresponsive_error(&addresses.first())))
}

async fn open(
    address: &Address,
    source: Option<IpAddr>,
    transport: &Transport,
) -> Result<Box<dyn Stream>, Error> {
    match transport {
        Transport::Loopback(token) => {
            let resolved = challenge::verify_server(address, token).await?;
            let to_error = |error| connect_error(address, &error);
            let stream = TcpStream::connect(resolved).await.map_err(to_error)?;
            stream.set_nodelay(true).map_err(to_error)?;
            Ok(Box::new(stream))
        }
        Transport::MutualTls(path) => {
            let certificate = MemberCertificate::read(path)?;
            certificate.claims.check_expiry(clock::wall())?;
            Ok(Box::new(
                tls::open(address, source, member_tls_config(address, certificate)?).await?,
            ))
        }
        Transport::PinnedTls(authority) => {
            let config = tls::config(tls::Trust::Hash(authority.clone()), address, None)?;
            Ok(Box::new(tls::open(address, source, config).await?))
        }
        Transport::Https => Ok(Box::new(https::open(address).await?)),
    }
}

/// Trusts the CAs that signed our own certificate.
fn member_tls_config(
    address: &Address,
    certificate: MemberCertificate,
) -> Result<ClientConfig, Error> {
    let authorities = certificate.chain.iter().skip(1).cloned().collect();
    tls::config(
        tls::Trust::Authorities(authorities),
        address,
        Some(certificate),
    )
}

/// A channel between two coordinators, which connects lazily. Each connection presents a
/// certificate from `identity`.
pub fn peer_channel(
    address: &Address,
    identity: Arc<dyn Fn() -> Result<MemberCertificate, Error> + Send + Sync>,
) -> Result<Channel, Error> {
    let target = address.clone();
    let connector = tower::service_fn(move |_| {
        let address = target.clone();
        let identity = identity.clone();
        async move {
            let config = member_tls_config(&address, identity()?)?;
            let stream: Box<dyn Stream> = Box::new(tls::open(&address, None, config).await?);
            Ok::<_, Error>(TokioIo::new(stream))
        }
    });
    Ok(endpoint(address)?.connect_with_connector_lazy(Connector::new(connector)))
}

fn endpoint(address: &Address) -> Result<Endpoint, Error> {
    // Our connectors do the TLS, so tonic must not see `https` here.
    let direct = Address {
        scheme: Scheme::Direct,
        ..address.clone()
    };
    let mut endpoint = Endpoint::from_shared(format!("http://{direct}"))
        .and_then(|endpoint| endpoint.user_agent(USER_AGENT))
        .map_err(|error| transport_error(address, &error))?;
    if address.scheme == Scheme::Https {
        // Proxies route by the scheme and the authority of a request.
        let origin = address.to_string().parse::<Uri>();
        endpoint = endpoint.origin(origin.map_err(|error| transport_error(address, &error))?);
    }

    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

fn transport_error(address: &Address, error: &(dyn std::error::Error + 'static)) -> Error {
    let causes = || std::iter::successors(Some(error), |error| error.source());
    // The TLS connector's errors already have an explanation.
    if let Some(error) = causes().find_map(|cause| cause.downcast_ref::<Error>()) {
        return error.clone();
    }
    match causes().find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(error) => connect_error(address, error),
        None => {
            let root_cause = causes().last().unwrap_or(error);
            connect_error(address, &io::Error::other(root_cause.to_string()))
        }
    }
}

/// The error for an address that cannot be connected to.
fn connect_error(address: &Address, cause: &io::Error) -> Error {
    let error = Error::new(
        Code::Unreachable,
        format!("cannot connect to a coordinator at {address}"),
    )
    .with_detail(describe_io_error(cause));
    if address.scheme == Scheme::Https {
        error.with_help("check the URL, and that its server is running")
    } else if address.is_loopback() {
        error.with_help(format!(
            "dagmar coordinator --data DIR --listen {address}    starts a coordinator"
        ))
    } else {
        error.with_help("check the address in the first line of the coordinator's output")
    }
}

/// The error for an address that accepts connections but does not respond.
fn unresponsive_error(address: &Address) -> Error {
    let message = format!("{address} accepts connections but does not respond");
    Error::new(Code::Unreachable, message)
        .with_detail(
            "the coordinator may be suspended or overloaded, or another program may be using the \
             port",
        )
        .with_help("rerun the command, or check the port")
}

/// Atomically replaces a file that only its owner may read.
pub fn write_private_file(path: &Path, text: &str) -> Result<(), Error> {
    let write = || {
        let file = AtomicFile::create_private(path)?;
        writeln!(file.as_file(), "{}", text.trim_end())?;
        file.commit(Durability::Content).map(drop)
    };
    write().map_err(|error| Error::storage("write", path, &error))
}
