//! The command line of the coordinator daemon.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use dagmar_client::connection::{Address, DEFAULT_PORT};
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::lease::parse_lost_after;
use dagmar_common::rule_level::LEVEL;
use dagmar_common::time::Span;
use dagmar_daemon::log::LogArguments;
use dagmar_integrations::destinations::Destinations;
use dagmar_replica::ELECTION_TIMEOUT_RANGE;

/// How a coordinator daemon is started.
#[derive(Clone, Debug, clap::Args)]
pub struct CoordinatorArguments {
    /// TOML file with any of these flags as keys; the command line wins
    #[arg(id = dagmar_daemon::config::ARGUMENT, long = "config", value_name = "FILE")]
    #[arg(global = true)]
    pub config: Option<PathBuf>,
    /// Directory of the log, the runs and the token; created if it is not there
    #[arg(long, global = true, value_name = "DIR", default_value = "dagmar-coordinator")]
    pub data: PathBuf,
    /// Address on which clients and workers are served; 0.0.0.0:7420 serves other machines, too
    #[arg(long, value_name = "ADDRESS", default_value_t = SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT)))]
    #[arg(value_parser = parse_listen_address, global = true)]
    pub listen: SocketAddr,
    /// Address at which clients and workers reach this coordinator, HOST:PORT, if it is not one of
    /// this machine
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address, global = true)]
    pub advertise: Option<Address>,
    /// Time after which ended runs are removed with their output, such as 30d; never unless given
    #[arg(long, value_name = "TIME", value_parser = parse_duration, global = true)]
    pub keep_runs: Option<Span>,
    /// Store for the files of projects and steps: file:///DIRECTORY, s3://BUCKET/PREFIX or memory:;
    /// a directory in --data unless given
    #[arg(long, value_name = "URL", global = true)]
    pub store: Option<String>,
    #[command(flatten)]
    pub destinations: Destinations,
    /// All coordinators of the cluster, the same list on each of their hosts: HOST:PORT,HOST:PORT,…
    /// Without it, this one is alone
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', value_parser = parse_address)]
    pub members: Vec<Address>,
    /// Silence of the leader after which the others elect a new one, the same on each host; 300ms
    /// suits a network and disks that answer within 50 ms
    #[arg(long, value_name = "TIME", env = "DAGMAR_ELECT_AFTER", default_value = "1s")]
    #[arg(value_parser = parse_election_timeout, global = true)]
    pub elect_after: Span,
    /// Time after which a call is ended if its client neither sends nor reads; idle streams stay
    #[arg(long, value_name = "TIME", env = "DAGMAR_STALL_TIMEOUT", default_value = "60s")]
    #[arg(value_parser = parse_stall_timeout, global = true)]
    pub stall_timeout: Span,
    /// A run that crashes coordinators: do not evaluate its conditions or sections, notify about it
    /// or archive it. May be repeated; give it to every coordinator
    #[arg(long, value_name = "RUN", value_parser = parse_run_id, global = true)]
    pub quarantine: Vec<RunId>,
    /// Time without contact after which the steps of a worker run elsewhere; at least 60s, and 5m
    /// unless given. A worker's own --lost-after overrides it
    #[arg(long, value_name = "TIME", value_parser = parse_lost_after, global = true)]
    pub lost_after: Option<Span>,
    /// The highest rule level to support; tests of upgrades raise it to the test level
    #[arg(long, hide = true, env = "DAGMAR_LEVEL", default_value_t = LEVEL)]
    pub level: u32,
    #[command(flatten)]
    pub log: LogArguments,
    #[command(subcommand)]
    pub action: Option<CoordinatorAction>,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum CoordinatorAction {
    /// Make the authority that signs the certificates of a new cluster, and start nothing
    Init,
    /// Serve as one more coordinator of a cluster that runs, without a list in --members
    Join {
        /// A coordinator of that cluster, as the others reach it: HOST or HOST:PORT
        #[arg(value_name = "ADDRESS", value_parser = parse_address)]
        through: Address,
        /// Address at which the others reach this one; that of this machine unless given
        #[arg(long = "as", value_name = "ADDRESS", value_parser = parse_address)]
        own: Option<Address>,
    },
    /// Begin a new cluster in an empty --data with the last backup of another one
    Restore {
        /// The store of the old cluster, such as s3://BUCKET/PREFIX, or the file of a backup
        #[arg(value_name = "FROM")]
        from: String,
    },
    /// Begin a new cluster with what this coordinator has on its disk, because most others are gone
    /// for good
    Recover {
        /// Do it; else only say what may be lost
        #[arg(long)]
        force: bool,
    },
}

fn parse_duration(text: &str) -> Result<Span, String> {
    let span = Span::parse_with_unit(text);
    span.ok_or_else(|| "a length of time is written 30d, 12h or 90s".to_owned())
}

fn parse_run_id(text: &str) -> Result<RunId, String> {
    check_run_id(text).map_err(|error| error.message)
}

fn parse_election_timeout(text: &str) -> Result<Span, String> {
    let span = Span::parse_with_unit(text).filter(|span| ELECTION_TIMEOUT_RANGE.contains(span));
    span.ok_or_else(|| "from 300ms to 10s".to_owned())
}

fn parse_stall_timeout(text: &str) -> Result<Span, String> {
    let span = Span::parse_with_unit(text).filter(|span| *span >= Span::from_secs(1));
    span.ok_or_else(|| "at least 1s, such as 60s or 5m".to_owned())
}

/// Parses a listen address. The port defaults to the standard one, the host to all interfaces.
fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    // A number alone would be read as the four bytes of an address.
    let text = match text.strip_prefix(':').unwrap_or(text) {
        port if port.parse::<u16>().is_ok() => format!("0.0.0.0:{port}"),
        _ => text.to_owned(),
    };
    let resolved = text.to_socket_addrs().or_else(|_| (&*text, DEFAULT_PORT).to_socket_addrs());
    let resolved = resolved.ok().and_then(|mut resolved| resolved.next());
    resolved.ok_or_else(|| "such as 127.0.0.1:7420, localhost:7420 or 0.0.0.0:7420".to_owned())
}

fn parse_address(text: &str) -> Result<Address, String> {
    Address::parse(text).map_err(|error| error.message)
}
