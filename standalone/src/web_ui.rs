//! The web UI on a loopback port, for a directory, a bundle or a cluster.
//!
//! This is the server of `dagmar ui`. It answers API calls itself for a directory or a bundle (an
//! exported run), and proxies them for a cluster. Any local user can connect to a loopback port, so
//! calls need the random token in the URL that the command prints.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dagmar_access::auth::signed_url::{UrlSigner, is_signed_url};
use dagmar_api::client::Client;
use dagmar_api::client::connection::LocalToken;
use dagmar_api::{RunService, new_request_id};
use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_daemon::{clock, tasks};
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_proto::convert::to_status;
use dagmar_proto::json;
use dagmar_proto::transport::{RpcServer, add_servers};
use dagmar_server::grpc::blobs::BlobGrpc;
use dagmar_server::grpc::overview::OverviewGrpc;
use dagmar_server::grpc::pools::PoolGrpc;
use dagmar_server::grpc::runs::RunGrpc;
use dagmar_server::grpc::server;
use dagmar_server::web::{self, UiSource};
use dagmar_types::error::{Code, Error, describe_io_error, sanitize};
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::Service as _;

use crate::StandaloneBackend;
use crate::bundle::OpenBundle;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What answers the API calls of the web UI.
pub trait UiBackend: Send + Sync {
    fn routes(&self, runtime: &Handle) -> Result<Router, Error>;

    fn source(&self) -> UiSource;
}

pub struct UiServer {
    pub address: SocketAddr,
    /// The bearer token that API calls need.
    token: String,
    runtime: Runtime,
}

impl UiServer {
    /// Starts serving in the background. Port 0 selects a free port.
    pub fn start(backend: &dyn UiBackend, port: u16) -> Result<Self, Error> {
        let runtime = dagmar_api::client::runtime()?;
        // A request id serves here as 128 random bits.
        let token = format!("{:032x}", new_request_id()?.0);
        let signer = UrlSigner::new(&new_request_id()?.0.to_le_bytes());
        let secrets = Arc::new(AccessSecrets {
            token: LocalToken::new(&token),
            signer: signer.clone(),
        });
        let routes = web::add_routes(backend.routes(runtime.handle())?, backend.source(), signer)
            .layer(from_fn_with_state(secrets, authorize));
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listen_error = |error: std::io::Error| {
            Error::new(Code::Unreachable, format!("cannot listen on {address}"))
                .with_detail(describe_io_error(&error))
                .with_help("dagmar ui    without --port, uses a free port")
        };

        let listener =
            tasks::block_on(&runtime, TcpListener::bind(address)).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;

        let (accepted, connections) = mpsc::channel(1);
        let connections = ReceiverStream::new(connections);
        let server = Server::builder().accept_http1(true);
        let served = server::serve(server, routes.into(), connections, None);
        tasks::spawn_on(runtime.handle(), accept(listener, accepted));
        tasks::spawn_on(runtime.handle(), async move {
            if let Err(error) = served.await {
                tracing::warn!(%error, "the server of the web UI failed");
            }
        });
        Ok(UiServer {
            address,
            token,
            runtime,
        })
    }

    /// The URL of a view, such as `/run/etl-1`, with the token.
    pub fn link(&self, view: &str) -> String {
        format!("http://{}/#token={}{view}", self.address, self.token)
    }

    /// Stops without waiting for open streams.
    pub fn shutdown(self) {
        self.runtime.shutdown_background();
    }
}

async fn accept(listener: TcpListener, accepted: mpsc::Sender<TcpStream>) {
    loop {
        // An error such as too many open files would recur at once, so pause before retrying.
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // Otherwise each small write waits for the previous one to be acknowledged.
        let _ = stream.set_nodelay(true);
        if accepted.send(stream).await.is_err() {
            return;
        }
    }
}

impl UiBackend for StandaloneBackend {
    fn routes(&self, runtime: &Handle) -> Result<Router, Error> {
        let mut servers = run_servers(self.service());
        servers.push(OverviewGrpc::server(self.clone(), None));
        servers.push(PoolGrpc::server(Arc::new(self.clone())));
        servers.extend(blob_server(&self.project.catalog(), runtime)?);
        Ok(add_servers(Routes::default(), servers).into_axum_router())
    }

    fn source(&self) -> UiSource {
        UiSource::Directory(display_name(self.project.root()))
    }
}

impl UiBackend for OpenBundle {
    fn routes(&self, runtime: &Handle) -> Result<Router, Error> {
        self.unpack_blobs()?;
        let mut servers = run_servers(self.backend.service());
        servers.push(OverviewGrpc::server(self.backend.clone(), None));
        servers.extend(blob_server(&self.backend.project.catalog(), runtime)?);
        Ok(add_servers(Routes::default(), servers).into_axum_router())
    }

    fn source(&self) -> UiSource {
        UiSource::Bundle(display_name(Path::new(&self.file)))
    }
}

/// Proxies calls to the cluster with this user's credentials.
impl UiBackend for Client {
    fn routes(&self, _: &Handle) -> Result<Router, Error> {
        let connection = self.connection();
        let forward = move |request: Request| {
            let mut connection = connection.clone();
            async move {
                let ready = std::future::poll_fn(|context| connection.poll_ready(context)).await;
                let response = match ready {
                    Ok(()) => connection.call(request.map(Body::new)).await,
                    Err(error) => Err(error),
                };
                match response {
                    Ok(response) => response.map(axum::body::Body::new),
                    Err(error) => unreachable_response(&error),
                }
            }
        };

        Ok(Router::new().fallback(forward))
    }

    fn source(&self) -> UiSource {
        UiSource::Proxy(self.coordinator_address().unwrap_or_default())
    }
}

fn unreachable_response(cause: &dyn std::fmt::Display) -> Response {
    let error = Error::new(Code::Unreachable, "the coordinator is not responding")
        .with_detail(cause.to_string())
        .with_detail(
            "runs continue when the coordinator is back; the web UI reconnects automatically",
        );
    to_status(&error)
        .into_http::<Body>()
        .map(axum::body::Body::new)
        .into_response()
}

fn display_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// The blob service, from which the web UI loads values that are too large to be inline.
fn blob_server(catalog: &Path, runtime: &Handle) -> Result<Option<RpcServer>, Error> {
    if !catalog.is_dir() {
        return Ok(None);
    }
    let disk = DiskBudget::new(catalog, None);
    let blobs = ClusterBlobs::open(catalog, None, &disk, runtime)?;
    Ok(Some(BlobGrpc::server(blobs, None)))
}

fn run_servers(runs: Arc<dyn RunService>) -> Vec<RpcServer> {
    vec![
        RunGrpc::server(runs.clone()),
        RunGrpc::step_server(runs.clone()),
        RunGrpc::diagram_server(runs),
    ]
}

struct AccessSecrets {
    /// None would reject every token, but the generated hexadecimal one is always valid.
    token: Option<LocalToken>,
    signer: UrlSigner,
}

async fn authorize(
    State(secrets): State<Arc<AccessSecrets>>,
    mut request: Request,
    next: Next,
) -> Response {
    let AccessSecrets { token, signer } = &*secrets;
    match check_access(token.as_ref(), signer, &request) {
        Ok(Some(namespace)) => drop(request.extensions_mut().insert(namespace)),
        Ok(None) => {}
        Err(error) => return json::error_response(&error).map(axum::body::Body::new),
    }
    next.run(request).await
}

/// Accepts only requests with this server's token, which other users of the machine do not have.
/// The token authorizes only the methods of the web UI, not everything that its user may do.
/// A signed URL needs no token. Returns the namespace that the request names.
fn check_access(
    token: Option<&LocalToken>,
    signer: &UrlSigner,
    request: &Request,
) -> Result<Option<Namespace>, Error> {
    if is_signed_url(request.uri().path()) {
        let grant = signer.verify(request.uri(), clock::wall())?;
        return Namespace::from_field(&grant.namespace).map(Some);
    }
    let header = request
        .headers()
        .get(AUTHORIZATION)
        .map(|header| header.as_bytes());
    let is_authenticated = token.is_some_and(|token| header.is_some_and(|h| token.matches(h)));
    let path = request.uri().path();
    if web::is_static_asset(path) || (is_authenticated && web::is_ui_method(path)) {
        let name = request.headers().get(NAMESPACE_HEADER);
        return name
            .map(|name| Namespace::parse(&String::from_utf8_lossy(name.as_bytes())))
            .transpose();
    }

    let error = if is_authenticated {
        Error::new(
            Code::Forbidden,
            format!("`dagmar ui` does not serve {}", sanitize(path)),
        )
        .with_detail("it serves only the methods that the web UI calls")
        .with_help("send the request to a coordinator instead")
    } else {
        Error::new(Code::Forbidden, "missing or invalid token")
            .with_help("open the full URL printed by `dagmar ui`")
    };
    Err(error)
}
