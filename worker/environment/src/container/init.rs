//! The first process of a container, which stops a step in the way that the supervisor does.
//!
//! An engine signals only the first process, and the kernel kills all others when that one exits.
//! With the engine's own init, a shell thus dies of SIGTERM, and takes along the program that should
//! have saved a checkpoint. Ours signals the command's process group, and waits for every process.
//!
//! [`run`] is called on the host by the client process, which asks the container engine (such as
//! Docker) to run a step. [`main`] is the init itself, inside the container.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::time::Duration;
use std::{fs, io};

use dagmar_supervisor::limits::LINGER_US;
use dagmar_supervisor::procfs;
use dagmar_supervisor::variables::apply_deferred;
use dagmar_types::tracker_variables;
use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};

use super::error::ContainerError;
use super::private_files::PrivateFiles;
use super::spec::ContainerSpec;
use super::{ARGUMENT, STOPPED_CODES, traced};
use crate::host::run_as;

/// The second argument of an init. The path of a file follows, which it removes to show that it has
/// started, then the step's umask, and then the command.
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
    // The init removes this file before it starts the command. If the file still exists afterwards,
    // the command has not run, and it is safe to try again.
    let unstarted = files
        .add_file("unstarted", "")
        .map_err(ContainerError::Mounts)?;

    let mut wrapped = init.argv();
    wrapped.extend([ARGUMENT, INIT_ARGUMENT].map(str::to_owned));
    wrapped.push(unstarted.to_string_lossy().into_owned());
    wrapped.push(own_umask().bits().to_string());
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

/// A container does not descend from its client, and would get the umask of the engine.
fn own_umask() -> Mode {
    // The call cannot read the mask without setting it.
    let mask = process::umask(Mode::RWXG | Mode::RWXO);
    process::umask(mask);
    mask
}

/// In a container: runs the command and returns its exit code.
pub async fn main(mut arguments: impl Iterator<Item = OsString>) -> io::Result<u8> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigchld = signal(SignalKind::child())?;
    // Apptainer has a process of its own in front of this one, which would get the orphans.
    process::set_child_subreaper(Some(process::getpid()))?;
    fs::remove_file(arguments.next().unwrap_or_default())?;

    let umask = arguments.next().unwrap_or_default();
    let umask = umask.to_string_lossy().parse().map_err(io::Error::other)?;
    process::umask(Mode::from_bits_truncate(umask));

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

    supervise(leader, &mut sigterm, &mut sigchld).await
}

/// Reaps children and forwards SIGTERM until the command has ended, and returns its exit code.
/// `leader` is the command's main process, which leads its process group.
async fn supervise(
    leader: Pid,
    sigterm: &mut tokio::signal::unix::Signal,
    sigchld: &mut tokio::signal::unix::Signal,
) -> io::Result<u8> {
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
                    // As on the host, the `tee` in `>(tee log)` gets a moment to finish.
                    let linger = Duration::from_micros(LINGER_US);
                    let _ = tokio::time::timeout(linger, wait_for_orphans(sigchld)).await;
                    return Ok(code);
                }
                terminate_descendants_outside(leader);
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
            // No child process is left.
            Err(Errno::CHILD) => return Ok(code),
            Err(error) => return Err(error.into()),
        }
    }
}

async fn wait_for_orphans(sigchld: &mut tokio::signal::unix::Signal) {
    // An error means that none is left.
    while let Ok(ended) = process::wait(WaitOptions::NOHANG) {
        if ended.is_none() {
            sigchld.recv().await;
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
fn terminate_descendants_outside(group: Pid) {
    for pid in procfs::descendants().into_iter().filter_map(procfs::to_pid) {
        if process::getpgid(Some(pid)) != Ok(group) {
            let _ = process::kill_process(pid, Signal::TERM);
        }
    }
}
