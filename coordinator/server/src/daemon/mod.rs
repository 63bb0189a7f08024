//! The coordinator daemon: the log of a data directory, and one port for clients and workers.
//!
//! This is the startup code of `dagmar coordinator`. Start reading at `run_daemon`, which opens the
//! storage, starts the Raft driver, builds the services on top of it, and serves them.

mod addresses;
mod arguments;
mod backup_check;
mod cluster_member;
mod data_dir;
mod file_ownership;
mod host_memory;
mod recovery;
mod restore_report;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use addresses::{external_address, listen, listen_error, ui_url};
pub use arguments::{CoordinatorAction, CoordinatorArguments, RestoreArguments};
use cluster_member::ClusterMember;
use dagmar_access::audit::{self, AuditSegments, Outbox};
use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_access::auth::local_token::PublishedToken;
use dagmar_access::auth::members::Members;
use dagmar_access::auth::oidc::IdentityProviders;
use dagmar_access::auth::tls;
use dagmar_api::client::connection::{Address, install_crypto_provider};
use dagmar_daemon::budgets::connection_limits::ConnectionLimiter;
use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_daemon::budgets::free_space::DiskSpace;
use dagmar_daemon::monitoring::Recorder;
use dagmar_daemon::systemd;
use dagmar_history::cluster::blobs::NamedStore;
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_proto::DESCRIPTORS;
use dagmar_proto::transport::add_servers;
use dagmar_raft_io::backup::Backups;
use dagmar_raft_io::backup_files::BackupFiles;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::leader_queues::TaskQueue;
use dagmar_raft_io::open::{OpenError, OpenLog};
use dagmar_raft_io::peers::{Roster, is_leader};
use dagmar_raft_io::quarantine::Quarantine;
use dagmar_raft_io::store::{LOG_FILE_NAME, LocalLogStore};
use dagmar_runs::engine::background::run_sinks::{AlertMode, RunSinks};
use dagmar_runs::engine::background::spawn_error;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_runs::engine::{Coordinator, CoordinatorConfig, InitialLog};
use dagmar_storage::{Presigner, SharedStore, files, older_formats};
use dagmar_types::error::{Code, Error};
use data_dir::prepare_data_dir;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::authorize::Authorizer;
use crate::authorize::leased_namespaces::restrict_workers;
use crate::grpc::access::AccessGrpc;
use crate::grpc::audit::AuditGrpc;
use crate::grpc::cluster::ClusterGrpc;
use crate::grpc::connections::{self, AcceptedConnection, STREAMS_MAX};
use crate::grpc::leases::{LeaseGrpc, worker_streams};
use crate::grpc::login::LoginGrpc;
use crate::grpc::memory::REQUEST_MEMORY_DEFAULT;
use crate::grpc::namespaces::NamespaceGrpc;
use crate::grpc::worker::WorkerGrpc;
use crate::grpc::worker_admin::WorkerAdminGrpc;
use crate::grpc::{namespace_routes, server};
use crate::monitoring::Monitor;
use crate::namespaces::{ClusterResources, NamespaceRegistry, sweeper};
use crate::{rpc_metrics, web};

/// The file with the listen address: the only way to learn a port that the kernel chose.
const ADDRESS_FILE: &str = "address";
/// The file with the URL and id of the shared store that was used last.
const STORE_FILE: &str = "store";
/// How often the daemon checks that its driver is still running.
const DRIVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A caller that does not respond to pings is disconnected. Pings are rare, because a follower has
/// an idle connection from every worker. The leader notices a silent worker by its heartbeats.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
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
    // A check comes before everything that creates a directory or a file.
    if let Some(CoordinatorAction::Restore(options)) = &arguments.action
        && options.check
    {
        return backup_check::check(options, arguments);
    }
    let arguments = &cluster_member::resolve_member_list(arguments)?;
    let sample = LocalLogStore::format_sample(&arguments.data.join("log"));
    older_formats::check_directory(&arguments.data, [sample])?;
    let owner = file_ownership::DataOwner::find(arguments);
    cluster_member::check_arguments(arguments)?;
    let result = dispatch(arguments, &prepare_data_dir(&arguments.data)?);
    // Change the owner even after a failure, since a failed command leaves files too.
    let chowned = owner.map_or(Ok(()), |owner| owner.chown_files());
    result.and(chowned)
}

fn dispatch(arguments: &CoordinatorArguments, data: &Path) -> Result<(), Error> {
    // Check first, because `open` would create a new CA.
    if matches!(arguments.action, Some(CoordinatorAction::Restore(_))) {
        recovery::require_authority(data)?;
    }
    let authority = Arc::new(CertificateAuthority::open(data)?);
    match &arguments.action {
        Some(CoordinatorAction::Init) => {
            let cluster = authority.cluster();
            let data = data.display();
            tracing::info!(cluster, %data, "certificate authority is ready");
            Ok(())
        }
        Some(CoordinatorAction::Restore(options)) => recovery::restore(options, data),
        Some(CoordinatorAction::Recover { force: false, .. }) => {
            Err(recovery::unconfirmed_recovery_error())
        }
        Some(CoordinatorAction::Recover { take_over, .. }) => recovery::recover(*take_over, data),
        Some(CoordinatorAction::Join { .. }) | None => run_daemon(arguments, data, authority),
    }
}

/// Reports readiness. A coordinator with peers is only listening: it cannot serve without them.
fn report_ready(address: SocketAddr, data_dir: &Path, is_single_node: bool) {
    let status = if is_single_node {
        "serving clients and workers"
    } else {
        "listening for coordinators, clients and workers"
    };
    tracing::info!(%address, data = %data_dir.display(), "{status}");
    systemd::ready(format_args!("{status} on {address}"));
}

fn run_daemon(
    arguments: &CoordinatorArguments,
    data_dir: &Path,
    authority: Arc<CertificateAuthority>,
) -> Result<(), Error> {
    let _lock = recovery::exclude_restores(data_dir)?;
    let public_certificate = arguments.public_certificate()?;
    let identity_providers = arguments.identity_providers()?;
    let runtime = leaked_runtime()?;

    // This can take a while, so do it before opening the port. Otherwise clients would wait here
    // instead of trying another coordinator.
    if recovery::is_pending(data_dir)? {
        finish_restore(arguments, data_dir, &authority, runtime)?;
    }

    let (address, listeners) = listen(arguments.listen)?;

    // Early, since workers that start at the same time look for the token.
    let local_token = PublishedToken::open(data_dir, address.port())?;
    let (driver, inputs) =
        DriverHandle::with_quarantine(Quarantine::with_warnings(&arguments.quarantine));
    let (daemon, initial_log) =
        Daemon::open(arguments, data_dir, &authority, address, &driver, runtime)?;

    // Start the driver. The namespaces carry out its tasks, but can only start once it runs, so the
    // tasks wait in a channel until then.
    let (transport, leases) = worker_streams(driver.clone());
    let run_sinks = daemon.run_sinks();
    let (task_sender, tasks) = crossbeam_channel::unbounded();
    let config = daemon.coordinator_config(initial_log, Box::new(task_sender), run_sinks.clone());
    let coordinator = Coordinator::start(config, driver.clone(), inputs, transport)
        .map_err(|error| spawn_error(&error))?;

    // Start the services and their background threads.
    let live = coordinator.live_runs(daemon.output.clone());
    let resources = daemon.cluster_resources(live, run_sinks);
    let namespaces = NamespaceRegistry::start(resources, tasks)?;
    sweeper::start(namespaces.clone(), arguments.keep_runs)?;
    let routes = daemon.start_services(namespaces, leases, identity_providers, &local_token)?;
    let tls = tls::acceptor(data_dir, authority.clone(), public_certificate)?;

    let cluster_member = daemon.cluster_member.as_ref();
    report_ready(address, data_dir, cluster_member.is_none());
    let served = runtime.block_on(async {
        let accepted = connections::accept(listeners, &tls, driver.access(), &daemon.connections)
            .map_err(|error| listen_error(address, &error))?;
        tokio::select! {
            served = serve(routes, accepted, &coordinator, cluster_member) => served,
            loss = hold_store(daemon.backups.as_deref()) => Err(loss),
        }
    });
    let is_clean_stop = served.is_ok() && !coordinator.has_ended();
    if is_clean_stop && let Some(backups) = daemon.backups.clone() {
        backups.write_last();
    }
    shut_down(coordinator)?;
    served
}

/// On the first start after a restore, takes over the shared store from the old cluster.
fn finish_restore(
    arguments: &CoordinatorArguments,
    data_dir: &Path,
    authority: &CertificateAuthority,
    runtime: &Runtime,
) -> Result<(), Error> {
    let named = runtime.block_on(open_store(arguments, authority.cluster(), data_dir))?;
    let store = named.map(|named| named.store);
    recovery::finish_pending(store.as_ref(), data_dir, runtime.handle())
}

/// What a daemon opens before its driver starts, and builds its other parts from.
struct Daemon<'a> {
    arguments: &'a CoordinatorArguments,
    data_dir: &'a Path,
    authority: &'a Arc<CertificateAuthority>,
    address: SocketAddr,
    driver: &'a DriverHandle,
    runtime: &'a Runtime,
    store: Option<NamedStore>,
    /// None for a coordinator without peers.
    cluster_member: Option<ClusterMember>,
    connections: ConnectionLimiter,
    disk: DiskBudget,
    recorder: Recorder,
    output: Arc<WorkerLogs>,
    backups: Option<Arc<Backups>>,
    backup_files: BackupFiles,
    audit_segments: AuditSegments,
}

impl<'a> Daemon<'a> {
    fn open(
        arguments: &'a CoordinatorArguments,
        data_dir: &'a Path,
        authority: &'a Arc<CertificateAuthority>,
        address: SocketAddr,
        driver: &'a DriverHandle,
        runtime: &'a Runtime,
    ) -> Result<(Self, InitialLog), Error> {
        let mut store = runtime.block_on(open_store(arguments, authority.cluster(), data_dir))?;
        let shared = store.as_ref().map(|named| named.store.clone());
        let (cluster_member, initial_log) =
            ClusterMember::start(data_dir, arguments, shared, authority, driver, runtime)?;
        let mut lease = None;
        if let Some(named) = store.as_mut().filter(|named| !named.store.is_private()) {
            let leased = cluster_member::lease_store(named.store.clone(), &initial_log, runtime)?;
            // From here on, nothing in this process can write to the store without the lease.
            named.store = leased.store();
            lease = Some(leased);
        }
        files::replace(
            &data_dir.join(ADDRESS_FILE),
            format!("{address}\n").as_bytes(),
        )?;
        let recorder = Recorder::install()?;
        let disk = DiskBudget::new(data_dir, arguments.cache_size);
        disk.start_upkeep(data_dir.join("log").join(LOG_FILE_NAME))?;
        let output = Arc::new(WorkerLogs::open(data_dir)?);

        let roster = cluster_member
            .as_ref()
            .map(|member| member.peers.roster.clone());
        let durable = store.as_ref().filter(|named| !named.store.is_private());
        let backups = lease
            .map(|lease| {
                cluster_member::start_backups(&lease, data_dir, driver, runtime, roster.clone())
            })
            .transpose()?;
        let audit_segments =
            start_audit_archiver(arguments, data_dir, durable, driver, roster, runtime)?;
        let backup_files = BackupFiles {
            store: audit_segments.0.clone(),
            runtime: runtime.handle().clone(),
        };

        let daemon = Daemon {
            arguments,
            data_dir,
            authority,
            address,
            driver,
            runtime,
            store,
            cluster_member,
            connections: ConnectionLimiter::for_this_process(),
            disk,
            recorder,
            output,
            backups,
            backup_files,
            audit_segments,
        };
        Ok((daemon, initial_log))
    }

    fn roster(&self) -> Option<Arc<Roster>> {
        self.cluster_member
            .as_ref()
            .map(|member| member.peers.roster.clone())
    }

    fn run_sinks(&self) -> RunSinks {
        let destinations = self.arguments.destinations.clone();
        let quarantine = self.driver.quarantine().clone();
        RunSinks::new(destinations, quarantine).with_alerts(AlertMode::Cluster {
            ui_url: Some(ui_url(self.arguments, self.address).into()),
        })
    }

    fn coordinator_config(
        &self,
        initial_log: InitialLog,
        tasks: Box<dyn TaskQueue>,
        run_sinks: RunSinks,
    ) -> CoordinatorConfig {
        let arguments = self.arguments;
        CoordinatorConfig {
            initial_log,
            peers: self.cluster_member.as_ref().map(ClusterMember::peer_config),
            election_timeout: Some(arguments.elect_after),
            local_worker: None,
            lost_after: arguments.lost_after,
            state_limit: arguments
                .state_limit
                .unwrap_or_else(host_memory::default_state_limit),
            log_bytes_max: DiskSpace::of(self.data_dir).map(DiskSpace::log_bytes_max),
            tasks,
            run_sinks,
        }
    }

    fn cluster_resources(&self, live: LiveRuns, run_sinks: RunSinks) -> ClusterResources {
        ClusterResources {
            disk: self.disk.clone(),
            data_dir: self.data_dir.to_owned(),
            store: self.store.clone(),
            runtime: self.runtime.handle().clone(),
            live,
            roster: self.roster(),
            output: self.output.clone(),
            backups: self.backups.clone(),
            backup_files: self.backup_files.clone(),
            run_sinks,
            allowed_inputs: self.arguments.allow_input.clone(),
            allows_any_input: self.arguments.allow_any_input,
        }
    }

    /// Returns everything that the port serves, behind the authorizer.
    fn start_services(
        &self,
        namespaces: Arc<NamespaceRegistry>,
        leases: Arc<LeaseGrpc>,
        identity_providers: IdentityProviders,
        local_token: &PublishedToken,
    ) -> Result<Routes, Error> {
        let Daemon {
            arguments, driver, ..
        } = *self;
        let live = namespaces.live().clone();
        let member_registry = Members::start(
            self.authority.clone(),
            driver.clone(),
            is_leader(self.roster()),
            self.runtime.handle(),
        );
        let monitor = Monitor::start(
            namespaces.clone(),
            self.connections.clone(),
            self.recorder.clone(),
        )?;
        let cluster_member = self.cluster_member.as_ref();
        let peers = cluster_member.map(|member| member.peers.clone());
        let audit = Outbox::start(driver.clone(), peers.clone(), self.runtime.handle());

        let cluster = self.authority.cluster();
        let cluster_service = ClusterGrpc::server(
            driver,
            cluster,
            self.data_dir,
            peers,
            monitor.clone(),
            self.backup_files.clone(),
        );
        let advertised = arguments.advertise.as_ref();
        let external = external_address(advertised, self.address);
        let ui_source = web::UiSource::Coordinator(external.clone().unwrap_or_default());
        let servers = vec![
            WorkerGrpc::server(
                leases,
                self.output.clone(),
                audit.clone(),
                namespaces.clone(),
            ),
            NamespaceGrpc::server(live.clone(), namespaces.clone()),
            WorkerAdminGrpc::server(live),
            cluster_service,
            LoginGrpc::server(identity_providers, member_registry.clone()),
            AuditGrpc::server(driver.clone(), self.audit_segments.clone()),
            AccessGrpc::server(member_registry.clone(), external),
        ];
        let routes = add_servers(namespace_routes::routes(&namespaces), servers);
        let routes = grpc_router(routes, cluster_member, driver, advertised, audit.clone())?;

        let request_memory = arguments.request_memory.unwrap_or(REQUEST_MEMORY_DEFAULT);
        let authorizer = Authorizer::new(
            member_registry,
            local_token.token(),
            arguments.stall_timeout,
            request_memory,
        );
        let routes = web::add_routes(routes, ui_source, self.authority.tokens.url_signer.clone());
        Ok(authorizer.wrap(routes.merge(monitor.routes()), audit))
    }
}

/// Adds reflection, health checks and the methods for peers, and wraps the services in their
/// middleware. A call passes through it in this order: metrics, forwarding to the leader (only with
/// peers), the audit log, and the restriction of workers to their leases' namespaces.
fn grpc_router(
    routes: Routes,
    cluster_member: Option<&ClusterMember>,
    driver: &DriverHandle,
    advertised: Option<&Address>,
    audit: Outbox,
) -> Result<axum::Router, Error> {
    let methods = add_reflection_and_health(routes)?.into_axum_router();
    let methods = audit::calls::record_calls(restrict_workers(methods, driver.clone()), audit);
    Ok(rpc_metrics::measure(match cluster_member {
        None => methods,
        Some(cluster_member) => cluster_member.add_routes(methods.into(), driver, advertised),
    }))
}

/// Keeps the audit log in the shared store if there is one, else in the data directory.
fn start_audit_archiver(
    arguments: &CoordinatorArguments,
    data_dir: &Path,
    shared: Option<&NamedStore>,
    driver: &DriverHandle,
    roster: Option<Arc<Roster>>,
    runtime: &Runtime,
) -> Result<AuditSegments, Error> {
    let local_url = format!("file://{}", data_dir.display());
    let local = AuditSegments(SharedStore::open(&local_url)?);
    let segments = match shared {
        Some(shared) => {
            let segments = AuditSegments(shared.store.clone());
            // Bring along the records from before this coordinator was given `--store`.
            runtime.block_on(segments.take_over(&local))?;
            segments
        }
        None => local,
    };

    let runtime = runtime.handle().clone();
    let retention = arguments.keep_audit;
    audit::archiver::start(driver.clone(), segments.clone(), retention, roster, runtime)?;
    Ok(segments)
}

/// A runtime that is never shut down: other threads use it to access the store until the process
/// exits, and would panic otherwise.
fn leaked_runtime() -> Result<&'static Runtime, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
        .map_err(|error| spawn_error(&error))?;
    Ok(Box::leak(Box::new(runtime)))
}

fn shut_down(mut coordinator: Coordinator) -> Result<(), Error> {
    systemd::stopping();
    coordinator.stop();
    match coordinator.failure() {
        Some(reason) => Err(driver_failure_error(reason)),
        None => Ok(()),
    }
}

/// Serves until the process is asked to stop, or its driver ends.
async fn serve(
    routes: Routes,
    accepted: ReceiverStream<AcceptedConnection>,
    coordinator: &Coordinator,
    cluster_member: Option<&ClusterMember>,
) -> Result<(), Error> {
    let shutdown = async {
        shutdown_signal().await;
        if let Some(cluster_member) = cluster_member {
            // Transfer before the server stops: the other coordinators need its responses.
            cluster_member
                .transfer_leadership(coordinator.handle())
                .await;
        }
    };
    tokio::select! {
        result = server::serve(limited_server(), routes, accepted, None) => result,
        () = shutdown => Ok(()),
        () = driver_exit(coordinator) => Ok(()),
    }
}

/// Returns only when another cluster has taken over the shared store.
async fn hold_store(backups: Option<&Backups>) -> Error {
    match backups {
        Some(backups) => backups.lease.hold().await,
        None => std::future::pending().await,
    }
}

fn driver_failure_error(reason: String) -> Error {
    Error::new(Code::Storage, "the coordinator stopped after a fatal error")
        .with_detail(reason)
        .with_help(
            "free disk space if necessary and restart the coordinator; all runs will continue",
        )
}

/// Opens and probes the shared store, if there is one.
async fn open_store(
    arguments: &CoordinatorArguments,
    cluster: &str,
    data_dir: &Path,
) -> Result<Option<NamedStore>, Error> {
    let Some(url) = arguments.store.as_deref() else {
        return Ok(None);
    };
    let store = SharedStore::open(url)?;
    let record_path = data_dir.join(STORE_FILE);
    let recorded = fs::read_to_string(&record_path).unwrap_or_default();
    // A store in memory is a new one at every start, although its URL is the same.
    let known_id = match recorded.split_once('\n') {
        Some((recorded_url, id)) if recorded_url == url && !store.is_private() => Some(id),
        _ => None,
    };

    let id = if let Some(known_id) = known_id {
        check_known_store(&store, url, known_id, &record_path).await?;
        known_id.to_owned()
    } else {
        // A store that has no id yet gets that of the cluster.
        let id = store.probe(Some(cluster)).await?;
        dagmar_raft_io::backup::check_format(&store).await?;
        files::replace(&record_path, format!("{url}\n{id}").as_bytes())?;
        id
    };

    tracing::info!(store = url, "using shared store");
    let presigner = Arc::new(Presigner::new(&store)?);
    Ok(Some(NamedStore {
        presigner,
        store,
        id,
    }))
}

/// Fails if a store that was used before now has another id. It may be unavailable: steps then wait
/// for it, and everything else works.
async fn check_known_store(
    store: &SharedStore,
    url: &str,
    known_id: &str,
    record_path: &Path,
) -> Result<(), Error> {
    // Offer no id, or an empty mount point would take it and pass for the known store.
    match store.probe(None).await {
        Ok(id) if id == known_id => Ok(()),
        Ok(_) => Err(store_mismatch_error(url, record_path)),
        Err(error) => {
            tracing::error!(
                "{error}; steps that need files will wait until the store is available"
            );
            Ok(())
        }
    }
}

/// The error for a different store at the same URL, typically an empty mount point.
fn store_mismatch_error(url: &str, record_path: &Path) -> Error {
    Error::new(
        Code::Storage,
        format!("{url} is not the store that this coordinator used before"),
    )
    .with_detail("the store does not contain the files of earlier runs")
    .with_help("mount the original store and restart this coordinator")
    .with_help(format!(
        "rm {}    accepts the current store instead",
        record_path.display()
    ))
}

/// A server with the per-connection limits.
fn limited_server() -> Server {
    Server::builder()
        .accept_http1(true)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_MAX))
}

fn open_log(data_dir: &Path) -> Result<OpenLog, Error> {
    OpenLog::open_or_create(&data_dir.join("log")).map_err(|error| log_error(data_dir, &error))
}

fn log_error(data_dir: &Path, error: &OpenError) -> Error {
    Error::new(Code::Storage, "cannot open the coordinator's log")
        .at(data_dir.display().to_string())
        .with_detail(error.to_string())
}

async fn shutdown_signal() {
    let (Ok(mut terminate), Ok(mut interrupt)) = (
        signal(SignalKind::terminate()),
        signal(SignalKind::interrupt()),
    ) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

async fn driver_exit(coordinator: &Coordinator) {
    while !coordinator.has_ended() {
        tokio::time::sleep(DRIVER_POLL_INTERVAL).await;
    }
}

/// Adds gRPC reflection and health checks, for clients without our `.proto` files.
fn add_reflection_and_health(routes: Routes) -> Result<Routes, Error> {
    let to_error = |error: tonic_reflection::server::Error| {
        Error::new(
            Code::Internal,
            format!("cannot set up gRPC reflection: {error}"),
        )
    };

    let describe = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };

    let (_, health) = tonic_health::server::health_reporter();
    Ok(routes
        .add_service(describe().build_v1().map_err(to_error)?)
        .add_service(describe().build_v1alpha().map_err(to_error)?)
        .add_service(health))
}
