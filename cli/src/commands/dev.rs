//! `dagmar dev`: a local cluster of real processes, with commands to kill and restart them.

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, Subcommand};
use dagmar_environment::host::resources::parse_label;
use dagmar_standalone::dev_cluster::DevCluster;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::format_count;
use rustix::process::Signal;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = false)]
pub struct DevArguments {
    /// Number of coordinators. Three tolerate the failure of one
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    nodes: u32,
    /// Number of workers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    workers: u32,
    /// Label for the first worker, which steps can require. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Environment variable of this shell that steps can list in `secrets`. Can be repeated. Write
    /// ml:NAME to grant it to the namespace ml
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Data directory of the cluster [default: .dagmar/dev]
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Run the cluster in the background, and return once it is ready
    #[arg(long)]
    detach: bool,
    #[command(subcommand)]
    action: Option<DevAction>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum DevAction {
    /// Send a signal to one process
    Kill {
        /// Process name from cluster.json, such as worker-1, or `leader`
        name: String,
        /// Signal to send: KILL, TERM, STOP, CONT, INT or HUP
        #[arg(long, default_value = "KILL", value_parser = parse_signal)]
        signal: Signal,
    },
    /// Restart a stopped process
    Start {
        /// Process name from cluster.json, such as worker-1
        name: String,
    },
    /// Stop all processes and keep their data
    Stop,
    /// Print the environment variables for connecting to this cluster
    Env,
}

pub fn execute(session: &Session, arguments: &DevArguments) -> CommandResult {
    let directory = match &arguments.data {
        Some(directory) => directory.clone(),
        None => session.state()?.dev_directory()?,
    };
    let cluster = DevCluster::open(&directory)?;
    let Some(action) = &arguments.action else {
        return start(session, &cluster, arguments);
    };

    print_line(match action {
        DevAction::Kill { name, signal } => {
            format!(
                "sent {} to {}",
                name_of(*signal),
                cluster.kill(name, *signal)?.name
            )
        }
        DevAction::Start { name } => {
            format!("started {name} as process {}", cluster.restart(name)?.pid)
        }
        DevAction::Stop => {
            cluster.stop()?;
            format!(
                "stopped the cluster; its runs are kept in {}",
                cluster.path().display()
            )
        }
        DevAction::Env => {
            let manifest = cluster.manifest()?;
            let addresses = manifest.addresses();
            let token_file = shell_quote(&manifest.token_file.display().to_string());
            format!("export DAGMAR_ADDR={addresses}\nexport DAGMAR_TOKEN_FILE={token_file}")
        }
    })?;
    Ok(Exit::Success)
}

/// Starts all processes, and runs until Ctrl-C unless detached.
fn start(session: &Session, cluster: &DevCluster, arguments: &DevArguments) -> CommandResult {
    let started_at = Instant::now();
    let labels = arguments
        .label
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let nodes = arguments.nodes as usize;
    let secrets = arguments.secret.clone();
    let started = cluster.start(nodes, arguments.workers as usize, labels, secrets)?;
    let coordinators = format_count(started.manifest.coordinators.len() as u64, "coordinator");
    let workers = format_count(started.manifest.workers.len() as u64, "worker");
    let seconds = started_at.elapsed().as_secs_f64();
    print_line(format!("ready in {seconds:.1}s: {coordinators}, {workers}"))?;
    session.hint(&format!(
        "to connect from another terminal: eval \"$({})\"",
        command("env", arguments)
    ));
    if arguments.detach {
        session.hint(&format!("to stop: {}", command("stop", arguments)));
        return Ok(Exit::Success);
    }

    session.hint("to stop: Ctrl-C");
    started.run_until_interrupted()?;
    Ok(Exit::Success)
}

/// The command line for this cluster, including its directory unless that is the default.
fn command(verb: &str, arguments: &DevArguments) -> String {
    match &arguments.data {
        Some(data) => {
            format!(
                "dagmar dev {verb} --data {}",
                shell_quote(&data.display().to_string())
            )
        }
        None => format!("dagmar dev {verb}"),
    }
}

const SIGNALS: [(&str, Signal); 6] = [
    ("KILL", Signal::KILL),
    ("TERM", Signal::TERM),
    ("STOP", Signal::STOP),
    ("CONT", Signal::CONT),
    ("INT", Signal::INT),
    ("HUP", Signal::HUP),
];

fn name_of(signal: Signal) -> &'static str {
    SIGNALS
        .iter()
        .find(|(_, known)| *known == signal)
        .map_or("a signal", |(name, _)| name)
}

/// Parses `KILL`, `SIGKILL` or `kill`.
pub fn parse_signal(text: &str) -> Result<Signal, &'static str> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let found = SIGNALS.iter().find(|(known, _)| *known == name);
    found
        .map(|(_, signal)| *signal)
        .ok_or("expected one of KILL, TERM, STOP, CONT, INT, HUP")
}
