//! Accepts connections: TLS from anywhere, and plaintext from this machine only.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use dagmar_client::connection::{Facts, now};
use dagmar_common::member::Role;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::watchdog::OpenCalls;
use crate::auth::revocations::Revocations;
use crate::grpc::connection_limits::{ConnectionLimiter, ConnectionSlot};

/// Connections that wait for the server.
const WAITING_MAX: usize = 64;
/// Concurrent connections, over all callers.
const CONNECTIONS_MAX: usize = 10_000;
/// The deadline for the first byte and the whole handshake.
const GREETED_WITHIN: Duration = Duration::from_secs(5);
/// The deadline for the first authenticated call.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);
/// How often a connection is checked for whether it must close.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// The pause after a failure to accept, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// The first byte of every TLS connection.
const HANDSHAKE: u8 = 0x16;
/// For people who open the port with a browser or with curl.
const PLAIN_TEXT: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\n\
    connection: close\r\n\r\nThis port speaks TLS: https://\n";

/// What is known about a connection before its first request.
#[derive(Clone, Debug)]
pub struct Visitor {
    pub address: SocketAddr,
    /// The local address of the connection.
    pub here: SocketAddr,
    /// Both ends are loopback addresses.
    pub is_local: bool,
    /// The client certificate. Its signature is verified, its validity period is not.
    pub certificate: Option<Arc<Facts>>,
    /// The slot that the connection occupies until it is authenticated.
    pub guest: Arc<ConnectionSlot>,
    pub calls: OpenCalls,
}

impl Visitor {
    /// Whether this is another coordinator, which may forward the calls of many members.
    pub fn is_peer(&self) -> bool {
        let member = self.certificate.as_ref().and_then(|facts| facts.member.as_ref());
        member.is_some_and(|member| member.role == Role::Peer)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An accepted connection.
pub struct Connection {
    stream: Box<dyn Stream>,
    visitor: Visitor,
    revocations: Arc<Revocations>,
    since: Instant,
    /// The timer for the next `may_stay` check.
    look: Pin<Box<Sleep>>,
    _place: OwnedSemaphorePermit,
}

/// Accepts new connections and performs their handshakes.
#[derive(Clone)]
struct ConnectionAcceptor {
    tls: TlsAcceptor,
    guests: ConnectionLimiter,
    revocations: Arc<Revocations>,
    places: Arc<Semaphore>,
    accepted: mpsc::Sender<io::Result<Connection>>,
}

/// Accepts connections until the receiver is dropped. Handshakes run concurrently.
pub fn accept(
    listeners: Vec<std::net::TcpListener>,
    tls: &TlsAcceptor,
    revocations: &Arc<Revocations>,
) -> io::Result<ReceiverStream<io::Result<Connection>>> {
    let (accepted, connections) = mpsc::channel(WAITING_MAX);
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let (tls, guests, revocations) =
        (tls.clone(), ConnectionLimiter::default(), revocations.clone());
    let door = ConnectionAcceptor { tls, guests, revocations, places, accepted };
    for listener in listeners {
        listener.set_nonblocking(true)?;
        tokio::spawn(door.clone().serve(TcpListener::from_std(listener)?));
    }
    Ok(ReceiverStream::new(connections))
}

impl ConnectionAcceptor {
    async fn serve(self, listener: TcpListener) {
        while !self.accepted.is_closed() {
            let (stream, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let place = self.places.clone().try_acquire_owned();
            let (Ok(place), Ok(socket)) = (place, stream.as_fd().try_clone_to_owned()) else {
                // Dropping the stream closes it.
                tracing::debug!(%address, "too many connections; this one is closed");
                continue;
            };
            let guest = self.guests.enter(address.ip(), socket);
            let door = self.clone();
            tokio::spawn(async move {
                let greeting = door.greet(stream, address, (place, guest));
                match timeout(GREETED_WITHIN, greeting).await {
                    // The server may have stopped.
                    Ok(Ok(connection)) => drop(door.accepted.send(Ok(connection)).await),
                    Ok(Err(error)) => tracing::debug!(%address, %error, "a visitor was refused"),
                    Err(_) => tracing::debug!(%address, "a visitor said nothing"),
                }
            });
        }
    }

    async fn greet(
        &self,
        mut stream: TcpStream,
        address: SocketAddr,
        (place, guest): (OwnedSemaphorePermit, ConnectionSlot),
    ) -> io::Result<Connection> {
        // Otherwise each small message waits for the previous one to be acknowledged.
        stream.set_nodelay(true)?;
        let here = stream.local_addr()?;
        let is_local =
            address.ip().to_canonical().is_loopback() && here.ip().to_canonical().is_loopback();
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (guest, calls) = (Arc::new(guest), OpenCalls::default());
        let mut visitor = Visitor { address, here, is_local, certificate: None, guest, calls };
        if first[0] == HANDSHAKE {
            let stream = self.tls.accept(stream).await?;
            let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            visitor.certificate = shown.and_then(|shown| Facts::of(shown)).map(Arc::new);
            return Ok(Connection::new(self, stream, visitor, place));
        }
        if is_local {
            return Ok(Connection::new(self, stream, visitor, place));
        }
        stream.write_all(PLAIN_TEXT).await?;
        stream.shutdown().await?;
        Err(io::Error::new(io::ErrorKind::InvalidData, "plain text from another machine"))
    }
}

impl Connection {
    fn new(
        door: &ConnectionAcceptor,
        stream: impl Stream + 'static,
        visitor: Visitor,
        place: OwnedSemaphorePermit,
    ) -> Self {
        let look = Box::pin(tokio::time::sleep(LOOK_EVERY));
        let (revocations, since) = (door.revocations.clone(), Instant::now());
        Connection { stream: Box::new(stream), visitor, revocations, since, look, _place: place }
    }

    /// Without this, a partial request would hold its slot forever, and an unread response its
    /// buffers.
    fn may_stay(&self) -> bool {
        let is_known =
            !self.visitor.guest.is_unauthenticated() || self.since.elapsed() < KNOWN_WITHIN;
        let certificate = self.visitor.certificate.as_deref();
        let is_member = certificate.is_none_or(|it| it.until > now() && !self.revocations.has(it));
        // A follower resets the streams that it has forwarded, and is about to forward more.
        let is_abandoned = self.visitor.calls.are_abandoned() && !self.visitor.is_peer();
        is_known && is_member && !is_abandoned
    }

    /// Fails once the connection has to close. A server that cannot write may not read either.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.look.as_mut().poll(context).is_ready() {
            if !self.may_stay() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.look.as_mut().reset(Instant::now() + LOOK_EVERY);
        }
        Ok(())
    }
}

impl Connected for Connection {
    type ConnectInfo = Visitor;

    fn connect_info(&self) -> Visitor {
        self.visitor.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
