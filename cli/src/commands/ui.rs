//! `dagmar ui`: serves the web UI for this directory or a cluster, until Ctrl-C.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::serve::ListenerExt as _;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service as _;

use dagmar_client::connection::{Connection, Token, private_file, runtime_directory};
use dagmar_common::error::{Code, Error, describe_io_error, shown};
use dagmar_coordinator::grpc::blobs::Blobs;
use dagmar_coordinator::grpc::runs::RunGrpc;
use dagmar_coordinator::web;
use dagmar_proto::convert::to_status;
use dagmar_proto::json;

use crate::exit::Exit;
use crate::failure::Done;

use crate::session::Session;
use crate::session::stdout;
use clap::Args;
use dagmar_standalone::signals;

#[derive(Clone, Debug, Default, Args)]
pub struct UiArguments {
    /// A run, or a file from `dagmar export`; by default the list of runs
    #[arg(value_name = "RUN|FILE", add = crate::completion::runs_and_files())]
    pub run: Option<String>,
    /// The port of the page; a free one unless given
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Print the address, and open no browser
    #[arg(long)]
    pub no_browser: bool,
}

pub fn perform(session: &Session, arguments: &UiArguments) -> Done {
    let target = arguments.run.as_deref().map(|run| session.resolve(run)).transpose()?;
    let view = target.map_or_else(String::new, |target| format!("/run/{}", target.run));
    let runtime = dagmar_client::runtime()?;
    let methods = match &session.cluster {
        Some(cluster) => forwarded(cluster.connection()),
        None => {
            let runs = session.service.clone();
            let routes = Routes::new(RunGrpc::server(runs.clone()));
            let mut routes = routes.add_service(RunGrpc::pictures(runs));
            // The texts of large values.
            let catalog = session.project.catalog();
            if session.bundle.is_none() && catalog.is_dir() {
                let blobs = Blobs::open(&catalog, None, runtime.handle())?;
                routes = routes.add_service(blobs.server());
            }
            routes.into_axum_router()
        }
    };
    let secret = format!("{:032x}", dagmar_api::new_request_id()?.0);
    let token = Arc::new(Token::new(&secret));
    let routes = web::serve(methods).layer(from_fn_with_state(token, guard));
    let interrupts = signals::listen();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, arguments.port));
    let cannot = |error: &std::io::Error| {
        Error::new(Code::Unreachable, format!("cannot listen on {address}"))
            .with_detail(describe_io_error(error))
            .with_help("dagmar ui    without --port, on a free one")
    };
    let listener = runtime.block_on(TcpListener::bind(address)).map_err(|error| cannot(&error))?;
    let address = listener.local_addr().map_err(|error| cannot(&error))?;
    // Otherwise each small write waits for the previous one to be acknowledged.
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    runtime.spawn(async move { axum::serve(listener, routes).await });
    let link = format!("http://{address}/#token={secret}{view}");
    let mut out = stdout();
    writeln!(out, "{link}")?;
    out.flush()?;
    let redirect = if arguments.no_browser { None } else { open(&link, address.port()) };
    if redirect.is_none() {
        session.hint("open this address in a browser of this machine");
    }
    session.hint("Ctrl-C ends the page; runs go on");
    // An error means that no signal handler is installed; the default action then ends the process.
    let _ = interrupts.recv();
    runtime.shutdown_background();
    Ok(Exit::Success)
}

/// Accepts only requests with this session's token, which other users of the machine do not have.
/// The token authorizes only the methods of the web UI, not everything that its user may do.
async fn guard(State(token): State<Arc<Option<Token>>>, request: Request, next: Next) -> Response {
    let header = request.headers().get(AUTHORIZATION).map(|header| header.as_bytes());
    let is_known = token.as_ref().as_ref().is_some_and(|it| header.is_some_and(|h| it.is(h)));
    let path = request.uri().path();
    if web::is_page(path) || (is_known && web::is_ui_method(path)) {
        return next.run(request).await;
    }
    let error = if is_known {
        Error::new(Code::Forbidden, format!("`dagmar ui` does not serve {}", shown(path)))
            .with_detail("it serves only the methods that the web UI calls")
            .with_help("the same call at a coordinator")
    } else {
        Error::new(Code::Forbidden, "the call carries no valid token")
            .with_help("the whole address that `dagmar ui` has printed")
    };
    json::refusal(&error).map(axum::body::Body::new)
}

/// Proxies calls to a cluster with this user's credentials.
fn forwarded(connection: Connection) -> Router {
    let forward = move |request: Request| {
        let mut connection = connection.clone();
        async move {
            let called = match std::future::poll_fn(|context| connection.poll_ready(context)).await
            {
                Ok(()) => connection.call(request.map(Body::new)).await,
                Err(error) => Err(error),
            };
            called.map(|answer| answer.map(axum::body::Body::new)).unwrap_or_else(|error| {
                let error = Error::new(Code::Unreachable, "the coordinator does not answer")
                    .with_detail(error.to_string())
                    .with_detail("its runs go on once it is back; the page tries again by itself");
                to_status(&error).into_http::<Body>().map(axum::body::Body::new).into_response()
            })
        }
    };
    Router::new().fallback(forward)
}

/// Opens a browser if a display is available.
fn open(link: &str, port: u16) -> Option<Redirect> {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|it| std::env::var_os(it).is_some());
    let program =
        if cfg!(target_os = "macos") { "open" } else { has_screen.then_some("xdg-open")? };
    let redirect = Redirect::write(link, port);
    let redirect = redirect.inspect_err(|error| tracing::warn!("{error}")).ok()?;
    let mut command = Command::new(program);
    command.arg(&redirect.0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().ok().map(|_| redirect)
}

/// A private file that redirects a browser to the link, and is removed on drop. The link contains
/// the token, and any user can read a process's arguments.
struct Redirect(PathBuf);

impl Redirect {
    fn write(link: &str, port: u16) -> Result<Redirect, Error> {
        let path = runtime_directory()?.join(format!("ui-{port}.html"));
        let link = link.replace('&', "&amp;").replace('"', "&quot;");
        let html = format!(
            "<!doctype html>\n<meta charset=\"utf-8\">\n<title>Dagmar</title>\n\
             <meta http-equiv=\"refresh\" content=\"0;url={link}\">\n\
             <a href=\"{link}\">Open Dagmar</a>"
        );
        private_file(&path, &html)?;
        Ok(Redirect(path))
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        // A leftover file is harmless: its token expires with this process.
        let _ = std::fs::remove_file(&self.0);
    }
}
