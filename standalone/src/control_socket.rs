//! The socket of a live run's owner, which serves `dagmar.v1` to the user's other terminals.
//!
//! A local run has no daemon. Commands such as `dagmar logs` or `dagmar cancel` reach the process
//! that executes it with gRPC over this Unix socket.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use dagmar_api::RunService;
use dagmar_api::client::socket::SocketPath;
use dagmar_daemon::tasks;
use dagmar_proto::transport::add_servers;
use dagmar_server::grpc::runs::RunGrpc;
use dagmar_server::grpc::server;
use dagmar_storage::files;
use dagmar_types::error::Error;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;

use super::live_directory::LiveRun;

/// Time for followers to read the last messages after the run has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking that the socket file still exists.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A socket that is served until this value is dropped.
pub struct OwnerSocket {
    path: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl OwnerSocket {
    /// Binds the socket and serves it on a dedicated thread.
    pub fn open(live: &LiveRun, runs: Arc<dyn RunService>) -> Result<Self, Error> {
        let path = live.socket();
        let to_error = |error| Error::storage("listen on", &path, &error);
        let listener = bind(&path).map_err(to_error)?;
        tracing::debug!(path = %path.display(), "listening on the control socket");
        let (stop, stopped) = oneshot::channel();
        let socket_path = path.clone();
        let thread_main = move || {
            if let Err(error) = serve(listener, socket_path, runs, stopped) {
                tracing::warn!(%error, "other terminals cannot reach this run");
            }
        };

        let builder = std::thread::Builder::new().name("owner-socket".to_owned());
        let thread = builder.spawn(thread_main).map_err(to_error)?;
        Ok(OwnerSocket {
            path,
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for OwnerSocket {
    fn drop(&mut self) {
        // The socket or its thread may be gone already.
        let _ = std::fs::remove_file(&self.path);
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        // The thread may have bound it again meanwhile.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Binds a socket under a temporary name, and renames it when it is ready. Otherwise, setting its
/// permissions would fail if somebody deleted `path` just then.
///
/// We hold the run's lock, so existing sockets were left by a dead owner, and are replaced.
fn bind(path: &Path) -> std::io::Result<UnixListener> {
    let temp_path = path.with_extension("new");
    files::remove_if_exists(&temp_path).map_err(std::io::Error::other)?;
    let listener = UnixListener::bind(SocketPath::new(&temp_path)?.path())?;
    std::fs::set_permissions(&temp_path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    std::fs::rename(&temp_path, path)?;
    Ok(listener)
}

/// Forwards connections, and binds the socket again if it was deleted.
async fn accept(
    mut listener: tokio::net::UnixListener,
    path: PathBuf,
    accepted: mpsc::Sender<std::io::Result<UnixStream>>,
) {
    let mut check = tokio::time::interval(SOCKET_CHECK_INTERVAL);
    loop {
        tokio::select! {
            stream = listener.accept() => {
                if accepted.send(stream.map(|(stream, _)| stream)).await.is_err() {
                    return;
                }
            }
            _ = check.tick() => {
                if path.exists() {
                    continue;
                }
                // If the directory is missing, the run is unreachable until it is restored.
                if let Ok(bound) = bind(&path).and_then(tokio::net::UnixListener::from_std) {
                    tracing::warn!(path = %path.display(), "recreated the deleted control socket");
                    listener = bound;
                }
            }
        }
    }
}

fn serve(
    listener: UnixListener,
    path: PathBuf,
    runs: Arc<dyn RunService>,
    stopped: oneshot::Receiver<()>,
) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let listener = {
        let _context = runtime.enter();
        tokio::net::UnixListener::from_std(listener)?
    };
    tasks::block_on(&runtime, async move {
        let (accepted, connections) = mpsc::channel(1);
        tasks::spawn(accept(listener, path, accepted));
        let (start_drain, drain_started) = oneshot::channel::<()>();
        let shutdown = Box::pin(async move {
            // Both a message and a dropped sender mean that the run is over.
            let _ = stopped.await;
            let _ = start_drain.send(());
        });
        let connections = ReceiverStream::new(connections).filter_map(accept_own_user);
        let server = server::serve(Server::builder(), routes(runs), connections, Some(shutdown));
        // A graceful shutdown waits for open streams, so a stalled client could delay the exit
        // forever.
        let drain_deadline = async move {
            let _ = drain_started.await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = server => if let Err(error) = result {
                tracing::warn!(%error, "the control socket failed");
            },
            () = drain_deadline => {}
        }
    });
    runtime.shutdown_background();
    Ok(())
}

fn routes(runs: Arc<dyn RunService>) -> Routes {
    let servers = vec![
        // Requests may have any size: a large one cannot travel as a blob on this socket, and only
        // this user and root can connect.
        RunGrpc::server(runs.clone()).max_decoding_message_size(usize::MAX),
        RunGrpc::diagram_server(runs.clone()),
        RunGrpc::step_server(runs),
    ];
    add_servers(Routes::default(), servers)
}

/// Accepts this user and root only, even if the directory was opened to others.
fn accept_own_user(stream: std::io::Result<UnixStream>) -> Option<UnixStream> {
    let stream = stream.ok()?;
    let own_uid = rustix::process::geteuid().as_raw();
    match stream.peer_cred() {
        Ok(peer) if peer.uid() == own_uid || peer.uid() == 0 => Some(stream),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
