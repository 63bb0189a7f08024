//! Accepts connections: TLS from anywhere, and plaintext from this machine only.
//!
//! Both share one port, and are told apart by the first byte. The server gets each connection as an
//! [`AcceptedConnection`], whose reads and writes fail once it has to close, for example because
//! its certificate was revoked.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::Request;
use dagmar_api::client::connection::CertificateClaims;
use dagmar_daemon::budgets::connection_limits::{
    ConnectionKind, ConnectionLimiter, ConnectionReservation,
};
use dagmar_daemon::{clock, tasks};
use dagmar_raft_io::access_view::PublishedAccess;
use dagmar_types::role::Role;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

use super::quotas::Permit;
use super::server::ServedConnection;
use super::watchdog::OpenCalls;

/// Connections that wait for the server.
const ACCEPT_BACKLOG: usize = 64;
/// Connections that wait in the kernel. A client that finds no room there loses a second or more.
const LISTEN_BACKLOG: i32 = 4_096;
/// Concurrent calls per connection.
pub const STREAMS_MAX: u32 = 256;
/// The deadline for the first byte and the whole handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The deadline for the first authenticated call.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a connection is checked for whether it must close.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How often the connection of a worker is checked while nothing is sent on it. There are thousands
/// of these, and one that is idle does no harm.
const IDLE_WORKER_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failure to accept, such as too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The first byte of every TLS connection.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// For people who open the port with a browser or with curl.
const PLAINTEXT_REJECTION: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\n\
    connection: close\r\n\r\nThis port requires TLS: use https://\n";

/// What is known about a connection before its first request.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(crate) address: SocketAddr,
    /// The local address of the connection.
    pub(crate) local_address: SocketAddr,
    /// Both ends are loopback addresses.
    pub(crate) is_local: bool,
    /// The client certificate. Its signature is verified, its validity period is not.
    pub(crate) certificate: Option<Arc<CertificateClaims>>,
    /// Counts the connection against the limit of its kind.
    pub(crate) reservation: Arc<ConnectionReservation>,
    /// Counts the connection against the quota of its member, once that is known.
    pub(crate) permit: Arc<OnceLock<Permit>>,
    pub(crate) calls: OpenCalls,
}

impl ConnectionInfo {
    /// The connection over which a request has arrived.
    pub fn of(request: &Request) -> Option<&ConnectionInfo> {
        request.extensions().get::<Option<Self>>()?.as_ref()
    }

    /// Whether this is another coordinator, which may forward the calls of many members.
    pub fn is_peer(&self) -> bool {
        self.has_certificate_of(Role::Peer)
    }

    pub fn is_worker(&self) -> bool {
        self.has_certificate_of(Role::Worker)
    }

    fn has_certificate_of(&self, role: Role) -> bool {
        let member = self
            .certificate
            .as_ref()
            .and_then(|claims| claims.member.as_ref());
        member.is_some_and(|member| member.role == role)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub struct AcceptedConnection {
    stream: Box<dyn Stream>,
    info: ConnectionInfo,
    access: PublishedAccess,
    opened_at: Instant,
    /// When `may_stay_open` last passed.
    checked_at: Instant,
    /// Wakes an idle connection for its next check.
    check_timer: Pin<Box<Sleep>>,
}

/// Accepts new connections and performs their handshakes.
#[derive(Clone)]
struct ConnectionAcceptor {
    tls: TlsAcceptor,
    limiter: ConnectionLimiter,
    access: PublishedAccess,
    accepted: mpsc::Sender<AcceptedConnection>,
}

/// Accepts connections until the receiver is dropped. Handshakes run concurrently.
pub fn accept(
    listeners: Vec<std::net::TcpListener>,
    tls: &TlsAcceptor,
    access: &PublishedAccess,
    limiter: &ConnectionLimiter,
) -> io::Result<ReceiverStream<AcceptedConnection>> {
    let (accepted, connections) = mpsc::channel(ACCEPT_BACKLOG);
    let acceptor = ConnectionAcceptor {
        tls: tls.clone(),
        limiter: limiter.clone(),
        access: access.clone(),
        accepted,
    };
    for listener in listeners {
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        listener.set_nonblocking(true)?;
        tasks::spawn(acceptor.clone().serve(TcpListener::from_std(listener)?));
    }
    Ok(ReceiverStream::new(connections))
}

impl ConnectionAcceptor {
    async fn serve(self, listener: TcpListener) {
        while !self.accepted.is_closed() {
            // Let handshakes make progress, and evicted connections release their descriptors.
            if self.limiter.is_full(ConnectionKind::Unauthenticated) {
                tokio::task::yield_now().await;
            }
            let (stream, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };

            // The limiter needs its own descriptor to shut down a connection that it evicts.
            let socket = stream.as_fd().try_clone_to_owned().ok();
            let reservation = socket.and_then(|socket| self.limiter.acquire(address.ip(), socket));
            let Some(reservation) = reservation else {
                // Dropping the stream closes it.
                tracing::debug!(%address, "connection rejected: too many unauthenticated ones");
                continue;
            };

            let acceptor = self.clone();
            tasks::spawn(async move {
                let handshake = acceptor.handshake(stream, address, reservation);
                match timeout(HANDSHAKE_TIMEOUT, handshake).await {
                    // The server may have stopped.
                    Ok(Ok(connection)) => drop(acceptor.accepted.send(connection).await),
                    Ok(Err(error)) => tracing::debug!(%address, %error, "handshake failed"),
                    Err(_) => tracing::debug!(%address, "handshake timed out"),
                }
            });
        }
    }

    async fn handshake(
        &self,
        mut stream: TcpStream,
        address: SocketAddr,
        reservation: ConnectionReservation,
    ) -> io::Result<AcceptedConnection> {
        // Otherwise each small message waits for the previous one to be acknowledged.
        stream.set_nodelay(true)?;
        let local_address = stream.local_addr()?;
        let is_local = address.ip().to_canonical().is_loopback()
            && local_address.ip().to_canonical().is_loopback();
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        reservation.protect();
        let reservation = Arc::new(reservation);
        let calls = OpenCalls::default();
        let mut info = ConnectionInfo {
            address,
            local_address,
            is_local,
            certificate: None,
            reservation,
            permit: Arc::default(),
            calls,
        };
        if first[0] == TLS_HANDSHAKE_BYTE {
            let stream = self.tls.accept(stream).await?;
            let (_, session) = stream.get_ref();
            let certificate = session.peer_certificates().and_then(|chain| chain.first());
            info.certificate = certificate
                .and_then(|certificate| CertificateClaims::from_der(certificate))
                .map(Arc::new);
            return Ok(AcceptedConnection::new(self, stream, info));
        }

        if is_local {
            return Ok(AcceptedConnection::new(self, stream, info));
        }
        stream.write_all(PLAINTEXT_REJECTION).await?;
        stream.shutdown().await?;
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "unencrypted connection from another machine",
        ))
    }
}

impl AcceptedConnection {
    fn new(
        acceptor: &ConnectionAcceptor,
        stream: impl Stream + 'static,
        info: ConnectionInfo,
    ) -> Self {
        let check_timer = Box::pin(tokio::time::sleep(CHECK_INTERVAL));
        let access = acceptor.access.clone();
        let opened_at = Instant::now();
        AcceptedConnection {
            stream: Box::new(stream),
            info,
            access,
            opened_at,
            checked_at: opened_at,
            check_timer,
        }
    }

    /// Whether the connection was authenticated in time, has no expired or revoked certificate, and
    /// is still in use. Without the deadline, a client that never finishes its first request would
    /// hold its reservation forever.
    fn may_stay_open(&self) -> bool {
        let is_authenticated_in_time = !self.info.reservation.is_unauthenticated()
            || self.opened_at.elapsed() < AUTHENTICATION_TIMEOUT;
        let certificate = self.info.certificate.as_deref();
        let is_certificate_valid = certificate.is_none_or(|claims| {
            let is_revoked = |holder| self.access.get().is_revoked(holder);
            claims.not_after > clock::wall() && !claims.member.as_ref().is_some_and(is_revoked)
        });
        // A connection is abandoned if watchdogs have ended all of its calls. Only closing it frees
        // the responses that its client does not read. A peer's connection stays open, because the
        // peer resets such calls itself, and needs the connection to forward further ones.
        let is_abandoned = self.info.calls.are_abandoned() && !self.info.is_peer();
        is_authenticated_in_time && is_certificate_valid && !is_abandoned
    }

    /// Fails once the connection has to close. Both reads and writes call this, because a server
    /// that is stuck in a write might never try to read again.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        // Loop, because a timer that was reset must be polled again to wake this task.
        while self.check_timer.as_mut().poll(context).is_ready()
            || self.checked_at.elapsed() >= CHECK_INTERVAL
        {
            if !self.may_stay_open() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let interval = if self.info.is_worker() {
                IDLE_WORKER_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            self.checked_at = Instant::now();
            self.check_timer.as_mut().reset(self.checked_at + interval);
        }
        Ok(())
    }
}

impl ServedConnection for AcceptedConnection {
    fn info(&self) -> Option<ConnectionInfo> {
        Some(self.info.clone())
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
