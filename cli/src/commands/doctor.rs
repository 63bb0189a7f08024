//! `dagmar doctor`: checks what runs need on this machine, and suggests fixes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use dagmar_api::list_runs;
use dagmar_client::Client;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::record::RunState;
use dagmar_common::record::display::{format_bytes, format_count};
use dagmar_proto::v1;
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::error;
use crate::render::text::escaped;
use crate::session::{BaseSession, print_json};
use crate::source;
use crate::terminal::stdout;

/// With less free space, a run may well be interrupted.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Each running step needs a few file descriptors.
const OPEN_FILES_MIN: u64 = 1_024;

type Check = Result<String, Error>;

#[derive(Clone, Debug, Args)]
pub struct DoctorArguments {
    /// Also check that this pipeline compiles here, such as `flow.py` with its imports
    pub file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

/// Also checks a cluster if the command line or the environment names one.
pub fn execute(
    session: &BaseSession,
    cluster: Option<&Client>,
    arguments: &DoctorArguments,
) -> CommandResult {
    let mut checks = vec![
        (
            "version",
            Ok(format!("dagmar {}", env!("CARGO_PKG_VERSION"))),
        ),
        ("directory", directory(session)),
        ("runs", runs(session)),
        ("open files", open_files()),
        ("python", python(session)),
        ("tracing", tracer()),
    ];
    if let Some(file) = &arguments.file {
        checks.push(("pipeline", pipeline(session, file)));
    }
    if let Some(cluster) = cluster {
        checks.push(("cluster", cluster_status(cluster)));
    }
    let health = cluster.map(Client::health);
    match &health {
        Some(Ok(results)) => checks.extend(coordinator_checks(results)),
        // If the `cluster` check has failed too, this would usually repeat its error.
        Some(Err(error)) if checks.last().is_some_and(|(_, status)| status.is_ok()) => {
            checks.push(("health", Err(error.clone())));
        }
        _ => {}
    }

    let is_healthy = checks.iter().all(|(_, check)| check.is_ok());
    let exit = if is_healthy {
        Exit::Success
    } else {
        Exit::Failed
    };

    if arguments.output == OutputFormat::Json {
        let checks = checks.into_iter().map(|(name, check)| match check {
            Ok(result) => json!({ "name": name, "result": result }),
            Err(error) => json!({ "name": name, "error": error.to_json() }),
        });
        print_json(&checks.collect())?;
        return Ok(exit);
    }

    let mut out = stdout();
    for (name, check) in checks {
        match check {
            Ok(result) => writeln!(out, "✓ {name:<12} {result}")?,
            Err(failure) => {
                writeln!(out, "✗ {name:<12} {}", escaped(&failure.to_string()))?;
                for line in error::lines(&failure, &session.out).iter().skip(1) {
                    writeln!(out, "  {:<12} {}", "", line.trim_start())?;
                }
            }
        }
    }
    out.flush()?;
    Ok(exit)
}

fn tracer() -> Check {
    dagmar_worker::tracer_check::check()?;
    Ok("available".to_owned())
}

fn directory(session: &BaseSession) -> Check {
    session.state()?;
    let root = session.project.root();
    let space = rustix::fs::statvfs(root)
        .map_err(|error| Error::storage("inspect", root, &error.into()))?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let summary = format!("{} free", format_bytes(free));
    if free < FREE_BYTES_MIN {
        return Err(Error::new(Code::Storage, format!("only {summary}"))
            .with_detail("runs are interrupted when the disk is full")
            .with_help("free up disk space"));
    }
    Ok(summary)
}

fn runs(session: &BaseSession) -> Check {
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
    if let Some(oldest) = interrupted.last() {
        let count = format_count(interrupted.len() as u64, "run");
        return Err(
            Error::new(Code::Interrupted, format!("{count} interrupted"))
                .with_help(format!("dagmar resume {}", oldest.run_id)),
        );
    }
    Ok(format_count(runs.len() as u64, "run"))
}

fn open_files() -> Check {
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
fn python(session: &BaseSession) -> Check {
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

fn pipeline(session: &BaseSession, file: &Path) -> Check {
    let mut source = source::collect(session, "doctor", Some(file), &Default::default())?;
    source.is_graph_only = true;
    let compiled = source.compile().map_err(|_| {
        let file = shell_quote(&file.to_string_lossy());
        Error::new(Code::BadPipeline, format!("{file} has errors"))
            .with_help(format!("dagmar lint {file}"))
    })?;
    Ok(format_count(compiled.step_count as u64, "step"))
}

fn cluster_status(cluster: &Client) -> Check {
    let status = cluster.status()?;
    let own_version = env!("CARGO_PKG_VERSION");
    if status.version != own_version {
        let message = format!(
            "version mismatch: the coordinator is {}, this client is {own_version}",
            status.version
        );
        return Err(Error::new(Code::Newer, message).with_help("upgrade the older of the two"));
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
fn coordinator_checks(results: &[v1::HealthCheck]) -> Vec<(&str, Check)> {
    let mut lines: Vec<(&str, Check)> = Vec::new();
    for name in results.iter().map(|result| result.name.as_str()) {
        if lines.iter().any(|(listed, _)| *listed == name) {
            continue;
        }
        let outcomes: Vec<_> = results
            .iter()
            .filter(|result| result.name == name)
            .collect();
        if outcomes.iter().all(|outcome| outcome.error.is_none()) {
            let coordinators = format_count(outcomes.len() as u64, "coordinator");
            lines.push((name, Ok(format!("passes on {coordinators}"))));
        }
        for outcome in outcomes {
            let Some(mut error) = outcome.error.clone().map(Error::from) else {
                continue;
            };
            if !outcome.coordinator.is_empty() {
                error.message = format!("{}: {}", outcome.coordinator, error.message);
            }
            lines.push((name, Err(error)));
        }
    }
    lines
}
