//! The command-line flags of the worker daemon, and their parsers.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use dagmar_daemon::config;
use dagmar_daemon::log::LogArguments;
use dagmar_environment::container::ContainerGrants;
use dagmar_environment::host::error_text::single_line;
use dagmar_environment::host::resources;
use dagmar_environment::task::secret_grants::SecretGrants;
use dagmar_storage::bucket::ObjectUrl;
use dagmar_types::error::{Code, Error};
use dagmar_types::lease::parse_lost_after;
use dagmar_types::limits::STEP_PROCESSES_DEFAULT;
use dagmar_types::namespace::{Granted, Namespace};
use dagmar_types::time::Span;

use super::users;

/// The flags of the worker daemon.
#[derive(Clone, Debug, clap::Args)]
pub struct WorkerArguments {
    /// Read flags from a TOML file; command-line flags take precedence
    #[arg(id = dagmar_daemon::config::ARGUMENT, long = "config", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Coordinator address, as HOST or HOST:PORT. One is enough; separate several with commas
    #[arg(long, value_name = "ADDRESS", required = true)]
    pub(crate) join: Option<String>,
    /// Data directory for the worker's identity, workspaces and step logs
    #[arg(long, value_name = "DIR", default_value = "dagmar-worker")]
    pub(crate) data: PathBuf,
    /// Display name of the worker [default: the hostname]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// IP address at which other workers reach this one, for steps with `nodes` [default: the
    /// address from which it reaches the coordinator]
    #[arg(long, value_name = "IP")]
    pub(crate) advertise: Option<IpAddr>,
    /// Number of CPUs available to steps [default: all]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) cpus: Option<u32>,
    /// Label that steps can require (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = resources::parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Resource that steps can request, such as `licences=3` or `memory=8GB` (repeatable).
    /// Memory and GPUs are detected by default
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resources::parse_resource)]
    pub(crate) resource: Vec<(String, u64)>,
    /// Read the token from this file, or from stdin if `-`. Use a join token from
    /// `dagmar token create worker` (needed only once), or the token of a coordinator on this host
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Run only the steps of this namespace (repeatable) [default: all if the worker runs as root,
    /// else `default`]
    #[arg(
        id = "namespace",
        long = "namespace",
        global = true,
        value_name = "NAME"
    )]
    pub namespaces: Vec<Namespace>,
    /// Run steps as this user (name or UID). Switching users requires root. Write ml:USER to choose
    /// the user of the namespace ml (repeatable) [default: `nobody` if the worker runs as root]
    #[arg(long, value_name = "USER", value_parser = users::parse_task_user)]
    pub(crate) task_user: Vec<(Namespace, String)>,
    /// Serve several namespaces even though their steps share a user. For `dagmar dev`
    #[arg(long, hide = true)]
    pub(crate) mix_namespaces: bool,
    /// User and group IDs for namespaces that have no --task-user
    #[arg(long, value_name = "FIRST-LAST", default_value = users::UIDS_DEFAULT)]
    #[arg(value_parser = users::parse_uids)]
    pub(crate) namespace_uids: RangeInclusive<u32>,
    /// Let the steps of a namespace write below this path, if their user can (repeatable). Only for
    /// clusters with several namespaces
    #[arg(long, value_name = "NAMESPACE:PATH", value_parser = parse_writable)]
    pub(crate) allow_write: Vec<Granted<PathBuf>>,
    /// Exit after being idle for this long, such as 5m
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub(crate) exit_when_idle: Option<Span>,
    /// Stop accepting steps after this long, such as 4h, and exit when running steps finish
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub(crate) max_lifetime: Option<Span>,
    /// Time until the host's job scheduler terminates the worker. Steps whose `timeout` exceeds the
    /// remaining time are not assigned to it
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub(crate) ends_in: Option<Span>,
    /// On SIGTERM, accept no new steps, give running steps this long to finish, and then stop them
    /// [default: leave them to the next worker with this --data]
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    pub(crate) drain_timeout: Option<Span>,
    /// Time to stop running steps, after SIGINT or --drain-timeout. They get half of it to exit
    /// after SIGTERM, and the rest is for storing their checkpoints
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = resources::parse_duration)]
    pub(crate) stop_timeout: Span,
    /// Reschedule this worker's steps after this long without contact. The minimum is 60s, which
    /// suits spot instances [default: the coordinator's setting]
    #[arg(long, value_name = "TIME", value_parser = parse_lost_after)]
    pub(crate) lost_after: Option<Span>,
    /// Minimum free disk space in --data for accepting steps, or 0 for no minimum [default: 250MB,
    /// or 5% of a small disk]
    #[arg(long, value_name = "SIZE", value_parser = config::parse_size)]
    pub(crate) min_free_space: Option<u64>,
    /// Shell command that checks this host every 5 seconds, as the worker's user. While it fails or
    /// takes longer than 30 seconds, the worker accepts no steps
    #[arg(long, value_name = "COMMAND")]
    pub(crate) health_command: Option<String>,
    /// Kill a step that has more processes and threads than this at once, or 0 for no limit
    #[arg(long, value_name = "N", default_value_t = STEP_PROCESSES_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=1 << 22))]
    pub(crate) max_processes: u32,
    /// Enforce the limits of steps only with the watchdog, even if cgroups are available
    #[arg(long)]
    pub(crate) no_cgroups: bool,
    /// Disk space for cached artifacts and inputs, such as 200GB. Files in use can exceed it
    /// [default: 20GB]
    #[arg(long, value_name = "SIZE", env = "DAGMAR_CACHE_SIZE", value_parser = config::parse_size)]
    pub(crate) cache_size: Option<u64>,
    /// Bucket prefix that steps can read as an input, with this worker's credentials, such as
    /// s3://BUCKET/PREFIX (repeatable). Write ml:URL to grant it to the namespace ml
    /// [default: none]
    #[arg(
        long,
        value_name = "URL",
        env = "DAGMAR_ALLOW_INPUT",
        value_delimiter = ','
    )]
    #[arg(value_parser = parse_allowed_input)]
    pub(crate) allow_input: Vec<Granted<ObjectUrl>>,
    /// Let all steps read every object that this worker's credentials can read as an input
    #[arg(long)]
    pub(crate) allow_any_input: bool,
    #[command(flatten)]
    pub(crate) secrets: SecretGrants,
    #[command(flatten)]
    pub(crate) containers: ContainerGrants,
    /// Serve /metrics, /healthz and /readyz on this address, such as 0.0.0.0:7430, over plain HTTP
    /// and without authentication [default: none]
    #[arg(long, value_name = "ADDRESS", env = "DAGMAR_METRICS_LISTEN")]
    pub(crate) metrics_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) log: LogArguments,
}

/// Shows the details and the help of an error too, since clap prints nothing but its `Display`.
#[derive(Debug, thiserror::Error)]
#[error("{}", single_line(.0))]
struct InvalidInputPrefix(Error);

fn parse_allowed_input(text: &str) -> Result<Granted<ObjectUrl>, InvalidInputPrefix> {
    Granted::parse(text, parse_url_prefix).map_err(InvalidInputPrefix)
}

fn parse_url_prefix(url: &str) -> Result<ObjectUrl, Error> {
    if url.contains(['*', '?']) {
        return Err(Error::new(
            Code::Usage,
            "expected a prefix, without wildcards or a query",
        ));
    }
    ObjectUrl::parse(url)
}

fn parse_writable(text: &str) -> Result<Granted<PathBuf>, Error> {
    Granted::parse(text, |path| {
        let path = PathBuf::from(path);
        if !path.is_absolute() {
            return Err(Error::new(Code::Usage, "expected an absolute path"));
        }
        Ok(path)
    })
}
