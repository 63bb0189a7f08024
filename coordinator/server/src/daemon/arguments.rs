//! The command line of the coordinator daemon.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use dagmar_access::auth::oidc::IdentityProviders;
use dagmar_access::auth::tls::PublicCertificate;
use dagmar_api::client::connection::{Address, DEFAULT_PORT};
use dagmar_daemon::log::LogArguments;
use dagmar_integrations::destinations::Destinations;
use dagmar_integrations::web_url::WebUrl;
use dagmar_raft::replica::ELECTION_TIMEOUT_RANGE;
use dagmar_storage::bucket::WatchedPrefix;
use dagmar_types::error::Error;
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::lease::parse_lost_after;
use dagmar_types::limits::NAMESPACE_STATE_BYTES_MAX;
use dagmar_types::namespace::Granted;
use dagmar_types::rule_level::LEVEL;
use dagmar_types::time::Span;

use crate::grpc::memory::REQUEST_MEMORY_MIN;

/// How a coordinator daemon is started.
#[derive(Clone, Debug, clap::Args)]
pub struct CoordinatorArguments {
    /// Read options from a TOML file
    ///
    /// The keys are the names of these flags. Flags on the command line take precedence.
    #[arg(id = dagmar_daemon::config::ARGUMENT, long = "config", value_name = "FILE")]
    #[arg(global = true)]
    pub config: Option<PathBuf>,
    /// Data directory for the Raft log, archived runs and the local token; created if missing
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "dagmar-coordinator"
    )]
    pub(crate) data: PathBuf,
    /// Address to listen on for clients and workers
    ///
    /// Use 0.0.0.0:7420 to accept connections from other machines.
    #[arg(long, value_name = "ADDRESS", default_value_t = SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT)))]
    #[arg(value_parser = parse_listen_address, global = true)]
    pub(crate) listen: SocketAddr,
    /// Address (HOST:PORT) that clients and workers use to reach this coordinator
    ///
    /// Set it if that address does not belong to this machine, for example behind NAT.
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse, global = true)]
    pub(crate) advertise: Option<Address>,
    /// Certificate chain (PEM) to present to browsers and https:// clients
    ///
    /// It is reloaded when it changes. Workers and users that joined with a token still get the
    /// cluster's own certificate.
    #[arg(long, value_name = "FILE", requires = "tls_key", global = true)]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert", global = true)]
    tls_key: Option<PathBuf>,
    /// TOML file with the identity providers for single sign-on; see `dagmar help access`
    #[arg(long, value_name = "FILE", env = "DAGMAR_SSO", global = true)]
    sso: Option<PathBuf>,
    /// URL of the web UI, for the links in alerts [default: this coordinator's address]
    #[arg(long, value_name = "URL", value_parser = WebUrl::parse, global = true)]
    pub(crate) ui_url: Option<WebUrl>,
    /// Remove finished runs and their logs after this time, such as 30d [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, global = true)]
    pub(crate) keep_runs: Option<Span>,
    /// Remove records of the audit log after this time, such as 365d [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, global = true)]
    pub(crate) keep_audit: Option<Span>,
    /// Store for code snapshots and artifacts [default: a directory in --data]
    ///
    /// One of s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY or
    /// memory:
    #[arg(long, value_name = "URL", global = true)]
    pub(crate) store: Option<String>,
    /// Disk space for everything cached from --store [default: 20GB, or 25% of a small disk]
    ///
    /// All namespaces share it.
    #[arg(long, value_name = "SIZE", env = "DAGMAR_CACHE_SIZE", global = true)]
    #[arg(value_parser = dagmar_daemon::config::parse_size)]
    pub(crate) cache_size: Option<u64>,
    /// Memory that the runs of each namespace may take, such as 4GB
    ///
    /// The default is a quarter of the memory, from 400MB to 2GB. Set it if the hosts differ, and
    /// give each host twice that for every busy namespace.
    #[arg(long, value_name = "SIZE", env = "DAGMAR_STATE_LIMIT", global = true)]
    #[arg(value_parser = parse_state_limit)]
    pub(crate) state_limit: Option<u64>,
    #[command(flatten)]
    pub(crate) destinations: Destinations,
    /// Prefix that pipelines can watch with `on.objects`, such as s3://BUCKET/PREFIX or
    /// file:///DIRECTORY (repeatable) [default: none]
    ///
    /// The coordinator lists it with its own credentials. Use the same prefixes on every host.
    #[arg(
        long,
        value_name = "[NAMESPACES:]PREFIX",
        value_delimiter = ',',
        global = true
    )]
    #[arg(value_parser = parse_watched_prefix)]
    pub(crate) allow_input: Vec<Granted<WatchedPrefix>>,
    /// Let pipelines watch every bucket and directory that this coordinator can list
    ///
    /// This applies to the default namespace only.
    #[arg(long, global = true)]
    pub(crate) allow_any_input: bool,
    /// Comma-separated addresses (HOST:PORT) of all coordinators in the cluster
    ///
    /// Use the same list on every host. Omit it to run a single coordinator.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', value_parser = Address::parse)]
    #[arg(global = true)]
    pub(crate) members: Vec<Address>,
    /// Elect a new leader after this time without contact with the current leader
    ///
    /// Use the same value on every host. 300ms suits networks and disks that respond within 50 ms.
    #[arg(
        long,
        value_name = "TIME",
        env = "DAGMAR_ELECT_AFTER",
        default_value = "1s"
    )]
    #[arg(value_parser = parse_election_timeout, global = true)]
    pub(crate) elect_after: Span,
    /// Close a request whose client stops sending and reading for this long
    ///
    /// Idle streams stay open.
    #[arg(
        long,
        value_name = "TIME",
        env = "DAGMAR_STALL_TIMEOUT",
        default_value = "60s"
    )]
    #[arg(value_parser = parse_stall_timeout, global = true)]
    pub(crate) stall_timeout: Span,
    /// Memory for all requests in progress, such as 4GB [default: 800MB]
    ///
    /// One request can take a quarter of it. Use the same value on every host.
    #[arg(
        long,
        value_name = "SIZE",
        env = "DAGMAR_REQUEST_MEMORY",
        global = true
    )]
    #[arg(value_parser = parse_request_memory)]
    pub(crate) request_memory: Option<u64>,
    /// Quarantine a run that crashes coordinators; can be repeated
    ///
    /// The conditions and sections of the run are not evaluated, and the run sends no notifications
    /// and is not archived. Pass the flag to every coordinator.
    #[arg(long, value_name = "[NAMESPACE:]RUN", value_parser = parse_run_id, global = true)]
    pub(crate) quarantine: Vec<Granted<RunId>>,
    /// Reassign a worker's steps after this time without contact [default: 5m]
    ///
    /// The minimum is 60s. A worker's own --lost-after takes precedence.
    #[arg(long, value_name = "TIME", value_parser = parse_lost_after, global = true)]
    pub(crate) lost_after: Option<Span>,
    /// Highest rule level to support; upgrade tests raise it to the test level
    #[arg(long, hide = true, env = "DAGMAR_LEVEL", default_value_t = LEVEL)]
    pub(crate) level: u32,
    #[command(flatten)]
    pub(crate) log: LogArguments,
    #[command(subcommand)]
    pub(crate) action: Option<CoordinatorAction>,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum CoordinatorAction {
    /// Create the certificate authority for a new cluster and exit
    Init,
    /// Join a running cluster as an additional coordinator, without --members
    Join {
        /// Address of an existing coordinator, as the other coordinators reach it (HOST or
        /// HOST:PORT)
        #[arg(value_name = "ADDRESS", value_parser = Address::parse)]
        through: Address,
        /// Address that other coordinators use to reach this one [default: this machine's address]
        #[arg(long = "as", value_name = "ADDRESS", value_parser = Address::parse)]
        own: Option<Address>,
    },
    /// Restore the latest backup of a cluster into an empty --data, as a new cluster
    Restore(RestoreArguments),
    /// Create a new cluster from this coordinator's data after the permanent loss of a majority
    Recover {
        /// Perform the recovery; without this flag, only report what may be lost
        #[arg(long)]
        force: bool,
        /// Take the store from the other coordinators, which stop permanently if they still run
        #[arg(long)]
        take_over: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArguments {
    /// Store of the old cluster, such as s3://BUCKET/PREFIX, or a backup file
    #[arg(value_name = "FROM")]
    pub(crate) from: String,
    /// Only verify the backup and the files that it needs, and write nothing
    ///
    /// The files of a backup file are looked up in --store, or else in --data.
    #[arg(long, conflicts_with = "take_over")]
    pub(crate) check: bool,
    /// Take the store from the old cluster, which stops permanently if it still runs
    #[arg(long)]
    pub(crate) take_over: bool,
}

impl CoordinatorArguments {
    pub(super) fn identity_providers(&self) -> Result<IdentityProviders, Error> {
        Ok(self
            .sso
            .as_deref()
            .map(IdentityProviders::load)
            .transpose()?
            .unwrap_or_default())
    }

    pub(super) fn public_certificate(&self) -> Result<Option<PublicCertificate>, Error> {
        let files = self.tls_cert.as_ref().zip(self.tls_key.as_ref());
        files
            .map(|(certificate, key)| PublicCertificate::open(certificate, key))
            .transpose()
    }
}

/// The error leaves out the message, since clap names the invalid value itself.
fn parse_watched_prefix(text: &str) -> Result<Granted<WatchedPrefix>, String> {
    Granted::parse(text, WatchedPrefix::parse)
        .map_err(|error| [error.details, error.help].concat().join("; "))
}

fn parse_duration(text: &str) -> Result<Span, &'static str> {
    Span::parse_with_unit(text).ok_or("expected a duration such as 30d, 12h or 90s")
}

fn parse_state_limit(text: &str) -> Result<u64, &'static str> {
    let bytes = dagmar_daemon::config::parse_size(text)
        .ok()
        .filter(|bytes| (1_000_000..=NAMESPACE_STATE_BYTES_MAX).contains(bytes));
    bytes.ok_or("expected a size from 1MB to 16GB")
}

fn parse_run_id(text: &str) -> Result<Granted<RunId>, Error> {
    Granted::parse(text, check_run_id)
}

fn parse_election_timeout(text: &str) -> Result<Span, &'static str> {
    let span = Span::parse_with_unit(text).filter(|span| ELECTION_TIMEOUT_RANGE.contains(span));
    span.ok_or("expected a duration from 300ms to 10s")
}

fn parse_request_memory(text: &str) -> Result<u64, &'static str> {
    let bytes = dagmar_daemon::config::parse_size(text)?;
    if bytes < REQUEST_MEMORY_MIN {
        Err("expected at least 400MB")
    } else {
        Ok(bytes)
    }
}

fn parse_stall_timeout(text: &str) -> Result<Span, &'static str> {
    let span = Span::parse_with_unit(text).filter(|span| *span >= Span::from_secs(1));
    span.ok_or("expected a duration of at least 1s, such as 60s or 5m")
}

/// Parses a listen address. The port defaults to the standard one, the host to all interfaces.
fn parse_listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    // A number alone would be read as the four bytes of an address.
    let text = match text.strip_prefix(':').unwrap_or(text) {
        port if port.parse::<u16>().is_ok() => format!("0.0.0.0:{port}"),
        _ => text.to_owned(),
    };
    let resolved = text
        .to_socket_addrs()
        .or_else(|_| (&*text, DEFAULT_PORT).to_socket_addrs())
        .ok()
        .and_then(|mut resolved| resolved.next());
    resolved.ok_or("expected an address such as 127.0.0.1:7420, localhost:7420 or 0.0.0.0:7420")
}
