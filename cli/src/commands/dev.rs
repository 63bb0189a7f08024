//! `dagmar dev`: a local cluster of real processes, with commands to kill and restart them.

use std::io::Write;
use std::net::TcpListener;
use std::process::Child;
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use dagmar_api::{RunAccess, RunService};
use dagmar_client::connection::{Credentials, Places, Token};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::record::RunStatus;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::record::words::format_count;
use rustix::process::Signal;

use crate::bench;
use crate::dev::{Cluster, DevClusterDir};
use crate::exit::Exit;
use crate::failure::Done;
use dagmar_client::Client;
use dagmar_submission::names;

use crate::session::Session;
use crate::session::stdout;
use clap::Args;
use clap::Subcommand;
use dagmar_standalone::signals;
use std::path::PathBuf;

/// Interval for reaping exited processes.
const REAP_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the cluster's first task.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// Interval for polling for a leader.
const LOOK_EVERY: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = false)]
pub struct DevArguments {
    /// Coordinators; with three, one may die at any time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub nodes: u32,
    /// Worker processes
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub workers: u32,
    /// Directory of the cluster; .dagmar/dev unless given
    #[arg(long, global = true, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Return when the cluster is ready, and leave it running
    #[arg(long)]
    pub detach: bool,
    #[command(subcommand)]
    pub action: Option<DevAction>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum DevAction {
    /// Send a signal to one process
    Kill {
        /// A name from cluster.json, such as worker-1, or `leader`
        name: String,
        #[arg(long, default_value = "KILL", value_parser = signal)]
        signal: Signal,
    },
    /// Start a process again that has ended
    Start { name: String },
    /// Stop all processes; their data is kept
    Stop,
    /// Print variables with which other commands find this cluster
    Env,
}

pub fn perform(session: &Session, arguments: &DevArguments) -> Done {
    if arguments.data.is_none() && arguments.action.is_none() {
        session.project.prepare()?;
    }
    let usual = || session.project.dagmar().join("dev");
    let home = DevClusterDir::at(&arguments.data.clone().unwrap_or_else(usual))?;
    match &arguments.action {
        None => start(session, &home, arguments),
        Some(action) => {
            let cluster = home.read()?.ok_or_else(|| no_cluster(&home))?;
            act(&home, cluster, action)
        }
    }
}

/// Starts all processes, and runs until Ctrl-C unless detached.
fn start(session: &Session, home: &DevClusterDir, arguments: &DevArguments) -> Done {
    let held = home.hold()?;
    if let Some(cluster) = home.read()?
        && cluster.members().any(|member| home.runs(member))
    {
        let message = format!("a cluster runs in {} already", home.path().display());
        return Err(Error::new(Code::StillRunning, message).with_help("dagmar dev stop").into());
    }
    let began = Instant::now();
    let interrupts = signals::listen();
    let mut children = Vec::new();
    let mut cluster =
        Cluster { token_file: home.token_file("coordinator-1"), ..Cluster::default() };
    let started = start_all(home, arguments, &mut cluster, &mut children)
        .and_then(|()| run_readiness_probe(&cluster))
        .and_then(|()| find_leader(home, &mut cluster));
    if let Err(error) = started {
        home.stop(&cluster)?;
        return Err(error.into());
    }
    drop(held);
    let coordinators = format_count(cluster.coordinators.len() as u64, "coordinator");
    let workers = format_count(cluster.workers.len() as u64, "worker");
    let took = began.elapsed().as_secs_f64();
    let mut out = stdout();
    writeln!(out, "ready in {took:.1}s: {coordinators}, {workers}")?;
    out.flush()?;
    session.hint(&format!("use it in another terminal: eval \"$({})\"", command("env", arguments)));
    if arguments.detach {
        session.hint(&format!("stop it: {}", command("stop", arguments)));
        return Ok(Exit::Success);
    }
    session.hint("stop it: Ctrl-C");
    // Reap processes that `dev kill` has ended, or they remain as zombies.
    while interrupts.recv_timeout(REAP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        children.retain_mut(|child: &mut Child| matches!(child.try_wait(), Ok(None)));
    }
    let current = home.read()?.unwrap_or(cluster);
    home.stop(&current)?;
    Ok(Exit::Success)
}

fn start_all(
    home: &DevClusterDir,
    arguments: &DevArguments,
    cluster: &mut Cluster,
    children: &mut Vec<Child>,
) -> Result<(), Error> {
    let names: Vec<_> = (1..=arguments.nodes).map(|it| format!("coordinator-{it}")).collect();
    let addresses = addresses(home, names.len())?;
    if names.len() > 1 {
        home.prepare(&names)?;
    }
    let members = addresses.join(",");
    for (name, address) in names.iter().zip(&addresses) {
        let started = home.start_coordinator(name, address, &members);
        // A single coordinator can use any port.
        let (coordinator, child) = match names.len() {
            1 => started.or_else(|_| home.start_coordinator(name, "", ""))?,
            _ => started?,
        };
        children.push(child);
        cluster.coordinators.push(coordinator);
    }
    for number in 1..=arguments.workers {
        let (worker, child) =
            home.start_worker(&format!("worker-{number}"), &cluster.addresses())?;
        children.push(child);
        cluster.workers.push(worker);
    }
    home.write(cluster)
}

/// Reuses the addresses of the last start, so that existing shells keep working, and allocates new
/// ones for additional coordinators.
fn addresses(home: &DevClusterDir, count: usize) -> Result<Vec<String>, Error> {
    let before = home.read()?.unwrap_or_default().coordinators;
    let mut all: Vec<_> = before.into_iter().map(|member| member.address).take(count).collect();
    let mut held = Vec::new();
    while all.len() < count {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|it| Ok((it.local_addr()?, it)));
        let (address, listener) = free.map_err(|error| {
            Error::new(Code::Unreachable, "there is no free port").with_detail(error.to_string())
        })?;
        // Keep each port bound until all are allocated, or one could be returned twice.
        held.push(listener);
        all.push(address.to_string());
    }
    Ok(all)
}

/// Records the leader in `cluster.json`, waiting for an election if there is none.
fn find_leader(home: &DevClusterDir, cluster: &mut Cluster) -> Result<(), Error> {
    if cluster.coordinators.len() == 1 {
        return Ok(());
    }
    let (client, began) = (client(cluster)?, Instant::now());
    let leader = loop {
        if let Some(leader) = client.members()?.into_iter().find(|it| it.is_leader) {
            break leader.address;
        }
        if began.elapsed() > READY_WITHIN {
            return Err(Error::new(Code::Unreachable, "the coordinators have no leader")
                .with_help("dagmar cluster status"));
        }
        std::thread::sleep(LOOK_EVERY);
    };
    cluster.coordinators.iter_mut().for_each(|it| it.leads = it.address == leader);
    home.write(cluster)
}

fn client(cluster: &Cluster) -> Result<Client, Error> {
    let token = Credentials::Token(Token::read(&cluster.token_file)?);
    Client::join(&Places::parse(&cluster.addresses())?, &token)
}

/// A cluster is ready only once a worker has completed a task.
fn run_readiness_probe(cluster: &Cluster) -> Result<(), Error> {
    let client = client(cluster)?;
    let name = names::generate();
    let run = client
        .submit(bench::one_noop(dagmar_api::new_request_id()?, &format!("ready-{name}")).into())?
        .run;
    let changes = client.watch(&run, Detail::Steps)?;
    let began = Instant::now();
    while let Some(left) = READY_WITHIN.checked_sub(began.elapsed()) {
        match changes.recv_timeout(left) {
            Ok(Change::Ended { status: RunStatus::Succeeded, .. }) => return Ok(()),
            Ok(Change::Ended { .. }) | Err(_) => break,
            Ok(_) => {}
        }
    }
    Err(Error::new(Code::Unreachable, "the cluster started, and no worker ran its first task")
        .with_detail("the logs of its processes lie beside cluster.json"))
}

fn act(home: &DevClusterDir, mut cluster: Cluster, action: &DevAction) -> Done {
    let mut out = stdout();
    match action {
        DevAction::Kill { name, signal } => {
            if name == "leader" {
                find_leader(home, &mut cluster)?;
            }
            let leader = cluster.coordinators.iter().find(|it| it.leads && name == "leader");
            let member = leader.or_else(|| cluster.members().find(|it| it.name == *name));
            let member = member.ok_or_else(|| no_member(&cluster, name))?;
            home.signal(member, *signal);
            // Otherwise `start` would find a process that is about to exit.
            if [Signal::KILL, Signal::TERM, Signal::INT].contains(signal) {
                home.wait_for_end(member);
            }
            writeln!(out, "{} got {}", member.name, name_of(*signal))?;
        }
        DevAction::Start { name } => {
            let member = cluster.members().find(|it| it.name == *name);
            let member = member.ok_or_else(|| no_member(&cluster, name))?;
            if home.runs(member) {
                return Err(Error::new(Code::StillRunning, format!("{name} runs already")).into());
            }
            let (started, _) = if member.address.is_empty() {
                home.start_worker(name, &cluster.addresses())?
            } else {
                home.start_coordinator(name, &member.address, &cluster.addresses())?
            };
            let members = cluster.coordinators.iter_mut().chain(&mut cluster.workers);
            members.filter(|it| it.name == *name).for_each(|it| *it = started.clone());
            home.write(&cluster)?;
            writeln!(out, "{name} runs as process {}", started.pid)?;
        }
        DevAction::Stop => {
            let _held = home.hold()?;
            home.stop(&home.read()?.unwrap_or(cluster))?;
            writeln!(out, "stopped; its runs are kept in {}", home.path().display())?;
        }
        DevAction::Env => {
            let token = cluster.token_file.display().to_string();
            writeln!(out, "export DAGMAR_ADDR={}", cluster.addresses())?;
            writeln!(out, "export DAGMAR_TOKEN_FILE={}", shell_quote(&token))?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// The command line for this cluster, including its directory unless that is the default.
fn command(verb: &str, arguments: &DevArguments) -> String {
    match &arguments.data {
        Some(data) => {
            format!("dagmar dev {verb} --data {}", shell_quote(&data.display().to_string()))
        }
        None => format!("dagmar dev {verb}"),
    }
}

fn no_cluster(home: &DevClusterDir) -> Error {
    Error::new(Code::NotFound, format!("there is no cluster in {}", home.path().display()))
        .with_help("dagmar dev --detach")
}

fn no_member(cluster: &Cluster, name: &str) -> Error {
    let names: Vec<&str> = cluster.members().map(|member| member.name.as_str()).collect();
    Error::new(Code::NotFound, format!("the cluster has no process {name:?}"))
        .with_detail(format!("its processes: {}", names.join(", ")))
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
    SIGNALS.iter().find(|(_, known)| *known == signal).map_or("a signal", |(name, _)| name)
}

/// Parses `KILL`, `SIGKILL` or `kill`.
pub fn signal(text: &str) -> Result<Signal, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let found = SIGNALS.iter().find(|(known, _)| *known == name);
    found.map(|(_, signal)| *signal).ok_or_else(|| {
        let names: Vec<&str> = SIGNALS.iter().map(|(name, _)| *name).collect();
        format!("one of {}", names.join(", "))
    })
}
