//! The first process of a container, which stops a step in the way that the supervisor does.
//!
//! An engine signals only the first process, and the kernel kills all others when that one exits.
//! With the engine's own init, a shell thus dies of SIGTERM, and takes along the program that should
//! have saved a checkpoint. Ours signals the command's process group, and waits for every process.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::{fs, io};

use dagmar_common::tracker_variables;
use dagmar_supervisor::variables::apply_deferred;
use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};

use super::error::ContainerError;
use super::private_files::PrivateFiles;
use super::spec::ContainerSpec;
use super::{ARGUMENT, STOPPED_CODES, traced};
use crate::run_as;

/// The second argument of an init. The path of a file follows, which it removes to show that it has
/// started, and then the command.
pub const INIT_ARGUMENT: &str = "init";

/// The exit code of a shell for a command that it cannot find.
const NOT_FOUND_CODE: u8 = 127;

/// In a client: runs the command line `argv`, under our init if `spec` has one, and returns its
/// exit code.
pub async fn run(spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, ContainerError> {
    let Some(init) = &spec.init else {
        return super::run(spec, argv).await;
    };
    let files = PrivateFiles::in_scratch().map_err(ContainerError::Mounts)?;
    let unstarted = files
        .add_file("unstarted", "")
        .map_err(ContainerError::Mounts)?;

    let mut wrapped = init.argv();
    wrapped.extend([ARGUMENT, INIT_ARGUMENT].map(str::to_owned));
    wrapped.push(unstarted.to_string_lossy().into_owned());
    if spec.is_traced {
        wrapped.extend(traced::launcher(spec, init).map_err(ContainerError::Mounts)?);
    }
    wrapped.extend_from_slice(&argv);
    let ended = super::run(spec, wrapped).await;
    let may_be_our_fault = match &ended {
        Ok(code) => !STOPPED_CODES.contains(code),
        Err(error) => matches!(error, ContainerError::Start(_)),
    };
    if !may_be_our_fault || !unstarted.exists() {
        return ended;
    }

    // The command has not run. The worker's directory may be `noexec`, or the image may preload a
    // library that does not fit our program.
    eprintln!(
        "dagmar: the container did not start; trying without Dagmar's init, so SIGTERM will reach \
         only its first process"
    );
    if spec.is_traced {
        traced::report_not_started().map_err(ContainerError::OutputFile)?;
    }
    let plain = ContainerSpec {
        init: None,
        is_traced: false,
        ..spec.clone()
    };
    super::run(&plain, argv).await
}

/// In a container: runs the command and returns its exit code.
pub async fn main(mut arguments: impl Iterator<Item = OsString>) -> io::Result<u8> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigchld = signal(SignalKind::child())?;
    // Apptainer has a process of its own in front of this one, which would get the orphans.
    process::set_child_subreaper(Some(process::getpid()))?;
    fs::remove_file(arguments.next().unwrap_or_default())?;

    let program = arguments.next().unwrap_or_default();
    let mut command = run_as::command(&program);
    apply_deferred(&mut command);
    if let Some(path) = python_path_for_tracker() {
        command.env("PYTHONPATH", path);
    }
    let leader = match command.args(arguments).process_group(0).spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => {
            eprintln!(
                "dagmar: cannot run `{}` in this image: {error}",
                program.display()
            );
            return Ok(NOT_FOUND_CODE);
        }
    };

    let mut is_stopping = false;
    let mut code = u8::MAX;
    loop {
        match process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if pid == leader => {
                let signalled = status.terminating_signal().map(|signal| 128 + signal);
                let number = status.exit_status().or(signalled);
                code = number
                    .and_then(|number| number.try_into().ok())
                    .unwrap_or(code);
                if !is_stopping {
                    return Ok(code);
                }
                terminate_orphans_outside(leader);
            }
            Ok(Some(_orphan)) => {}
            Ok(None) => tokio::select! {
                _ = sigchld.recv() => {}
                // The client repeats the signal, but a second one could interrupt a handler.
                _ = sigterm.recv(), if !is_stopping => {
                    is_stopping = true;
                    // A stopped process handles TERM only after CONT. Errors mean that all ended.
                    let _ = process::kill_process_group(leader, Signal::TERM);
                    let _ = process::kill_process_group(leader, Signal::CONT);
                }
            },
            Err(Errno::CHILD) => return Ok(code),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The image's `PYTHONPATH` with our plugin for MLflow's client, if the run has a tracker.
fn python_path_for_tracker() -> Option<OsString> {
    let plugin = std::env::var_os(tracker_variables::PLUGIN_DIR)?;
    let mut path = std::env::var_os("PYTHONPATH").unwrap_or_default();
    if !path.is_empty() {
        path.push(":");
    }
    path.push(plugin);
    Some(path)
}

/// Signals the processes that have left the group, and thus missed its SIGTERM.
fn terminate_orphans_outside(group: Pid) {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    for pid in pids {
        let is_child = process::waitid(WaitId::Pid(pid), peek).is_ok();
        if is_child && process::getpgid(Some(pid)) != Ok(group) {
            let _ = process::kill_process(pid, Signal::TERM);
        }
    }
}
