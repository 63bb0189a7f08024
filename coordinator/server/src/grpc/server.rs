//! The HTTP server of a coordinator's port, of a local run's socket, and of `dagmar ui`.
//!
//! hyper is generic over the type of its connections. All three pass theirs as trait objects, so
//! that it is compiled once.

use std::io;
use std::pin::Pin;

use dagmar_types::error::{Code, Error};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::connections::ConnectionInfo;

/// A connection that [`serve`] accepts.
pub trait ServedConnection: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// What the authorizer needs to know. Only a coordinator's port has one.
    fn info(&self) -> Option<ConnectionInfo> {
        None
    }
}

impl ServedConnection for UnixStream {}

impl ServedConnection for TcpStream {}

/// tonic adds the result to the extensions of each request, for [`ConnectionInfo::of`].
impl Connected for Box<dyn ServedConnection> {
    type ConnectInfo = Option<ConnectionInfo>;

    fn connect_info(&self) -> Option<ConnectionInfo> {
        self.info()
    }
}

type Connections = Pin<Box<dyn Stream<Item = io::Result<Box<dyn ServedConnection>>> + Send>>;

/// Serves the connections as they arrive. Once `shutdown` has completed, it accepts no further
/// calls, and returns when the open ones have ended.
pub fn serve<C: ServedConnection>(
    server: Server,
    routes: Routes,
    connections: impl Stream<Item = C> + Send + 'static,
    shutdown: Option<BoxFuture<'static, ()>>,
) -> BoxFuture<'static, Result<(), Error>> {
    let connections =
        connections.map(|connection| Ok(Box::new(connection) as Box<dyn ServedConnection>));
    serve_erased(server, routes, Box::pin(connections), shutdown)
}

fn serve_erased(
    mut server: Server,
    routes: Routes,
    connections: Connections,
    shutdown: Option<BoxFuture<'static, ()>>,
) -> BoxFuture<'static, Result<(), Error>> {
    let router = server.add_routes(routes);
    let served: BoxFuture<'static, _> = match shutdown {
        Some(shutdown) => Box::pin(router.serve_with_incoming_shutdown(connections, shutdown)),
        None => Box::pin(router.serve_with_incoming(connections)),
    };
    Box::pin(async move {
        let result = served.await;
        result.map_err(|error| Error::from_cause(Code::Internal, error))
    })
}
