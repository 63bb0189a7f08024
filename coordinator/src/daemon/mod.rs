//! The coordinator daemon: the log of a data directory, and one port for clients and workers.

mod actions;
mod arguments;
mod members;
mod monitoring;
mod ownership;

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_client::connection::{Address, PORT, install_crypto_provider};
use dagmar_common::error::{Code, Error, describe_io_error};
use dagmar_daemon::systemd;
use dagmar_proto::DESCRIPTORS;
use dagmar_storage::{SharedStore, ignore_if_empty, prerelease};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::auth::authority::Authority;
use crate::auth::revocations::Revocations;
use crate::background::run_sinks::RunSinks;
use crate::background::scheduler::{Needs, Scheduler};
use crate::background::sweeper::Sweeper;
use crate::grpc::blobs::Blobs;
use crate::grpc::cluster::ClusterStatus;
use crate::grpc::leases::worker_streams;
use crate::grpc::runs::RunGrpc;
use crate::grpc::schedules::Schedules;
use crate::grpc::worker::Workers;
use crate::grpc::worker_list::WorkerList;
use crate::quarantine::Quarantine;
use crate::raft::handle::Handle;
use crate::raft::opening::OpenLog;
use crate::raft::peers::Roster;
use crate::raft::store::LocalStore;
use crate::worker_logs::WorkerLogs;
use crate::{Coordinator, CoordinatorConfig, web};
use dagmar_api::RunService;
use dagmar_runs::History;

use crate::auth::authorize::Gate;
use crate::auth::local_token::Access;
use crate::auth::tls;
use crate::grpc::connections::{self, Connection};
pub use arguments::{CoordinatorAction, CoordinatorArguments};
use members::Members;

/// The file with the listen address: the only way to learn a port that the kernel chose.
const ADDRESS: &str = "address";
/// The file with the URL and name of the shared store that was used last.
const STORE: &str = "store";
/// How often the daemon checks that its driver is still running.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A caller that does not answer pings is disconnected.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(20);
/// Concurrent calls per connection.
pub(crate) const STREAMS_MAX: u32 = 256;
/// Threads for blocking work, started on demand: several times the quota of one client, so that
/// the others are served while it uses all of that.
const BLOCKING_THREADS_MAX: usize = 2_048;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Calls that a client may reset before they are accepted; beyond that it is disconnected.
const RESETS_MAX: usize = 20;

/// Runs a subcommand, or serves until SIGTERM or SIGINT.
pub fn run(arguments: &CoordinatorArguments) -> Result<(), Error> {
    arguments.log.init();
    dagmar_daemon::raise_open_file_limit();
    install_crypto_provider();
    let arguments = &members::with_list(arguments)?;
    let watermark = LocalStore::watermark(&arguments.data.join("log"));
    prerelease::check_directory(&arguments.data, [watermark])?;
    let owner = ownership::Owner::find(arguments);
    let data = prepare(arguments)?;
    let done = perform(arguments, &data);
    // A command that fails leaves files, too.
    let given = owner.map_or(Ok(()), |owner| owner.take_files());
    done.and(given)
}

fn perform(arguments: &CoordinatorArguments, data: &Path) -> Result<(), Error> {
    if matches!(arguments.action, Some(CoordinatorAction::Restore { .. })) {
        actions::need_authority(data)?;
    }
    let authority = Arc::new(Authority::open(data)?);
    match &arguments.action {
        Some(CoordinatorAction::Init) => {
            let (cluster, data) = (authority.cluster(), data.display());
            tracing::info!(cluster, %data, "has an authority");
            Ok(())
        }
        Some(CoordinatorAction::Restore { from }) => actions::restore(from, data),
        Some(CoordinatorAction::Recover { force }) => actions::recover(*force, data),
        Some(CoordinatorAction::Join { .. }) | None => work(arguments, data, authority),
    }
}

/// Reports readiness. A coordinator with peers is only listening: it cannot serve without them.
fn tell(address: SocketAddr, data: &Path, is_alone: bool) {
    let what = match is_alone {
        true => "serves clients and workers",
        false => "listens for the other coordinators, clients and workers",
    };
    tracing::info!(%address, data = %data.display(), "{what}");
    systemd::ready(format_args!("{what} on {address}"));
}

fn work(
    arguments: &CoordinatorArguments,
    data: &Path,
    authority: Arc<Authority>,
) -> Result<(), Error> {
    let (address, listeners) = listen(arguments.listen)?;
    // Early, since workers that start at the same time look for the token.
    let access = Access::open(data, address.port())?;
    let runtime = leaked_runtime()?;
    let (handle, inputs) = Handle::with_quarantine(Quarantine::announced(&arguments.quarantine));
    let shared = runtime.block_on(open_store(arguments, authority.cluster(), data))?;
    let others = (arguments, shared.as_ref().map(|shared| shared.store.clone()));
    let (members, begin) = Members::begin(data, others, &authority, (&handle, runtime))?;
    dagmar_storage::files::replace(&data.join(ADDRESS), format!("{address}\n").as_bytes())?;
    let figures = monitoring::record()?;
    let (history, output) = (History::at(data), Arc::new(WorkerLogs::open(&data.join("output"))?));
    let roster = members.as_ref().map(|members| members.roster.clone());
    let store = shared.as_ref().map(|shared| &shared.store).filter(|store| !store.is_private());
    let around = (runtime.handle().clone(), roster.clone());
    let mirror = store.map(|store| members::share(store, &history, &output, &handle, around));
    let (mirror, backups) = mirror.transpose()?.unzip();
    let blobs = Blobs::open(&data.join("blobs"), shared, runtime.handle())?;
    let ((links, door), driver) = (worker_streams(handle.clone()), handle.clone());
    let run_sinks = RunSinks::new(arguments.destinations.clone(), driver.quarantine().clone())
        .with_blobs(blobs.locator());
    let config = CoordinatorConfig {
        begin,
        peers: members.as_ref().map(Members::parts),
        elect_after: Some(arguments.elect_after),
        local_worker: None,
        lost_after: arguments.lost_after,
        history: Some(history.clone()),
        mirror: mirror.clone(),
        run_sinks: run_sinks.clone(),
        texts: blobs.texts(),
    };
    let coordinator =
        Coordinator::start(config, (handle, inputs), links).map_err(|error| no_thread(&error))?;
    let used = mirror.as_ref().map(|mirror| mirror.store().clone());
    let backend = coordinator.backend(history, mirror, output.clone());
    let backend = backend.with_stores(blobs.clone(), output.clone(), backups).allowing(&run_sinks);
    let runs: Arc<dyn RunService> = Arc::new(dagmar_runs::Runs(backend.clone()));
    let _working =
        start_background_threads(backend, (&driver, &runs, &roster), &run_sinks, arguments)?;
    let revocations =
        Revocations::open(driver.clone(), authority.latest.clone(), members.is_none())?;
    let status = ClusterStatus::server(&driver, (authority.cluster(), data), roster.clone());
    let pages = monitoring::routes(driver, data, figures, roster);
    let (keys, list) = (authority.clone(), revocations.clone());
    let public = arguments.advertise.as_ref();
    let admission =
        crate::grpc::access::Access::server(keys, list, elsewhere(public, address), used);
    let routes = Routes::new(RunGrpc::server(runs.clone()))
        .add_service(RunGrpc::pictures(runs.clone()))
        .add_service(Schedules::server(coordinator.handle().clone(), runs, &run_sinks))
        .add_service(Workers::server(door, output.clone()))
        .add_service(WorkerList::server(coordinator.live_runs(output), revocations.clone()))
        .add_service(blobs.server())
        .add_service(status)
        .add_service(admission);
    let routes = router(routes, members.as_ref(), coordinator.handle(), public)?;
    let gate = Gate::of(&authority, access.token(), revocations.clone(), arguments.stall_timeout);
    let routes = gate.before(web::serve(routes).merge(pages));
    let tls = tls::acceptor(data, authority)?;
    tell(address, data, members.is_none());
    let served = runtime.block_on(async {
        let accepted = connections::accept(listeners, &tls, &revocations);
        let accepted = accepted.map_err(|error| cannot_listen(address, &error))?;
        serve(routes, accepted, &coordinator, members.as_ref()).await
    });
    end(coordinator).and(served)
}

/// Adds the public methods, and for one of several coordinators the methods of its peers.
fn router(
    routes: Routes,
    members: Option<&Members>,
    driver: &Handle,
    public: Option<&Address>,
) -> Result<axum::Router, Error> {
    let routes = add_reflection_and_health(routes)?;
    Ok(match members {
        None => routes.into_axum_router(),
        Some(members) => members.join(routes, driver, public),
    })
}

/// Starts the sweeper and the scheduler.
fn start_background_threads(
    backend: crate::ClusterBackend,
    (driver, runs, roster): (&Handle, &Arc<dyn RunService>, &Option<Arc<Roster>>),
    run_sinks: &RunSinks,
    arguments: &CoordinatorArguments,
) -> Result<(Sweeper, Scheduler), Error> {
    let sweeper = Sweeper::start(backend, arguments.keep_runs, roster.clone());
    let sweeper = sweeper.map_err(|error| no_thread(&error))?;
    let (driver, runs, roster) = (driver.clone(), runs.clone(), roster.clone());
    let scheduler = Scheduler::start(Needs { driver, runs, roster, run_sinks: run_sinks.clone() });
    Ok((sweeper, scheduler.map_err(|error| no_thread(&error))?))
}

/// A runtime that is never shut down: other threads use it to access the store until the process
/// exits, and would panic otherwise.
fn leaked_runtime() -> Result<&'static Runtime, Error> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build();
    Ok(Box::leak(Box::new(runtime.map_err(|error| no_thread(&error))?)))
}

fn end(mut coordinator: Coordinator) -> Result<(), Error> {
    systemd::stopping();
    coordinator.stop();
    coordinator.failure().map_or(Ok(()), |why| Err(had_to_stop(why)))
}

/// Serves until the process is asked to stop, or its driver ends.
async fn serve(
    routes: Routes,
    accepted: ReceiverStream<io::Result<Connection>>,
    coordinator: &Coordinator,
    members: Option<&Members>,
) -> Result<(), Error> {
    let farewell = async {
        asked_to_stop().await;
        if let Some(members) = members {
            // The others still need this one to answer.
            members.hand_over(coordinator.handle()).await;
        }
    };
    let served = tokio::select! {
        ended = server().add_routes(routes).serve_with_incoming(accepted) => {
            ended.map_err(|error| Error::new(Code::Internal, error.to_string()))
        }
        () = farewell => Ok(()),
        () = driver_ended(coordinator) => Ok(()),
    };
    members.inspect(|members| members.stop());
    served
}

fn had_to_stop(why: String) -> Error {
    Error::new(Code::Storage, "the coordinator had to stop")
        .with_detail(why)
        .with_help("make room if its disk is full, and start it again: every run goes on")
}

/// Opens and probes the shared store, if there is one. A store that was used before may be
/// unavailable: steps then wait for it, and everything else works.
async fn open_store(
    arguments: &CoordinatorArguments,
    cluster: &str,
    data: &Path,
) -> Result<Option<crate::grpc::blobs::Shared>, Error> {
    let Some(url) = arguments.store.as_deref() else { return Ok(None) };
    let (store, note) = (SharedStore::open(url)?, data.join(STORE));
    let before = fs::read_to_string(&note).unwrap_or_default();
    let known = before.split_once('\n').filter(|(of, _)| *of == url && !store.is_private());
    // Only a store that is new to this coordinator gets a name.
    let probed = store.probe(known.is_none().then_some(cluster)).await;
    let name = match (probed, known) {
        (Ok(name), None) => {
            crate::raft::backup::check_format(&store).await?;
            dagmar_storage::files::replace(&note, format!("{url}\n{name}").as_bytes())?;
            name
        }
        (Ok(name), Some((_, known))) if name == known => name,
        (Ok(_), Some(_)) => return Err(another_store(url, &note)),
        (Err(error), Some((_, name))) => {
            tracing::error!("{error}; steps with files wait until it works again");
            name.to_owned()
        }
        (Err(error), None) => return Err(error),
    };
    tracing::info!(store = url, "keeps files in a shared store");
    Ok(Some(crate::grpc::blobs::Shared { store, name }))
}

/// The error for a different store at the same URL, typically an empty mount point.
fn another_store(url: &str, note: &Path) -> Error {
    Error::new(Code::Storage, format!("{url} is not the store that was there before"))
        .with_detail("the files of earlier runs are not in it")
        .with_help("mount it, and start this coordinator again")
        .with_help(format!("rm {}    begins with what is there now", note.display()))
}

/// A server with the per-connection limits.
fn server() -> Server {
    Server::builder()
        .accept_http1(true)
        .http2_keepalive_interval(Some(KEEPALIVE_EVERY))
        .http2_keepalive_timeout(Some(KEEPALIVE_WITHIN))
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_MAX))
}

fn open_log(data: &Path) -> Result<OpenLog, Error> {
    OpenLog::open_or_create(&data.join("log")).map_err(|error| {
        Error::new(Code::Storage, "the log of this coordinator cannot be opened")
            .at(data.display().to_string())
            .with_detail(error.to_string())
    })
}

async fn asked_to_stop() {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

async fn driver_ended(coordinator: &Coordinator) {
    while !coordinator.has_ended() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Adds gRPC reflection and health checks, for clients without our `.proto` files.
fn add_reflection_and_health(routes: Routes) -> Result<Routes, Error> {
    let fault = |error: tonic_reflection::server::Error| {
        Error::new(Code::Internal, format!("the methods cannot be described: {error}"))
    };
    let describe = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let (_, health) = tonic_health::server::health_reporter();
    Ok(routes
        .add_service(describe().build_v1().map_err(fault)?)
        .add_service(describe().build_v1alpha().map_err(fault)?)
        .add_service(health))
}

/// Listens on the address, and also on loopback, where local clients look for the coordinator.
fn listen(address: SocketAddr) -> Result<(SocketAddr, Vec<TcpListener>), Error> {
    let bind = |address: SocketAddr| {
        let listener = TcpListener::bind(address);
        let bound = listener.and_then(|listener| Ok((listener.local_addr()?, listener)));
        bound.map_err(|error| cannot_listen(address, &error))
    };
    let (address, first) = bind(address)?;
    let mut listeners = vec![first];
    if !address.ip().is_unspecified() && !address.ip().is_loopback() {
        listeners.push(bind(SocketAddr::from((Ipv4Addr::LOCALHOST, address.port())))?.1);
    }
    Ok((address, listeners))
}

/// The address for other machines; `None` if only this machine is served.
fn elsewhere(public: Option<&Address>, address: SocketAddr) -> Option<String> {
    if let Some(public) = public {
        return Some(public.to_string());
    }
    if !address.ip().is_unspecified() {
        return Some(address).filter(|it| !it.ip().is_loopback()).map(|it| it.to_string());
    }
    // Connecting a UDP socket sends nothing; it only makes the kernel choose a source address.
    let route = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((Ipv4Addr::new(198, 51, 100, 1), PORT))?;
        socket.local_addr()
    };
    let host = route()
        .map(|address| address.ip().to_string())
        .unwrap_or_else(|_| rustix::system::uname().nodename().to_string_lossy().into_owned());
    Some(format!("{host}:{}", address.port()))
}

fn cannot_listen(address: SocketAddr, cause: &std::io::Error) -> Error {
    let error = Error::new(Code::Unreachable, format!("cannot listen on {address}"))
        .with_detail(describe_io_error(cause));
    match cause.kind() {
        std::io::ErrorKind::AddrInUse => error.with_help("--listen with another port"),
        std::io::ErrorKind::PermissionDenied => error.with_help("--listen with a port above 1023"),
        std::io::ErrorKind::AddrNotAvailable => error.with_help(format!(
            "--listen 0.0.0.0:{}    serves on every address of this machine",
            address.port()
        )),
        _ => error,
    }
}

/// Makes an existing directory private. Refuses if it contains unrelated files.
fn close(data: &Path) -> Result<(), Error> {
    let fault = |error| Error::storage("close", data, &error);
    if fs::metadata(data).map_err(fault)?.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    // Every new file system has this one.
    let is_foreign = |name: &OsStr| name != "lost+found";
    let mut entries = fs::read_dir(data).map_err(fault)?.flatten();
    if !Authority::is_in(data) && entries.any(|entry| is_foreign(&entry.file_name())) {
        let shown = data.display();
        let message = format!("{shown} has other files in it, and other users can enter it");
        return Err(Error::new(Code::Usage, message)
            .with_detail("a coordinator keeps secrets in its data directory")
            .with_help("--data with a new directory")
            .with_help(format!("chmod 700 {shown}    if only the coordinator needs it")));
    }
    fs::set_permissions(data, Permissions::from_mode(0o700)).map_err(fault)
}

fn no_thread(error: &std::io::Error) -> Error {
    Error::new(Code::Busy, "this process cannot start its threads")
        .with_detail(error.to_string())
        .with_help("fewer processes of this user, or a higher `ulimit -u`")
}

/// Creates the private data directory, and returns its canonical path.
fn prepare(arguments: &CoordinatorArguments) -> Result<PathBuf, Error> {
    members::check(arguments)?;
    let data = &arguments.data;
    let made = DirBuilder::new().recursive(true).mode(0o700).create(data);
    made.map_err(|error| Error::storage("make", data, &error))?;
    close(data)?;
    ignore_if_empty(data).map_err(|error| Error::storage("write into", data, &error))?;
    data.canonicalize().map_err(|error| Error::storage("find", data, &error))
}
