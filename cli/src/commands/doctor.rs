//! `dagmar doctor`: looks at everything that runs need here, and says what to mend.

use std::io::Write;
use std::process::{Command, Stdio};

use dagmar_common::error::{Code, Error};
use dagmar_common::record::words::{format_bytes, format_count};
use dagmar_proto::v1;

use crate::exit::Exit;
use crate::failure::Done;
use crate::render::error;
use dagmar_client::Client;
use dagmar_standalone::live::Standing;

use super::find::known;
use super::{Session, stdout};

/// Less free room than this can end a run.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Each running step needs some files.
const OPEN_FILES_MIN: u64 = 1_024;

type Check = Result<String, Error>;

pub fn perform(session: &Session) -> Done {
    let mut checks = vec![
        ("program", Ok(format!("dagmar {}", env!("CARGO_PKG_VERSION")))),
        ("directory", directory(session)),
        ("runs", runs(session)),
        ("open files", open_files()),
        ("python", python()),
    ];
    if let Some(cluster) = &session.cluster {
        checks.push(("cluster", reach(cluster)));
    }
    let mut out = stdout();
    let mut exit = Exit::Success;
    for (name, check) in checks {
        match check {
            Ok(says) => writeln!(out, "✓ {name:<12} {says}")?,
            Err(found) => {
                exit = Exit::Failed;
                writeln!(out, "✗ {name:<12} {found}")?;
                for line in error::lines(&found, &session.out).iter().skip(1) {
                    writeln!(out, "  {:<12} {}", "", line.trim_start())?;
                }
            }
        }
    }
    out.flush()?;
    Ok(exit)
}

fn directory(session: &Session) -> Check {
    session.project.check_state()?;
    let root = session.project.root();
    let space = rustix::fs::statvfs(root);
    let space = space.map_err(|error| Error::storage("look at", root, &error.into()))?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let says = format!("{} free", format_bytes(free));
    if free < FREE_BYTES_MIN {
        return Err(Error::new(Code::Storage, format!("only {says}"))
            .with_detail("a run is interrupted when its disk is full")
            .with_help("make room on this disk"));
    }
    Ok(says)
}

fn runs(session: &Session) -> Check {
    let here = session.local();
    let known = known(&here)?;
    if let Some(damage) = known.damage.first() {
        let count = format_count(known.damage.len() as u64, "run");
        return Err(Error::new(Code::Damaged, format!("{count} cannot be read"))
            .with_detail(damage)
            .with_help("dagmar ls    names all of them"));
    }
    let interrupted = known.standings.iter().filter(|(_, it)| **it == Standing::Interrupted);
    let interrupted: Vec<String> = interrupted.map(|(run, _)| run.to_string()).collect();
    if let Some(first) = interrupted.first() {
        let count = format_count(interrupted.len() as u64, "run");
        return Err(Error::new(Code::Interrupted, format!("{count} interrupted"))
            .with_help(format!("dagmar resume {first}")));
    }
    Ok(format_count(known.runs.len() as u64, "run"))
}

fn open_files() -> Check {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    match limit {
        Some(limit) if limit < OPEN_FILES_MIN => {
            Err(Error::new(Code::Busy, format!("at most {limit}"))
                .with_detail("each running step needs some")
                .with_help(format!("ulimit -n {OPEN_FILES_MIN}")))
        }
        Some(limit) => Ok(format!("up to {limit}")),
        None => Ok("no limit".to_owned()),
    }
}

/// Only Python steps need it, so nothing is wrong without one.
fn python() -> Check {
    let asked = Command::new("python3").arg("--version").stdin(Stdio::null()).output();
    let version = asked.ok().filter(|it| it.status.success()).map(|it| it.stdout);
    Ok(match version {
        Some(version) => String::from_utf8_lossy(&version).trim().to_owned(),
        None => "no python3; only Python steps need it".to_owned(),
    })
}

fn reach(cluster: &Client) -> Check {
    let status = cluster.status()?;
    let ours = env!("CARGO_PKG_VERSION");
    if status.version != ours {
        let message =
            format!("the coordinator has version {}, this program {ours}", status.version);
        return Err(Error::new(Code::Newer, message).with_help("update the older one"));
    }
    let v1::GetStatusResponse { ready_workers, away_workers, live_runs, .. } = status;
    if ready_workers == 0 {
        return Err(Error::new(Code::Unreachable, "no worker is connected")
            .with_detail(format!("{} wait", format_count(live_runs, "run")))
            .with_help("dagmar worker --join ADDRESS"));
    }
    let workers = format_count(ready_workers.into(), "worker");
    Ok(format!("{workers} connected, {away_workers} away, {}", format_count(live_runs, "live run")))
}
