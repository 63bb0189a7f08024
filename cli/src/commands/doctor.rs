//! `dagmar doctor`: checks what runs need on this machine, and suggests fixes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use dagmar_api::client::Client;
use dagmar_api::{list_deliveries, list_runs};
use dagmar_environment::host::gpu_monitor::{GpuMonitor, GpuReading, Submitters};
use dagmar_environment::host::resources::detect_gpus;
use dagmar_proto::v1;
use dagmar_run_log::RunState;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::formatting::{format_bytes, format_count};
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::text::escaped;
use crate::render::{self, error};
use crate::session::{BaseSession, print_json};
use crate::source;
use crate::terminal::stdout;

/// With less free space, a run may well be interrupted.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Each running step needs a few file descriptors.
const OPEN_FILES_MIN: u64 = 1_024;

const REMOVE_OLD_RUNS: &str = "dagmar rm --keep 10";

/// A short summary if a check passes, or else the problem and how to fix it.
type Outcome = Result<String, Error>;

struct Check {
    name: String,
    outcome: Outcome,
}

impl Check {
    fn new(name: &str, outcome: Outcome) -> Self {
        Check {
            name: name.to_owned(),
            outcome,
        }
    }

    fn to_json(&self) -> serde_json::Value {
        match &self.outcome {
            Ok(result) => json!({ "name": self.name, "result": result }),
            Err(error) => json!({ "name": self.name, "error": error.to_json() }),
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct DoctorArguments {
    /// Also check that this pipeline compiles here, such as `flow.py` with its imports
    file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

/// Also checks a cluster if the command line or the environment names one.
pub fn execute(session: &BaseSession, arguments: &DoctorArguments) -> CommandResult {
    let cluster = session
        .on
        .as_ref()
        .map(|_| session.connect_or_local())
        .transpose()?;
    let version = format!("dagmar {}", env!("CARGO_PKG_VERSION"));
    let mut checks = vec![
        Check::new("version", Ok(version)),
        Check::new("directory", directory(session)),
        Check::new("runs", runs(session)),
        Check::new("disk use", disk_use(session)),
        Check::new("open files", open_files()),
        Check::new("python", python(session)),
        Check::new("tracing", tracer()),
    ];
    let gpus = GpuMonitor::new(detect_gpus(), Submitters::of_this_process());
    for name in gpus.names() {
        checks.push(Check::new(
            &format!("GPU {name}"),
            gpu(&gpus.reading(), name),
        ));
    }
    // The check of the directory has reported why it cannot be opened.
    if let Ok(directory) = session.directory() {
        let owed = list_deliveries(&*directory.service(), None);
        let outcome = owed.and_then(|owed| deliveries(&owed, "dagmar deliver"));
        checks.push(Check::new("deliveries", outcome));
    }
    if let Some(file) = &arguments.file {
        checks.push(Check::new("pipeline", pipeline(session, file)));
    }
    if let Some((_, cluster)) = &cluster {
        checks.extend(cluster_checks(cluster));
    }

    match arguments.output {
        OutputFormat::Json => print_json(&checks.iter().map(Check::to_json).collect())?,
        OutputFormat::Table => print_checks(session, &checks)?,
    }
    Ok(if checks.iter().all(|check| check.outcome.is_ok()) {
        Exit::Success
    } else {
        Exit::Failed
    })
}

fn print_checks(session: &BaseSession, checks: &[Check]) -> std::io::Result<()> {
    let mut out = stdout();
    for Check { name, outcome } in checks {
        match outcome {
            Ok(result) => writeln!(out, "✓ {name:<12} {result}")?,
            Err(failure) => {
                writeln!(out, "✗ {name:<12} {}", escaped(&failure.to_string()))?;
                // The first line would repeat the message. The others have details and help.
                for line in error::lines(failure, &session.out).iter().skip(1) {
                    writeln!(out, "  {:<12} {}", "", line.trim_start())?;
                }
            }
        }
    }
    out.flush()
}

fn tracer() -> Outcome {
    dagmar_agent::tracer_check::check()?;
    Ok("available".to_owned())
}

fn gpu(reading: &GpuReading, name: &str) -> Outcome {
    if reading.lost.contains(name) {
        return Err(Error::new(Code::Unreachable, "it has fallen off the bus")
            .with_help("check `nvidia-smi` and `dmesg`; it may need a reboot"));
    }
    Ok(match reading.devices.get(name) {
        Some(state) => {
            let memory = format_bytes(state.total_memory);
            format!("{}, {memory}, driver {}", state.model, reading.driver)
        }
        None => "not measured, because NVIDIA's library NVML is missing or does not know it".into(),
    })
}

fn directory(session: &BaseSession) -> Outcome {
    // This fails if the state directory is unsafe to use.
    session.state()?;
    let root = session.project.root();
    let space = rustix::fs::statvfs(root)
        .map_err(|error| Error::storage("inspect", root, &error.into()))?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let summary = format!("{} free", format_bytes(free));
    if free < FREE_BYTES_MIN {
        return Err(Error::new(Code::Storage, format!("only {summary}"))
            .with_detail("runs are interrupted when the disk is full")
            .with_help(format!(
                "{REMOVE_OLD_RUNS}    removes old runs with their files"
            )));
    }
    Ok(summary)
}

fn disk_use(session: &BaseSession) -> Outcome {
    let size = format_bytes(session.state()?.stored_bytes());
    Ok(format!(
        "{size}; by run: dagmar ls --size; to free some: {REMOVE_OLD_RUNS}"
    ))
}

fn runs(session: &BaseSession) -> Outcome {
    let damage = dagmar_runs::gc::unreadable_runs(session.directory()?)?;
    if let Some(first) = damage.first() {
        let count = format_count(damage.len() as u64, "run");
        return Err(Error::new(Code::Damaged, format!("{count} cannot be read"))
            .with_detail(first)
            .with_help("dagmar ls    lists the unreadable runs"));
    }

    let (runs, _) = list_runs(
        &*session.directory()?.service(),
        Default::default(),
        usize::MAX,
    )?;
    let interrupted: Vec<_> = runs
        .iter()
        .filter(|run| run.state() == RunState::Interrupted)
        .collect();
    // Runs are listed newest first.
    if let Some(oldest) = interrupted.last() {
        let count = format_count(interrupted.len() as u64, "run");
        return Err(
            Error::new(Code::Interrupted, format!("{count} interrupted"))
                .with_help(format!("dagmar resume {}", oldest.run_id)),
        );
    }
    Ok(format_count(runs.len() as u64, "run"))
}

/// Names each outstanding delivery. One that awaits its first attempt is not a problem.
fn deliveries(owed: &v1::ListDeliveriesResponse, command: &str) -> Outcome {
    let lines = render::deliveries::lines(owed);
    if lines.is_empty() {
        return Ok("none pending".to_owned());
    }
    let has_failure = owed.deliveries.iter().any(|owed| !owed.error.is_empty());
    if !has_failure && owed.unlisted.is_none() {
        return Ok(lines.join(", "));
    }

    let mut error = Error::new(Code::Unreachable, "some runs are not delivered");
    error.details = lines;
    Err(error
        .with_help(format!("{command}    repeats them"))
        .with_help(format!("{command} --dismiss    forgets them")))
}

fn open_files() -> Outcome {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    match limit {
        Some(limit) if limit < OPEN_FILES_MIN => Err(Error::new(
            Code::Busy,
            format!("the limit of {limit} is too low"),
        )
        .with_detail("each running step needs several file descriptors")
        .with_help(format!("ulimit -n {OPEN_FILES_MIN}"))),
        Some(limit) => Ok(format!("up to {limit}")),
        None => Ok("no limit".to_owned()),
    }
}

/// A missing interpreter is not an error, since only Python steps need one.
fn python(session: &BaseSession) -> Outcome {
    let interpreter = session.python.runtime()?.interpreter;
    let output = Command::new(&interpreter)
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    let version = output
        .ok()
        .filter(|output| output.status.success())
        .map(|output| output.stdout);
    let interpreter = interpreter.display();
    Ok(match version {
        Some(version) => format!(
            "{} ({interpreter})",
            String::from_utf8_lossy(&version).trim()
        ),
        None => format!("{interpreter} not found (only required for Python steps)"),
    })
}

fn pipeline(session: &BaseSession, file: &Path) -> Outcome {
    let mut source = source::collect(session, "doctor", Some(file), &Default::default())?;
    source.is_graph_only = true;
    let compiled = source.compile().map_err(|_| {
        let file = shell_quote(&file.to_string_lossy());
        Error::new(Code::BadPipeline, format!("{file} has errors"))
            .with_help(format!("dagmar lint {file}"))
    })?;
    Ok(format_count(compiled.step_count as u64, "step"))
}

fn cluster_checks(cluster: &Client) -> Vec<Check> {
    let status = cluster_status(cluster);
    let is_status_ok = status.is_ok();
    let mut checks = vec![Check::new("cluster", status)];
    // If they cannot be listed, the other checks say why, or the caller has no role in the namespace.
    if let Ok(owed) = list_deliveries(cluster, None) {
        let outcome = deliveries(&owed, "dagmar deliver --on ADDRESS");
        checks.push(Check::new("deliveries", outcome));
    }
    match cluster.call(v1::GetHealthRequest { local_only: false }) {
        Ok(health) => checks.extend(coordinator_checks(&health.checks)),
        Err(error) if is_status_ok => checks.push(Check::new("health", Err(error))),
        // This would usually repeat the error of the `cluster` check.
        Err(_) => {}
    }
    checks
}

fn cluster_status(cluster: &Client) -> Outcome {
    let status = cluster.call(v1::GetStatusRequest {})?;
    let own_version = env!("CARGO_PKG_VERSION");
    if status.version != own_version {
        let message = format!(
            "version mismatch: the coordinator is {}, this client is {own_version}",
            status.version
        );
        return Err(Error::new(Code::Newer, message).with_help("upgrade the older of the two"));
    }

    if status.is_in_maintenance {
        return Err(Error::new(Code::Busy, "the cluster is in maintenance mode")
            .with_help("dagmar cluster maintenance off"));
    }

    let ready = status.ready_worker_count;
    let disconnected = status.disconnected_worker_count;
    let live_runs = status.live_run_count;
    if ready == 0 {
        return Err(Error::new(Code::Unreachable, "no worker is connected")
            .with_detail(format!("{} waiting", format_count(live_runs, "run")))
            .with_help("dagmar worker --join ADDRESS"));
    }

    let workers = format_count(ready.into(), "worker");
    Ok(format!(
        "{workers} connected, {disconnected} disconnected, {}",
        format_count(live_runs, "live run")
    ))
}

/// The coordinators' own health checks. A check gets one line if it passes everywhere, and
/// otherwise one line for each coordinator on which it fails.
fn coordinator_checks(results: &[v1::HealthCheck]) -> Vec<Check> {
    let mut checks: Vec<Check> = Vec::new();
    for name in results.iter().map(|result| result.name.as_str()) {
        if checks.iter().any(|check| check.name == name) {
            continue;
        }
        let outcomes: Vec<_> = results
            .iter()
            .filter(|result| result.name == name)
            .collect();
        if outcomes.iter().all(|outcome| outcome.error.is_none()) {
            let coordinators = format_count(outcomes.len() as u64, "coordinator");
            checks.push(Check::new(name, Ok(format!("passes on {coordinators}"))));
        }
        for outcome in outcomes {
            let Some(mut error) = outcome.error.clone().map(Error::from) else {
                continue;
            };
            if !outcome.coordinator.is_empty() {
                error.message = format!("{}: {}", outcome.coordinator, error.message);
            }
            checks.push(Check::new(name, Err(error)));
        }
    }
    checks
}
